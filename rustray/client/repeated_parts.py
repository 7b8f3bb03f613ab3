"""Stores a large value once, although it is an argument of many calls.

Each call is pickled, because the program may have changed the value in place. Then the large *parts* of the call, its
buffers and the middle of a long pickle, are compared with the calls that are still stored. A reference replaces each
part with the same bytes. The worker puts the call together again, so it unpickles exactly what the program has pickled.
Each task maps the stored parts privately, so its changes reach no other task.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pickle import PickleBuffer
from typing import NamedTuple

from rustray import serialization
from rustray.client.objects import ObjectRef, ObjectTable
from rustray.client.records import INLINE_LIMIT, Entry, packed_size
from rustray.client.values import Writer
from rustray.errors import RustRayError
from rustray.serialization import Packed

MIN_PART = 16 << 10
"""Bytes of the smallest part that is compared."""
HEAD, TAIL = 256, 66 << 10
"""The first and the last bytes of a pickle may contain other arguments. The last frame of a pickle has up to 64 KiB."""
PIECE = 64 << 10
"""Bytes that are compared at once. They fit into the cache of the processor."""


class StoredPart(NamedTuple):
    ref: ObjectRef
    position: int  # in the result of `_parts`


@dataclass(eq=False, repr=False)
class RepeatedParts:
    """The parts of the stored calls of one session. It keeps no call alive.

    `is_on` is False on Ray and Dask, where a comparison would download the stored call.
    """

    _table: ObjectTable
    _writer: Writer
    _is_on: bool
    _stored: dict[tuple[int, bytes], tuple[Entry, int, int]] = field(default_factory=dict)
    """By the `_sample` of a part: its object, its position, and the size of the whole object."""

    def put(self, packed: Packed, contained: tuple[Entry, ...]) -> Entry:
        """Do the same as `Writer.put_packed`, and remember the parts for later calls."""
        entry, size = self._writer.put_packed(packed, contained), packed_size(packed)
        if (
            self._is_on and not contained
        ):  # a later call must not keep the objects and actors of this one alive
            parts = enumerate(_parts(packed.pickle, packed.buffers))
            places = {_sample(part): (entry, at, size) for at, part in parts if len(part) >= MIN_PART}
            with self._table.lock:
                self._stored |= places
                self._table.on_forgotten[entry.id] = partial(self._forget, entry, list(places))
        return entry

    def _forget(self, entry: Entry, samples: list[tuple[int, bytes]]) -> None:
        for sample in samples:
            if sample in self._stored and self._stored[sample][0] is entry:
                del self._stored[sample]

    def shorten(self, packed: Packed) -> Packed:
        """Return a pickle of the same value, in which references replace the parts that are stored."""
        if not self._is_on:
            return packed
        parts = _parts(packed.pickle, packed.buffers)
        stored = self._find(parts)
        new = [at for at, part in enumerate(parts) if at not in stored and len(part) >= MIN_PART]
        if (stored or packed.refs) and sum(len(parts[at]) for at in new) >= INLINE_LIMIT:
            ref = self._table.new_ref(self.put(Packed(b"", [parts[at] for at in new], ()), ()))
            stored |= {at: StoredPart(ref, position) for position, at in enumerate(new, 1)}
        if not stored:
            return packed
        ends = packed.pickle[:HEAD], packed.pickle[HEAD + len(parts[0]) :]
        call = _Shortened(*ends, [stored.get(at) or PickleBuffer(part) for at, part in enumerate(parts)])
        short = serialization.serialize(call)
        return short._replace(refs=[*short.refs, *packed.refs])

    def _find(self, parts: list[memoryview]) -> dict[int, StoredPart]:
        similar: dict[tuple[ObjectRef, int], list[tuple[int, int]]] = {}
        with self._table.lock:
            for at, part in enumerate(parts):
                if len(part) >= MIN_PART and (place := self._stored.get(_sample(part))) and place[0].count:
                    entry, position, size = place
                    similar.setdefault((self._table.new_ref(entry), size), []).append((at, position))
        found: dict[int, StoredPart] = {}
        for (ref, size), pairs in similar.items():
            # A worker on another node copies the whole object. So at least half of it must be needed.
            if 2 * sum(len(parts[at]) for at, _position in pairs) >= size:
                with suppress(RustRayError):  # the store has no room to read it from the disk
                    old = _read(ref)
                    found |= {at: StoredPart(ref, to) for at, to in pairs if same_bytes(parts[at], old[to])}
        return found


def _parts(data: bytes | memoryview, buffers: Sequence[memoryview]) -> list[memoryview]:
    """Return the middle of a pickle, and its buffers. The middle stays the same if the pickle grows by some bytes."""
    return [memoryview(data)[HEAD : max(0, len(data) - TAIL) // MIN_PART * MIN_PART], *buffers]


def _sample(part: memoryview) -> tuple[int, bytes]:
    return len(part), bytes(part[:: len(part) // 256 | 1])


def same_bytes(first: memoryview, second: memoryview) -> bool:
    """Compare two views of bytes. The operator == is ten times slower for views."""
    return len(first) == len(second) and all(
        bytes(first[start : start + PIECE]).startswith(second[start : start + PIECE])
        for start in range(0, len(first), PIECE)
    )


def _read(ref: ObjectRef) -> list[memoryview]:
    return _parts(*ref._table.read_parts(ref._entry))


@dataclass
class _Shortened:
    """Is unpickled as the value whose pickle has these ends and parts."""

    head: bytes
    tail: bytes
    parts: list[StoredPart | PickleBuffer]

    def __reduce__(self) -> tuple[object, ...]:
        return _join, (self.head, self.tail, self.parts)


def _join(head: bytes, tail: bytes, parts: list[StoredPart | memoryview]) -> object:
    unused: dict[ObjectRef, dict[int, memoryview]] = {}
    views = []
    for part in parts:
        if isinstance(part, StoredPart):
            if part.position not in unused.get(part.ref, ()):  # two equal arrays need separate memory
                unused[part.ref] = dict(enumerate(_read(part.ref)))
            part = unused[part.ref].pop(part.position)
        views.append(part)
    middle, *buffers = views
    return serialization.deserialize(b"".join((head, middle, tail)), buffers)
