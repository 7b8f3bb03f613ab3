"""Lets the stored values of a map behave like the items of a list, although together they may exceed the memory.

1. A value that the program has read stays in memory. So the next read returns the same object, with its changes.
2. It is *released* after `KEPT_BYTES` of other values were read. If its pickle has changed, the new one replaces the
   old one in the object store.
3. The parts that the program still holds are not released, and the next read puts them back into their value. Such a
   value is tried again after twice as many bytes.
4. A value that cannot be compared or stored stays in memory. So does a part that its pickle would damage.
"""

import contextlib
import heapq
import sys
import threading
from array import array
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from weakref import WeakSet

from rustray._base.errors import RustRayError
from rustray._client.objects import ObjectRef
from rustray._client.session import current
from rustray._maps.held_parts import Objects, held_paths, shared_objects
from rustray._maps.records import Outcome
from rustray._maps.value_paths import Path, part_at, with_parts
from rustray._pickling import Packed, serialize
from rustray._pickling.hashing import fast_digest
from rustray._storage.store.copy_on_write import show_same_range
from rustray._values.encoding import Item, StoredValue, decode, encode, pack

KEPT_BYTES = 4 << 20
ENTRY_BYTES = 600
"""About so much memory is needed to keep a value, apart from its own size."""
_NAME = "a result of a map"


@dataclass(slots=True)
class _Entry:
    """The `parts` of a value that are in memory. The object store has the rest.

    Their release is `due` at this number of read bytes. It has failed for so many `tries`.
    """

    parts: dict[Path, Any]
    size: int
    due: int = 0
    tries: int = 0
    shared: Objects | None = None


@dataclass(eq=False)
class Snapshot:
    """The stored values of one moment, by index. It lacks those that `MapState.values` still has."""

    values: dict[int, StoredValue] = field(default_factory=dict)


class ReadValues:
    """The stored values that the program has read. It replaces the changed ones in `values`, the list of its map."""

    def __init__(self, values: list[Any]) -> None:
        self._values = values
        self._entries: dict[int, _Entry] = {}
        self._read_bytes = 0
        self._due: list[tuple[int, int]] = []  # a heap of `_Entry.due` and the index. It may have old pairs
        self._snapshots = WeakSet[Snapshot]()
        self._outcomes: dict[ObjectRef[Any], list[Any]] = {}
        self._lock = threading.RLock()

    def read(self, index: int, load: Callable[[int], Any]) -> Any:
        """Return the value for the program. `load` returns a new copy of it."""
        with self._lock:
            entry = self._entries.get(index)
            if entry is not None and not entry.tries:
                return entry.parts[()]
            self._release_due(except_for=index)
            if entry is None or () not in entry.parts:
                value = with_parts(load(index), entry.parts if entry else {})
                if type(stored := self._values[index]) is not StoredValue:  # the state keeps a row with links
                    return value
                entry = self._entries[index] = _Entry({(): value}, self._item(stored).size + ENTRY_BYTES)
            self._read_bytes += entry.size
            self._schedule(index, tries=0)
            return entry.parts[()]

    def snapshot(self) -> Snapshot:
        """Store the program's changes for a later stage. Raises SerializationError.

        The stage reads its inputs later and in another thread, but it must not see what the next lines change.
        """
        snapshot = Snapshot()
        with self._lock:
            for index, entry in self._entries.items():
                if type(stored := self._values[index]) is StoredValue:
                    value = self._whole(stored, entry)
                    if not self._is_stored(value, stored, []):
                        snapshot.values[index] = _store(value)
            self._snapshots.add(snapshot)
        return snapshot

    def forget(self, index: int) -> None:
        with self._lock:
            self._entries.pop(index, None)

    def _schedule(self, index: int, tries: int) -> None:
        entry = self._entries[index]
        entry.tries = tries
        entry.due = self._read_bytes + (KEPT_BYTES << tries)
        heapq.heappush(self._due, (entry.due, index))

    def _release_due(self, except_for: int) -> None:
        while self._due and self._due[0][0] <= self._read_bytes:
            due, index = heapq.heappop(self._due)
            entry = self._entries.get(index)
            if entry is not None and entry.due == due:
                self._schedule(index, entry.tries + 1)  # first, because the user may interrupt the pickling
                if index != except_for:
                    # The user's classes may raise any error. The value then stays.
                    with contextlib.suppress(Exception):
                        self._release(index)

    def _release(self, index: int) -> None:
        entry, stored = self._entries[index], self._values[index]
        if type(stored) is not StoredValue:  # a loop has written and freed this row
            del self._entries[index]
            return
        if _is_clearly_held(entry.parts):
            return
        paths = held_paths(entry.parts, partial(self._shared, stored, entry))
        if paths == list(entry.parts):
            return
        value = self._whole(stored, entry)
        rest = with_parts(value, dict.fromkeys(paths))
        if not self._is_stored(rest, stored, paths):
            changed = _store(rest)
            for snapshot in self._snapshots:
                snapshot.values.setdefault(index, stored)
            self._values[index] = changed
        entry.parts = {path: part_at(value, path) for path in paths}
        if not paths:
            del self._entries[index]

    def _shared(self, stored: StoredValue, entry: _Entry) -> Objects:
        if entry.shared is None:
            entry.shared = shared_objects(entry.parts.values(), decode(self._item(stored)))
        return entry.shared

    def _whole(self, stored: StoredValue, entry: _Entry) -> Any:
        return entry.parts[()] if () in entry.parts else with_parts(decode(self._item(stored)), entry.parts)

    def _is_stored(self, value: object, stored: StoredValue, left_out: list[Path]) -> bool:
        """Return whether a value equals the stored one, with None in place of the parts that are `left_out`."""
        packed = pack(value, _NAME, None)
        try:
            item = self._item(stored)
            if not left_out and _are_equal(packed, item):
                return True
            # The worker may have written other bytes for the same value, as for repeated strings.
            return _are_equal(packed, pack(with_parts(decode(item), dict.fromkeys(left_out)), _NAME, None))
        except LookupError, TypeError, RustRayError:  # it lacks such a part, or its cluster has ended
            return False

    def _item(self, stored: StoredValue) -> Item:
        """Return the pickle of a value. The program must not get a copy from it, because they would share memory.

        A loop loads from one outcome while it releases from another, so the items of two outcomes are kept.
        """
        items = self._outcomes.pop(stored.outcome, None) or decode(stored.outcome).values
        if len(items) > 1:
            self._outcomes = dict([*self._outcomes.items(), (stored.outcome, items)][-2:])
        item: Item = items[stored.position]
        return item


def _is_clearly_held(parts: dict[Path, Any]) -> bool:
    """Spare `list(results)` the search through large containers. They rarely refer to themselves."""
    return () in parts and type(parts[()]).__module__ == "builtins" and sys.getrefcount(parts[()]) > 2


def _are_equal(first: Packed, second: Packed | Item) -> bool:
    if len(first.buffers) != len(second.buffers) or first.pickle != bytes(second.pickle):
        return False
    return all(
        show_same_range(one, memoryview(other)) or fast_digest(one) == fast_digest(other)
        for one, other in zip(first.buffers, second.buffers, strict=True)
    )


def _store(value: object) -> StoredValue:
    item = encode(value, _NAME)
    if type(item) is not Item:
        item = Item(*pack(value, _NAME, None))
    session = current()
    packed = serialize(Outcome([item], array("d", [0.0])), _NAME)
    return StoredValue(session.writer.put_pickled(packed, in_store=session.backend.has_store), 0)
