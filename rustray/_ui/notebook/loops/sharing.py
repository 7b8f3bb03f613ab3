"""Finds out whether a change of one value would show in others: through a common object, or a view of an array."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from numbers import Number
from typing import Any

from rustray._base.system.modules import imported
from rustray._integrations import package_of
from rustray._pickling.serialization.parts import is_mutable, is_plain_data, parts_of


def can_collect(value: object) -> bool:
    """Return whether a value is a number, a string, a standard container, an array or a table."""
    is_numpy_scalar = package_of(type(value)) == "numpy" and hasattr(value, "item")
    is_immutable = isinstance(value, Number | str | bytes) or type(value) in (tuple, frozenset)
    return is_numpy_scalar or is_immutable or is_plain_data(value)


def changeable_parts(value: object, *, is_deep: bool) -> list[object]:
    """Return the objects that a write into a value may change. Only a deep write changes an item."""
    parts = [part.value for part in parts_of({"": value}).values()] if is_deep else [value]
    return [part for part in parts if is_mutable(part)]


def first_sharing(changed: Iterable[object], variables: Mapping[str, object]) -> str:
    """Return the first of the variables that contains one of these objects or shares their memory, or "".

    The search is limited, and knows only the views of NumPy. `Replay` notices the other cases, but only after the run.
    """
    numpy = imported("numpy")
    ids = set()
    arrays = defaultdict(list)
    for value in changed:
        ids.add(id(value))
        if numpy and isinstance(value, numpy.ndarray):
            arrays[id(_owner(value))].append(value)
    if not ids:
        return ""
    for name, variable in variables.items():
        for part in parts_of({name: variable}).values():
            if id(part.value) in ids:
                return name
            if numpy and isinstance(part.value, numpy.ndarray):
                neighbours = arrays.get(id(_owner(part.value)), ())
                if any(numpy.shares_memory(part.value, array) for array in neighbours):
                    return name
    return ""


def _owner(array: Any) -> object:
    """Return the object that has the memory of an array."""
    while getattr(array, "base", None) is not None:
        array = array.base
    return array
