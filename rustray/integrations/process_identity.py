"""Notices imports that keep a random number or the pid. All forks of the process would have the same value."""

from __future__ import annotations

import contextlib
import gc
import os
import pickle
import random
import sys
from collections.abc import Callable, Iterator
from types import FrameType, ModuleType

from rustray.integrations.random_seeds import RandomSeeds

CHECKED = sys.stdlib_module_names | {
    *("dask", "filelock", "joblib", "numpy", "psutil", "scipy", "sklearn", "sympy", "xarray")
}
"""Packages whose values are harmless, or are replaced after a fork: by the package itself, or by `renew`."""

_generators: list[random.Random] = []
"""The generators that imports have seeded from the system."""


@contextlib.contextmanager
def watch(package: str, refuse: Callable[[str], None]) -> Iterator[None]:
    """Call `refuse` with the reason if the import in this block may keep such a value."""
    is_active = True  # a module may keep a replaced function

    def note(action: str) -> None:
        frame: FrameType | None = sys._getframe()
        while frame is not None and frame.f_code.co_name != "<module>":
            frame = frame.f_back
        module = "" if frame is None else frame.f_globals.get("__name__", "")
        if module.partition(".")[0] not in CHECKED:
            refuse(f"{module} {action}")

    def watched(function: Callable[..., object], action: str) -> Callable[..., object]:
        def replacement(*args: object) -> object:
            if is_active:
                note(action)
            return function(*args)

        return replacement

    def seed(generator: random.Random, a: int | None = None, version: int = 2) -> None:
        if is_active:
            note("creates a random generator")  # its seed may be the time
            if a is None:
                _generators.append(generator)
        original_seed(generator, a, version)

    original_seed, state = random.Random.seed, random.getstate()
    urandom = watched(os.urandom, "draws random numbers")
    patches = [
        *((os, "urandom", urandom), (random, "_urandom", urandom), (random.Random, "seed", seed)),
        (os, "getpid", watched(os.getpid, "reads the pid")),
    ]
    with contextlib.ExitStack() as undo:
        for owner, name, replacement in patches:
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, replacement)
        yield
    is_active = False
    if package not in CHECKED and random.getstate() != state:
        refuse("it uses the generator of the module random")
    if package not in CHECKED and "numpy.random" in sys.modules:
        _check_numpy(sys.modules["numpy.random"], refuse)


def _check_numpy(numpy_random: ModuleType, refuse: Callable[[str], None]) -> None:
    """NumPy's generators are compiled, so they can only be found afterwards."""
    bits, kinds = numpy_random.get_bit_generator(), set(numpy_random.BitGenerator.__subclasses__())
    for other in [value for value in gc.get_objects() if type(value) in kinds and value is not bits]:
        # A seed from the system has 128 bits, and `watch` has accepted it. A shorter seed may be the time.
        entropy = getattr(getattr(other, "seed_seq", None), "entropy", None)
        if type(entropy) is not int or entropy.bit_length() < 96:
            refuse("it creates a random generator of NumPy")
    seeds = getattr(bits, "seed_seq", None)  # None after `numpy.random.seed`
    if seeds is None or pickle.dumps(type(bits)(seeds).state) != pickle.dumps(bits.state):
        refuse("it uses the global generator of NumPy")


def renew() -> None:
    """Give a fork its own random numbers."""
    for generator in _generators:
        generator.seed()
    RandomSeeds().renew()
    if symbol := sys.modules.get("sympy.core.symbol"):
        # See findings/sympy-dummies-of-forked-processes-are-equal.sh. SymPy uses the same range.
        symbol.Dummy._base_dummy_index = random.randint(10**6, 9 * 10**6)
