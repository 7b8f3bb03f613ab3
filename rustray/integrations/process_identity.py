"""Notices imports that keep a random number or the pid. All forks of the process would have the same value."""

from __future__ import annotations

import contextlib
import os
import random
import sys
from collections.abc import Callable, Iterator
from types import FrameType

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
        if is_active and a is None:
            note("creates a random generator")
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


def renew() -> None:
    """Give a fork its own random numbers."""
    for generator in _generators:
        generator.seed()
    RandomSeeds().renew()
    if symbol := sys.modules.get("sympy.core.symbol"):
        # See findings/sympy-dummies-of-forked-processes-are-equal.sh. SymPy uses the same range.
        symbol.Dummy._base_dummy_index = random.randint(10**6, 9 * 10**6)
