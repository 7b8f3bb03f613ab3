"""Notices that a cell has written to an array whose memory another variable shared. The result is only for a message.

A pickle gives each view its own memory. So in a worker, a write to `inner = grid[1:-1]` does not reach `grid`. Only the
kernel knows which arrays shared memory. Only the worker knows whether the cell has kept an array or assigned a new one.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Mapping
from itertools import islice
from typing import Any, NamedTuple

from rustray._base.model.atoms import ATOMS
from rustray._integrations import class_name
from rustray._integrations.array_memory import arrays_of, have_other_items, memory_of, share_memory
from rustray._pickling.serialization.hooks import writable_map
from rustray._pickling.serialization.parts import NEAR_PARTS, Part, Path, parts_of


def _arrays_in(variables: Mapping[str, object]) -> dict[Path, Any]:
    """Return the nearest arrays of each variable, by paths that are equal in other processes."""
    arrays = {}
    for name, value in variables.items():
        for part in islice(parts_of({name: value}, NEAR_PARTS).values(), NEAR_PARTS):
            for key, array in arrays_of(part.value).items():
                arrays[(*part.path, *key)] = array
    return {path: array for path, array in arrays.items() if ATOMS.issuperset(map(type, path))}


def is_inner_view(part: Part) -> bool:
    """Return whether this is a view inside a variable, such as the training data of a model. Only its writes matter."""
    array: Any = part.value
    is_view = class_name(type(array)) == "numpy.ndarray" and type(array.base) is type(array)
    return is_view and len(part.path) > 1


class ArrayWatch:
    """In the worker: records the arrays of the variables before a cell. It does not keep them alive."""

    def __init__(self, variables: Mapping[str, object]) -> None:
        self._variables = variables
        self._arrays = {path: weakref.ref(array) for path, array in _arrays_in(variables).items()}

    def kept(self, names: Collection[str]) -> frozenset[Path]:
        """Return the paths at which the received objects of these variables still have the same array."""
        present = _arrays_in({name: self._variables[name] for name in names})
        return frozenset(
            path for path, old in self._arrays.items() if path in present and old() is present[path]
        )


class _View(NamedTuple):
    """An array of any library, and a NumPy view of its memory."""

    array: object
    memory: Any


def _views_in(variables: Mapping[str, object]) -> dict[Path, _View]:
    views = {path: _View(array, memory_of(array)) for path, array in _arrays_in(variables).items()}
    return {path: view for path, view in views.items() if view.memory is not None}


def separated_views(
    replaced: Mapping[str, object],
    new: Mapping[str, object],
    others: Mapping[str, object],
    kept: Collection[Path],
) -> dict[str, list[str]]:
    """For each changed variable of the kernel, return the variables that missed its writes. Each pair occurs once.

    Parameters
    ----------
    replaced, new
        The old and the new values of the variables that the cell has changed.
    others
        The variables that the cell has neither changed nor assigned.
    kept
        The result of `ArrayWatch.kept`.
    """
    if not kept:
        return {}
    before = _views_in({**replaced, **others})
    after = _views_in(new)

    def is_separated(path: Path, other: Path) -> bool:
        if not share_memory(before[path].memory, before[other].memory):
            return False
        if other[0] in replaced and before[path].array is before[other].array:
            return False  # one pickle has kept the object shared
        return not (
            path in after and other in after and share_memory(after[path].memory, after[other].memory)
        )

    def is_written(path: Path) -> bool:
        memory = before[path].memory
        if not memory.flags.writeable or writable_map(memory) is not None:  # a file connects its views
            return False
        is_variable = len(path) == 1
        return is_variable or (path in after and have_other_items(memory, after[path].memory))

    missed: dict[str, list[str]] = {name: [] for name in replaced}
    for path in before:
        name = path[0]
        if path in kept and name in replaced:
            named = {name, *missed[name], *(other for other in missed if name in missed[other])}
            sharing = {other[0] for other in before if other[0] not in named and is_separated(path, other)}
            if sharing and is_written(path):
                missed[name] += sorted(sharing)
    return missed
