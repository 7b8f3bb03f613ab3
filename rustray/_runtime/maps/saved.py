"""The saved record of an element, and the cache of these records. Nothing here unpickles a value."""

from __future__ import annotations

import pickle
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from msgspec import Struct

from rustray._base.text import byte_size
from rustray._runtime.cache import LIVE_VALUES
from rustray._runtime.cache.files import Evidence, Files
from rustray._runtime.cache.fingerprints import Key
from rustray._runtime.maps.records import Item, Outcome, Piece
from rustray._storage.durable.results import CacheEntry, ResultTable, size_limit

_LIVE = re.compile("|".join(map(re.escape, LIVE_VALUES)).encode())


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
    files: Sequence[Any]
    drawn: Mapping[int, Sequence[int]]

    def rows(self) -> list[Record]:
        drawn = [self.drawn.get(index, ()) for index in self.indices]
        return list(map(Record, self.values, self.seconds, self.files, drawn))


def with_identities(value: object, identities: Mapping[bytes, bytes], is_saved: bool) -> object:
    """Return a value as it is saved, or a saved value with the program's present classes. See `ValueHasher`."""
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
    """

    store: str
    name: str
    digest: bytes
    parts: Mapping[str, bytes]
    identities: Mapping[bytes, bytes]
    files: Files

    def records(self, piece: Piece, outcome: Outcome, keys: Sequence[Key]) -> tuple[Records, set[str]]:
        """Return the records of a piece, and the reasons why other values cannot be saved.

        `keys` may be empty if the inputs are numbers.
        """
        assert outcome.reads is not None
        part = slice(piece.offset, piece.offset + len(piece.indices))
        values = outcome.values[part]
        files = self.files.collect(outcome.reads, range(part.start, part.stop), [key.texts for key in keys])
        limit = size_limit().entry
        for at, value in () if outcome.is_plain else enumerate(values):
            if type(value) is not Item:
                continue
            if value.size > limit:
                files[at] = f"the result is larger than {byte_size(limit)}"
            elif live := _LIVE.search(value.pickle):  # the owner of a large result does not know its refs
                files[at] = f"the result contains {LIVE_VALUES[live[0].decode()]}"
            else:
                values[at] = with_identities(
                    value, (keys and keys[at].identities) or self.identities, is_saved=True
                )
        columns: list[Sequence[Any]] = [piece.indices, values, outcome.seconds[part], files]
        reasons = set()
        if piece.errors or str in set(map(type, files)):
            pairs = [(at, one) for at, one in enumerate(files) if piece.indices[at] not in piece.errors]
            reasons = {one for _at, one in pairs if isinstance(one, str)}
            kept = [at for at, one in pairs if not isinstance(one, str)]
            columns = [[column[at] for at in kept] for column in columns]
        return Records(columns[0], columns[1], columns[2], columns[3], outcome.drawn), reasons

    def save(self, records: Sequence[Records], addresses: Mapping[int, bytes]) -> None:
        """Save records in the cache. `addresses` has the key in the table for each index that may be saved."""
        entries = [
            CacheEntry(addresses[index], pickle.dumps((row.value, *row.files, row.drawn), 5), row.seconds)
            for some in records
            for index, row in zip(some.indices, some.rows(), strict=True)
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
        files = Evidence({}, b"", is_seen=True)
        for index, address in addresses.items():
            if (entry := entries.get(address)) is not None:
                value, stamps, shared, is_seen, drawn = pickle.loads(entry.data)
                # Most elements have the same files, and can share one object.
                if files.stamps != stamps or files.shared != shared or files.is_seen != is_seen:
                    files = Evidence(stamps, shared, is_seen)
                records[index] = Record(value, entry.seconds, files, drawn)
        return records
