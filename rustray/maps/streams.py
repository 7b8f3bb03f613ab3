"""Gives each element of a map its own random numbers, which depend only on the generator and the element's index.

A generator among the shared variables travels as a seed. Before each element, the worker sets the state of its copy.
"""

from __future__ import annotations

import contextlib
import importlib.util
import random
import sys
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import Any

from rustray.serialization.random_generators import reduce_own

Stream = tuple[object, Callable[[int], object]]
"""A generator in a worker, and the function that prepares it for the element with an index."""
_arrived: ContextVar[list[Stream]] = ContextVar("streams")


class Splitter:
    """Finds the generators in the variables of one map. They move on, so the next map gets other numbers.

    With `is_open`, the next map may start before the length of this map is known. Then one child is split instead.
    """

    def __init__(self, is_open: bool) -> None:
        self._is_open = is_open
        self._found: dict[int, tuple[object, object]] = {}
        self._sequences: list[Any] = []

    @contextlib.contextmanager
    def active(self) -> Iterator[None]:
        token = reduce_own.set(self._reduce)
        try:
            yield
        finally:
            reduce_own.reset(token)

    def advance(self, count: int) -> None:
        """Do to NumPy's generators what `spawn(count)` does, without creating the children."""
        for sequence in self._sequences:
            state = sequence.state
            sequence.__init__(**state | {"n_children_spawned": state["n_children_spawned"] + count})

    def _reduce(self, generator: Any) -> object:
        if id(generator) not in self._found:
            self._found[id(generator)] = generator, self._describe(generator)
        return self._found[id(generator)][1]

    def _describe(self, generator: Any) -> object:
        kind = type(generator)
        match kind.__module__.partition(".")[0], kind.__name__:
            case "random", "Random":
                return _python, (generator.getrandbits(128),)
            case "numpy", "RandomState":
                return _legacy, (int.from_bytes(generator.bytes(16)),)
            case "numpy", "Generator":
                bits = generator.bit_generator
                sequence = bits.seed_seq
                if type(sequence).__name__ != "SeedSequence":  # it has a seed in the old style
                    sequence = sys.modules["numpy.random"].SeedSequence(int.from_bytes(generator.bytes(16)))
                sequence = sequence.spawn(1)[0] if self._is_open else sequence
                self._sequences.append(sequence)
                return _numpy, (type(bits), sequence.state)
            case "torch", "Generator":
                seed = sys.modules["torch"].randint(2**62, (), generator=generator, device=generator.device)
                return _torch, (int(seed), str(generator.device))
        return NotImplemented


class Repeats:
    """Finds a generator that is in the pickles of two consecutive inputs. Their elements get equal copies of it."""

    def __init__(self) -> None:
        self.found = False
        self._present: dict[int, object] = {}

    def check(self, encode: Callable[[object, str], object], value: object, name: str) -> object:
        """Return `encode(value, name)`."""
        previous, self._present = self._present, {}
        token = reduce_own.set(self._see)
        try:
            return encode(value, name)
        finally:
            reduce_own.reset(token)
            self.found = self.found or not previous.keys().isdisjoint(self._present)

    def _see(self, generator: object) -> object:
        self._present[id(generator)] = generator
        return NotImplemented


@contextlib.contextmanager
def arriving() -> Iterator[list[Stream]]:
    """Collect the generators that this thread unpickles."""
    streams: list[Stream] = []
    token = _arrived.set(streams)
    try:
        yield streams
    finally:
        _arrived.reset(token)


def _add(generator: object, prepare: Callable[[int], object]) -> object:
    _arrived.get().append((generator, prepare))
    return generator


def _number(seed: int, index: int) -> int:
    return random.Random(f"torch {seed} {index}").getrandbits(63)


def _python(seed: int) -> object:
    generator = random.Random()
    return _add(generator, lambda index: generator.seed(f"{seed} {index}"))


def _legacy(seed: int) -> object:
    import numpy as np

    generator = np.random.RandomState()
    return _add(generator, lambda index: generator.seed(_words(seed, index)))


def _words(seed: int, index: int) -> Any:
    return sys.modules["numpy.random"].SeedSequence(seed, spawn_key=(index,)).generate_state(4)


def _numpy(kind: Any, parent: dict[str, Any]) -> object:
    import numpy as np

    sequence: Any = np.random.SeedSequence()
    bits = kind(sequence)

    def prepare(index: int) -> None:
        # This is `spawn(n)[index]`. The sequence changes too, because the element may call `spawn` itself.
        key = *parent["spawn_key"], parent["n_children_spawned"] + index
        sequence.__init__(parent["entropy"], spawn_key=key, pool_size=parent["pool_size"])
        bits.state = kind(sequence).state

    return _add(np.random.Generator(bits), prepare)


def _torch(seed: int, device: str) -> object:
    generator = importlib.import_module("torch").Generator(device)
    return _add(generator, lambda index: generator.manual_seed(_number(seed, index)))


def global_seeder(seed: int, with_torch: bool) -> Callable[[int], object]:
    """Return a function that seeds the global generators for an element. It imports the libraries first."""
    numpy = importlib.util.find_spec("numpy") and importlib.import_module("numpy.random")
    torch = with_torch and importlib.util.find_spec("torch") and importlib.import_module("torch")

    def prepare(index: int) -> None:
        random.seed(f"global {seed} {index}")
        if numpy:
            numpy.seed(_words(seed, index))
        if torch:
            torch.manual_seed(_number(seed, index))

    return prepare
