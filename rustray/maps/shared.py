"""A worker's copy of the snapshot of a map. All elements in this worker share it, as in a `Pool`."""

from __future__ import annotations

from collections.abc import Callable
from time import perf_counter
from types import CodeType
from typing import Any

from rustray.integrations.random_numbers import Seed, start_stream, state_of
from rustray.maps.random_numbers import Seeded
from rustray.serialization.changes import Watch
from rustray.serialization.snapshot import Copy

Build = Callable[[Any], Callable[[Any], object]]
"""Creates the function that runs an element, from the value of the snapshot."""
QUICK_S, SLOW_SHARE = 0.002, 20
"""A quick search for changes follows each batch. A slower one takes at most one part in `SLOW_SHARE` of the time."""


class SharedCopy:
    """Loads a snapshot. `cell` is the code of the cell, or None for a function. `is_watched`: see `change`.

    Attributes
    ----------
    call: runs an element.
    streams: the number, the copy and the seed of each random generator.
    drawn: the numbers of the generators from which an element has drawn.
    """

    def __init__(self, shared: Seeded, build: Build, cell: CodeType | None, is_watched: bool) -> None:
        self.copy = Copy(shared.packed.pickle)
        self.call = build(self.copy.value)
        self.streams = self._own_streams = _streams(self.copy, shared)
        self.drawn: set[int] = set()
        self._additions: dict[bytes, Copy] = {}
        self._watch: Watch | None = None
        if is_watched:
            self._watch = Watch(
                self.copy.value, self.copy.generators, cell=cell, is_plain=True, in_worker=True
            )
        self._next_search = 0.0

    def add(self, added: Seeded | None) -> None:
        """Use the variables for the code in the inputs of the next batch."""
        self.streams = self._own_streams
        if added is not None:
            code = added.packed.pickle
            if code not in self._additions or not self._additions[code].enter():
                self._additions[code] = Copy(code, is_addition=True)
            self.streams = self.streams + _streams(self._additions[code], added)

    def run_with_streams(self, index: int, call: Callable[..., object], *args: object) -> object:
        before = []
        for number, generator, seed in self.streams:
            start_stream(generator, seed, index)
            if number not in self.drawn:
                before.append((number, generator, state_of(generator)))
        try:
            return call(*args)
        finally:
            self.drawn.update(number for number, generator, state in before if state_of(generator) != state)

    def change(self) -> str:
        """Return the name of a variable that the elements have changed, or "". It is only for a note."""
        began = perf_counter()
        if self._watch is None or began < self._next_search:
            return ""
        if name := self._watch.change():
            self._watch = None
        elif (seconds := perf_counter() - began) > QUICK_S:
            self._next_search = began + SLOW_SHARE * seconds
        return name or ""


def _streams(copy: Copy, seeded: Seeded) -> list[tuple[int, object, Seed]]:
    pairs = zip(copy.generators, seeded.seeds, strict=True)
    return [(number, generator, seed) for generator, (number, seed) in pairs]
