"""Lets a cell continue the random generators of the notebook, so that it draws the same numbers as a local cell.

This is possible because the notebook waits for the cell. This file is for the global generators. Those in variables
are part of the cell's snapshot: see `maps.random_numbers.Splitter`.
"""

from __future__ import annotations

import contextlib
import importlib
import sys
from collections.abc import Iterator
from functools import partial

from rustray._base import patches
from rustray._base.system.modules import imported
from rustray._integrations.random_numbers import dump_state, load_state
from rustray._integrations.worker_setup import AfterImport
from rustray._pickling.serialization.random_generators import GENERATORS

STATES_NAME = "__cell_random_states__"
"""The variable of a cell with the notebook's `States`."""
_FINDERS = dict(GENERATORS[name] for name in ("Random", "RandomState", "Generator"))

States = dict[str, bytes]
"""Pickled states, by the name of the module."""


def read_states() -> States:
    return {name: dump_state(find(module)) for name, find in _FINDERS.items() if (module := imported(name))}


def write_states(states: States) -> None:
    """Set the generators that this process has. A package that it has not imported is skipped."""
    for name, state in states.items():
        if imported(name.partition(".")[0]):  # NumPy imports `numpy.random` at its first use
            load_state(_FINDERS[name](importlib.import_module(name)), state)


@contextlib.contextmanager
def continued(states: States) -> Iterator[States]:
    """Use the notebook's states in a worker. After the block, the result has the new states for the notebook."""
    own = read_states()

    def use_state(name: str) -> None:
        generator = _FINDERS[name](sys.modules[name])
        own.setdefault(name, dump_state(generator))
        load_state(generator, states[name])

    for name in states.keys() & own.keys():
        use_state(name)
    # The cell, or a library that it calls, may import the other modules at any time.
    hook = AfterImport({name: partial(use_state, name) for name in states.keys() - own.keys()})
    result: States = {}
    try:
        with patches.using_import_hook(hook):
            yield result
        first = own | states
        result.update({name: state for name, state in read_states().items() if state != first.get(name)})
    finally:
        write_states(own)  # otherwise the next task would draw the same numbers as the notebook
