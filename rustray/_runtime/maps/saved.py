"""The saved record of an element, and the cache of these records. Nothing here unpickles a value."""

from __future__ import annotations

import pickle
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import astuple

from rustray._base.text import byte_size
from rustray._runtime.cache import LIVE_VALUES
from rustray._runtime.cache.fingerprints import Key
from rustray._runtime.cache.observer import FileReport
from rustray._runtime.cache.run_files import Element, RunFiles
from rustray._runtime.cache.stamps import Folder, Use
from rustray._runtime.cache.verdicts import Evidence
from rustray._runtime.maps.records import Item, Piece, decode
from rustray._storage.durable.results import CacheEntry, ResultTable, size_limit

_LIVE = re.compile("|".join(map(re.escape, LIVE_VALUES)).encode())
_USES = {str(use): use for use in Use}


class Finished(NamedTuple):
    """Elements that have ended. `report` is None after a crash. `keys` may be empty if the inputs are numbers."""

    piece: Piece
    report: FileReport | None
    keys: Sequence[Key]

    def elements(self) -> dict[int, Element]:
        """Return the elements that have files or strings, by their place in the piece."""
        own = self.report.own if self.report else {}
        elements: dict[int, Element] = {}
        if not (own or self.keys):
            return elements
        # The elements of a group share one dict. They count as one owner, also if the group is in two pieces.
        owners = {id(stamps): position for position, stamps in own.items()}
        for at, index in enumerate(self.piece.indices):
            position = self.piece.offset + at
            strings = self.keys[at].strings if self.keys else ()
            if self.report and position in own:
                owner = self.report.batch, owners[id(own[position])]
                elements[at] = Element(owner, own[position], strings)
            elif strings:
                elements[at] = Element(index, {}, strings)
        return elements


class Stamped(NamedTuple):
    finished: Finished
    evidence: list[Evidence]


class Record(Struct, frozen=True, gc=False):
    """A finished element. `value` is encoded. `drawn` has the numbers of the generators from which it has drawn."""

    value: object
    seconds: float
    files: Evidence
    drawn: Sequence[int]


class Records(NamedTuple):
    """The records of some elements, as columns. A run of tiny calls cannot afford an object for each element."""

    indices: Sequence[int]
    values: Sequence[object]
    seconds: Sequence[float]
    files: Sequence[Evidence]
    drawn: Mapping[int, Sequence[int]]

    @classmethod
    def of(cls, rows: Mapping[int, Record]) -> Records:
        if not rows:
            return cls(indices=(), values=(), seconds=(), files=(), drawn={})
        values, seconds, files, drawn = zip(*map(astuple, rows.values()), strict=True)
        return cls(list(rows), values, seconds, files, dict(zip(rows, drawn, strict=True)))

    def rows(self) -> list[Record]:
        drawn = [self.drawn.get(index, ()) for index in self.indices]
        return list(map(Record, self.values, self.seconds, self.files, drawn))


def live_part(item: Item) -> str:
    """Return one of `LIVE_VALUES` that a value contains, or "". The owner of a large result does not know its refs."""
    if live := _LIVE.search(item.pickle):
        return LIVE_VALUES[live[0].decode()]
    return ""


def needs_cluster(item: Item) -> bool:
    """Return whether a value contains a ref or an actor handle."""
    return any(name.startswith(b"_load") for name in _LIVE.findall(item.pickle))


def with_identities(value: object, identities: Mapping[bytes, bytes], is_saved: bool) -> object:
    """Return a value as it is saved, or a saved value with the driver's present classes. See `ValueHasher`."""
    if type(value) is not Item:
        return value
    data = bytes(value.pickle)
    for identity, substitute in identities.items():
        data = data.replace(identity, substitute) if is_saved else data.replace(substitute, identity)
    return Item(data, value.buffers, ())


@dataclass(frozen=True)
class Recorder:
    """Makes the records of a run. Another process of the machine can use a copy.

    The methods raise DurableStoreError. The caller should then report this, and continue without saving.
    `folder` is the driver's working directory. `strings` and `is_declared` are described at `RunFiles`.
    """

    store: str
    folder: str
    name: str
    digest: bytes
    parts: Mapping[str, bytes]
    identities: Mapping[bytes, bytes]
    strings: Collection[str]
    is_declared: bool

    def new_files(self) -> RunFiles:
        return RunFiles(self.strings, is_declared=self.is_declared, folder=self.folder)

    def records(self, stamped: Stamped) -> tuple[Records, set[str]]:
        """Return the records of a piece, and the reasons why other values cannot be saved."""
        piece, report, keys = stamped.finished
        if report is None:
            return Records.of({}), set()
        # A large outcome is read again here. The user may have changed the values from the first read.
        outcome = decode(piece.outcome)
        part = slice(piece.offset, piece.offset + len(piece.indices))
        values = outcome.values[part]
        refused = {position - piece.offset: reason for position, reason in report.refused.items()}
        if not outcome.is_plain:
            refused |= self._prepare(values, keys)
        records = Records(piece.indices, values, outcome.seconds[part], stamped.evidence, outcome.drawn)
        if not (piece.errors or refused):
            return records, set()
        rows = {}
        reasons = set()
        for at, (index, row) in enumerate(zip(piece.indices, records.rows(), strict=True)):
            if index in piece.errors:
                continue
            if at in refused:
                reasons.add(refused[at])
            else:
                rows[index] = row
        return Records.of(rows), reasons

    def _prepare(self, values: list[object], keys: Sequence[Key]) -> dict[int, str]:
        """Give the values the form in which they are saved. Return the reasons why some cannot be saved."""
        limit = size_limit().entry
        refused = {}
        for at, value in enumerate(values):
            if type(value) is not Item:
                continue
            if value.size > limit:
                refused[at] = f"the result is larger than {byte_size(limit)}"
            elif live := live_part(value):
                refused[at] = f"the result contains {live}"
            else:
                of_input = keys[at].identities if keys else None
                values[at] = with_identities(value, of_input or self.identities, is_saved=True)
        return refused

    def save(self, records: Records, addresses: Mapping[int, bytes]) -> None:
        """Save records in the cache. `addresses` has the key in the table for each index that may be saved."""
        entries = [
            CacheEntry(
                addresses[index],
                pickle.dumps((row.value, plain_evidence(row.files), row.drawn), 5),
                row.seconds,
            )
            for index, row in zip(records.indices, records.rows(), strict=True)
            if index in addresses
        ]
        if entries:
            ResultTable(self.store).save(self.name, self.digest, self.parts, entries, size_limit().total)

    def flush(self) -> None:
        """Write the saved records to the disk, where other processes see them."""
        ResultTable(self.store).flush()

    def load(self, addresses: Mapping[int, bytes]) -> dict[int, Record]:
        """Return the records that the cache has, by index. Their files are not checked yet."""
        entries = ResultTable(self.store).load(self.digest, list(addresses.values()))
        records = {}
        previous = None
        for index, address in addresses.items():
            if (entry := entries.get(address)) is not None:
                value, plain, drawn = pickle.loads(entry.data)
                # Elements without files can share one object.
                if plain != previous:
                    previous = plain
                    files = evidence_from(*plain)
                records[index] = Record(value, entry.seconds, files, drawn)
        return records


def plain_evidence(evidence: Evidence) -> tuple[object, ...]:
    """Each record has its own pickle, in which the name of a class would take most of the time and space."""
    stamps = [(str(use), str(path), stamp) for (use, path), stamp in evidence.stamps.items()]
    folders = [
        (str(path), *others) for path, *others in evidence.folders
    ]  # an input may be a subclass of str
    return stamps, folders, evidence.manifest, evidence.version


def evidence_from(stamps: list[tuple[str, str, bytes]], folders: Sequence[Any], *others: Any) -> Evidence:
    entries = {(_USES[use], path): stamp for use, path, stamp in stamps}
    return Evidence(entries, tuple(Folder(*folder) for folder in folders), *others)
