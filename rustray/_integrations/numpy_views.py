"""Pickles a NumPy array as a view of another one. After `self.position = self.state[:2]`, NumPy's own pickle would give
two separate arrays.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Iterable
from typing import Any, Literal

import numpy as np

from rustray._integrations.array_copies import bounds_of, owner_of
from rustray.stable import stable_name

OTHER_LAYOUT = (
    "An iteration has stored a view of an array in its input, but the notebook's array has another memory layout than "
    "the worker's copy. Store a copy, as in a[:2].copy()."
)


class View:
    """Its pickle becomes a view of the array that the pickle of `base` becomes."""

    def __init__(self, array: np.ndarray, base: np.ndarray) -> None:
        self._array = array
        self._base = base

    def __reduce__(self) -> tuple[Any, ...]:
        array = self._array
        order = "C" if self._base.flags.c_contiguous else "F"
        offset = array.ctypes.data - self._base.ctypes.data
        layout = {"offset": offset, "shape": array.shape, "strides": array.strides, "dtype": array.dtype}
        return _view, (self._base, order, layout, array.flags.writeable)


@stable_name("view_of_array")
def _view(
    base: np.ndarray, order: Literal["C", "F"], layout: dict[str, Any], is_writable: bool
) -> np.ndarray:
    if not base.flags[order]:
        raise ValueError(OTHER_LAYOUT)
    view = np.ndarray(buffer=base.reshape(-1, order=order).view("u1"), **layout)
    if not is_writable:
        view.flags.writeable = False
    return view


def new_views(objects: Iterable[object], old: Container[int]) -> dict[int, View]:
    """Return the arrays that lie within another of these objects, by id. The `old` arrays can only be bases."""
    by_owner = defaultdict(list)
    for array in objects:
        if type(array) is np.ndarray and array.size and not array.dtype.hasobject:
            by_owner[id(owner_of(array))].append(array)
    views = {}
    for arrays in by_owner.values():
        bases = [array for array in arrays if array.flags.forc]
        if len(arrays) == 1 or not bases:
            continue
        base = max(bases, key=lambda array: (id(array) in old, array.nbytes))
        start, end = bounds_of(base)
        for array in arrays:
            first, last = bounds_of(array)
            is_inside = start <= first and last <= end
            if is_inside and array is not base and id(array) not in old:
                views[id(array)] = View(array, base)
    return views
