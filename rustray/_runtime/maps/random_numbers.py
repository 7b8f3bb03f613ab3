"""The driver's random generators during a map. Each element gets its own stream, which depends only on its index."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import NamedTuple

from rustray._integrations.random_numbers import (
    Seed,
    dump_state,
    load_state,
    restorer,
    state_of,
    take_seed,
)
from rustray._pickling.serialization import Packed
from rustray._pickling.serialization.random_generators import on_generator
from rustray._pickling.serialization.snapshot import PackedSnapshot


class SeededSnapshot(NamedTuple):
    """A snapshot for a worker. `seeds` has the number and the seed of each of its generators."""

    packed: Packed
    seeds: Sequence[tuple[int, Seed]]


@dataclass
class SeededElement:
    """A running element of a map with the option `seed`. The maps that it starts get their seeds from it."""

    seed: int | None
    index: int
    inner_maps: int = 0

    def next_seed(self) -> int:
        self.inner_maps += 1
        return random.Random(f"inner {self.seed} {self.index} {self.inner_maps}").getrandbits(32)


seeded_element: ContextVar[SeededElement | None] = ContextVar("seeded_element", default=None)


class _Split(NamedTuple):
    number: int
    generator: object
    seed: Seed
    restore: Callable[[], None]
    state: object
    next_seed: Seed | None  # the seed that the generator would give to the next map


def _peek_seed(generator: object) -> Seed:
    restore = restorer(generator)
    seed = take_seed(generator)
    restore()
    return seed


class Splitter:
    """Moves the generators of one map on, so that the next map gets other numbers.

    It does so at once, because another map may start before this one ends. `end` undoes it if no element has drawn.

    Parameters
    ----------
    block
        Whether the driver waits for the end. Otherwise its later numbers would depend on the time of the end.
    continues
        Whether the only element continues the generators themselves, as local code would. See `continue_from`.
    """

    def __init__(self, block: bool, continues: bool) -> None:
        self._continues = continues
        self._block = block
        self._splits: dict[int, _Split] = {}
        self.drawn: set[int] = set()
        """The numbers of the generators from which elements have drawn."""
        self.seeds: dict[int, Seed] = {}
        """The seed of each generator, by its id."""

    def seed_of(self, generator: object) -> Seed:
        """Return the seed for the streams of a generator. Only the first call draws it."""
        if id(generator) not in self._splits:
            restore = restorer(generator)
            next_seed = None
            if self._continues:
                seed: Seed = dump_state(generator)
            else:
                seed = take_seed(generator)
                next_seed = _peek_seed(generator)
            self.seeds[id(generator)] = seed
            self._splits[id(generator)] = _Split(
                len(self._splits), generator, seed, restore, state_of(generator), next_seed
            )
        return self.seeds[id(generator)]

    def split(self, taken: PackedSnapshot) -> SeededSnapshot:
        for generator in taken.generators:
            self.seed_of(generator)
        splits = [self._splits[id(generator)] for generator in taken.generators]
        return SeededSnapshot(taken.packed, [(split.number, split.seed) for split in splits])

    def saved_seeds(self) -> dict[str, str]:
        """Return `Signature.seeds`."""
        splits = self._splits.values()
        return {str(split.next_seed): str(split.seed) for split in splits if split.next_seed is not None}

    def is_as_left_by(self, saved: Mapping[str, str]) -> bool:
        """Return whether a generator was as the map with these `saved_seeds` has left it, and no other has changed."""
        seeds = {str(seed) for seed in self.seeds.values()}
        return not seeds.isdisjoint(saved) and seeds <= {*saved, *saved.values()}

    def repeat_streams(self, saved: Mapping[str, str]) -> None:
        """Use the streams of the map with these `saved_seeds`. Generators that it has moved on stay as they are."""
        for key, split in self._splits.items():
            if (earlier := saved.get(str(split.seed))) is not None:
                split.restore()
                self.seeds[key] = int(earlier)
                self._splits[key] = split._replace(
                    seed=int(earlier), state=state_of(split.generator), next_seed=split.seed
                )

    def continue_from(self, states: dict[int, bytes]) -> None:
        """Give the generators the `Outcome.generator_states`."""
        for split in self._splits.values():
            if split.number in states:
                load_state(split.generator, states[split.number])

    def end(self) -> None:
        if self._block:
            self.undo()
        self._splits = {}

    def undo(self) -> None:
        """Restore the generators from which neither an element nor the driver has drawn."""
        for split in self._splits.values():
            if split.number not in self.drawn and state_of(split.generator) == split.state:
                split.restore()


class Repeats:
    """Finds a generator that is in the pickles of two consecutive inputs. Their elements get equal copies of it."""

    def __init__(self) -> None:
        self.found = False
        self._present: list[object] = []

    def check(self, encode: Callable[[object, str], object], value: object, name: str) -> object:
        """Return `encode(value, name)`."""
        previous = self._present
        self._present = []
        token = on_generator.set(self._present.append)
        try:
            return encode(value, name)
        finally:
            on_generator.reset(token)
            if previous and not set(map(id, previous)).isdisjoint(map(id, self._present)):
                self.found = True
