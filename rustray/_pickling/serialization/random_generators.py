"""Pickles the global random generators by name, so that the receiver uses its own global generator.

`from random import random`, `numpy.random.normal` and the distributions of SciPy refer to these generators. With a
copy, all tasks would draw the same numbers, and a seed that a task sets would have no effect.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from contextvars import ContextVar
from types import ModuleType

from rustray._base.system.modules import imported

GENERATORS: dict[str, tuple[str, Callable[[ModuleType], object]]] = {
    "Random": ("random", lambda random: random.getstate.__self__),
    "RandomState": ("numpy.random", lambda random: random.get_state.__self__),
    "MT19937": ("numpy.random", lambda random: random.get_bit_generator()),
    "Generator": ("torch", lambda torch: torch.default_generator),
}
"""By the name of the generator's class: its module, and a function that finds the generator in the module."""
on_generator: ContextVar[Callable[[object], object] | None] = ContextVar("on_generator", default=None)
"""Is called with the other values of these classes, while the inputs of a map are pickled."""


def reduce_generator(value: object) -> object:
    """Reduce a global generator. The class of the value has a name in `GENERATORS`."""
    name = type(value).__name__
    module, find = GENERATORS[name]
    if (library := imported(module)) and value is find(library):
        return _generator, (name,)
    if (note := on_generator.get()) is not None:
        note(value)
    return NotImplemented


def _generator(name: str) -> object:
    module, find = GENERATORS[name]
    return find(importlib.import_module(module))
