"""Loads and saves the results of one fingerprint. Nothing here unpickles a result."""

from __future__ import annotations

import marshal
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rustray.cache import LIVE_VALUES, Uncacheable
from rustray.cache.paths import Paths
from rustray.durable import store_folder
from rustray.durable.results import CacheEntry, ResultTable, size_limit
from rustray.serialization import Packed
from rustray.text import byte_size, clock, counted, short_duration
from rustray.text.command_line import Parser
from rustray.text.table import Column, Table

_LIVE = re.compile("|".join(map(re.escape, LIVE_VALUES)).encode())


class Key(NamedTuple):
    """Identifies one result. `files` and `identities` are described at `values.ValueHasher`."""

    digest: bytes
    files: Mapping[str, bytes]
    identities: Mapping[bytes, bytes]


class Result(NamedTuple):
    """A serialized value, and how long its task has run."""

    value: Packed
    seconds: float


@dataclass(frozen=True)
class FunctionCache:
    """The results of one fingerprint. Other processes of this machine can use a pickled copy.

    The methods block, and each call is one transaction, so pass many keys at once. They raise DurableStoreError if the
    disk cannot be used. The caller should then report this, and continue without the cache.
    """

    folder: str
    name: str
    digest: bytes
    parts: Mapping[str, bytes]
    files: Mapping[str, bytes]

    def changes(self) -> list[str]:
        """Return what differs from the last run with this name, such as ["`load` has changed"]. Call it first.

        The list is empty if there was no such run, or if the cache has results of exactly this code.
        """
        before = ResultTable(self.folder).other_parts(self.name, self.digest) or self.parts
        names = [name for name in self.parts if before.get(name, self.parts[name]) != self.parts[name]]
        # Parts appear or disappear as a result of other changes, except for files and environment variables.
        names = names or sorted(before.keys() ^ self.parts.keys())
        names.sort(key=lambda name: not name.startswith("`"))
        return list(dict.fromkeys(name.partition("\n")[0] + " has changed" for name in names))

    def load(self, keys: Sequence[Key]) -> list[Result | None]:
        """Return the result of each key, or None. The classes in a result are the program's present classes."""
        entries = ResultTable(self.folder).load(self.digest, [key.digest for key in keys])
        return [_unpack(entries[key.digest], key) if key.digest in entries else None for key in keys]

    def save(self, results: Iterable[tuple[Key, Result]]) -> list[str]:
        """Save the results of tasks that have returned. Return the reason for each result that was not saved."""
        paths, limit, entries, reasons = Paths(), size_limit(), [], []
        changed = _first_change(self.files, paths)
        for key, (value, seconds) in results:
            size = len(value.pickle) + sum(map(len, value.buffers))
            if path := changed or _first_change(key.files, paths):
                reasons.append(f"{path} has changed during the run")
            elif size > limit.entry:
                reasons.append(f"the result is larger than {byte_size(limit.entry)}")
            elif live := _LIVE.search(value.pickle):  # the owner of a large result does not know its refs
                reasons.append(f"the result contains {LIVE_VALUES[live[0].decode()]}")
            else:
                pickled = bytes(value.pickle)
                for identity, substitute in key.identities.items():
                    pickled = pickled.replace(identity, substitute)
                entries.append(
                    CacheEntry(key.digest, marshal.dumps((pickled, *value.buffers)), float(seconds))
                )
        if entries:
            ResultTable(self.folder).save(self.name, self.digest, self.parts, entries, limit.total)
        return reasons


def _unpack(entry: CacheEntry, key: Key) -> Result:
    pickled, *buffers = marshal.loads(entry.data)
    for identity, substitute in key.identities.items():
        pickled = pickled.replace(substitute, identity)
    return Result(Packed(pickled, [memoryview(each) for each in buffers], ()), entry.seconds)


def _first_change(files: Mapping[str, bytes], paths: Paths) -> str:
    for path, stamp in files.items():
        try:
            if paths.stamp(path) != stamp:
                return os.path.normpath(path)
        except Uncacheable:  # it was not so large, or was not a pipe, before the run
            return path
    return ""


def add_command(parser: Parser, run: Callable[..., object]) -> None:
    """Add the command `cache` to `rustray` or `%rustray`."""
    cache = parser.add_command("cache", run, "List or remove the cached results on this machine.")
    cache.add_argument("action", nargs="?", choices=("list", "clear"), default="list", metavar="list|clear")
    cache.add_argument("names", nargs="*", default=(), metavar="FUNCTION", help="default: all functions")


def command(action: str, names: Sequence[str]) -> Table:
    table = ResultTable(store_folder())
    rows = [row._asdict() for row in table.summary() if not names or row.function in names]
    if action == "clear":
        table.clear([row["function"] for row in rows])
        return Table([], {}, f"Removed {counted(sum(row['entries'] for row in rows), 'result')}.")
    columns = {"function": Column("function"), "entries": Column("entries", "{:,}".format)}
    columns |= {"size": Column("size", byte_size), "saved": Column("time saved", short_duration)}
    return Table(rows, columns | {"used": Column("last use", clock)}, "There are no cached results.")
