"""Lets a cell continue the random generators of the notebook, so that it draws the same numbers as a local cell.

This is possible because the notebook waits for the cell. It covers the global generators, and those in variables.
"""

from __future__ import annotations

import contextlib
import importlib
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from rustray._base.system.modules import imported
from rustray._pickling.integrations.random_numbers import dump_state, is_generator, load_state
from rustray._pickling.serialization.random_generators import GENERATORS

STATES_NAME = "__cell_random_states__"
"""The variable of a cell with the notebook's `States`."""
_FINDERS = dict(GENERATORS[name] for name in ("Random", "RandomState", "Generator"))


class States(NamedTuple):
    """Pickled states, by the name of the module or of the variable."""

    of_modules: dict[str, bytes]
    of_variables: dict[str, bytes]


def read_states(variables: Mapping[str, object]) -> States:
    return States(
        {name: dump_state(find(module)) for name, find in _FINDERS.items() if (module := imported(name))},
        {name: dump_state(value) for name, value in variables.items() if is_generator(value)},
    )


def write_states(states: States, variables: Mapping[str, object]) -> None:
    """Set the generators that this process has. A package that it has not imported is skipped."""
    for name, state in states.of_modules.items():
        if imported(name.partition(".")[0]):  # NumPy imports `numpy.random` at its first use
            load_state(_FINDERS[name](importlib.import_module(name)), state)
    for name, state in states.of_variables.items():
        if is_generator(variables.get(name)):
            load_state(variables[name], state)


@contextlib.contextmanager
def continued(states: States, variables: Mapping[str, object], packages: Collection[str]) -> Iterator[States]:
    """Use the notebook's states in a worker. After the block, the result has the new states for the notebook.

    `packages` are those that the cell will import.
    """
    for name in states.of_modules:
        package = name.partition(".")[0]
        if package in packages or imported(package):
            with contextlib.suppress(ImportError):  # the cell reports it
                importlib.import_module(name)
    generators = {name: variables[name] for name in states.of_variables if name in variables}
    own = read_states({})
    write_states(states, generators)
    result = States({}, {})
    try:
        yield result
        last = read_states(generators)
        result.of_variables.update(last.of_variables)
        first = own.of_modules | states.of_modules
        for name, state in last.of_modules.items():
            # A library has imported this module during the cell. Its unseeded state must not replace a seeded one.
            has_missed_seed = name in states.of_modules and name not in own.of_modules
            if state != first.get(name) and not has_missed_seed:
                result.of_modules[name] = state
    finally:
        write_states(own, {})  # otherwise the next task would draw the same numbers as the notebook
