"""NumPy, PyTorch and xarray: finds arrays that share memory. This file imports none of the libraries."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from rustray._base.system.modules import imported

MAX_WORK = 10_000
"""Limits the exact test for a common byte, which can take very long for unusual strides."""
COMPARED_ITEMS = 1 << 16
"""The items that are compared at once."""


def _is_instance(value: object, module: str, name: str) -> bool:
    return issubclass(type(value), getattr(imported(module), name, ()))


def arrays_of(value: Any) -> dict[tuple[object, ...], Any]:
    """Return the arrays that a value consists of, by their keys. An array itself has the key ()."""
    if not hasattr(type(value), "__array__"):
        return {}
    if _is_instance(value, "numpy", "ndarray"):
        return {(): value}
    if _is_instance(value, "torch", "Tensor") and imported("numpy"):
        return {(): value}
    variables = {}
    if _is_instance(value, "xarray", "Dataset"):
        variables = value.variables
    elif _is_instance(value, "xarray", "DataArray"):
        variables = {"data": value.variable}
    # The public property would load a variable from its file.
    arrays = {(name,): variable._data for name, variable in variables.items()}
    return {key: array for key, array in arrays.items() if _is_instance(array, "numpy", "ndarray")}


def memory_of(array: Any) -> Any | None:
    """Return a plain NumPy view of a result of `arrays_of`. Return None if a tensor is sparse or on a GPU."""
    import numpy as np

    if isinstance(array, np.ndarray):
        return np.ndarray.view(array, np.ndarray)
    # After `Tensor.numpy`, a tensor could no longer be resized.
    try:
        size = array.element_size()
        if not array.is_cpu or not array.data_ptr():
            return None
        interface = {
            "version": 3,
            "data": (array.data_ptr(), False),
            "typestr": f"|V{size}",
            "shape": tuple(array.shape),
            "strides": tuple(step * size for step in array.stride()),
        }
    except (RuntimeError, ValueError):  # it has no simple storage, or is not initialized
        return None
    return np.asarray(SimpleNamespace(__array_interface__=interface, tensor=array))


def share_memory(first: Any, second: Any) -> bool:
    """Return whether two results of `memory_of` have a common byte."""
    import numpy as np

    try:
        return bool(np.shares_memory(first, second, MAX_WORK))  # type: ignore[arg-type, unused-ignore]
    except RuntimeError:  # NumPy's TooHardError: their ranges overlap
        return True


def have_other_items(first: Any, second: Any) -> bool:
    """Return whether two results of `memory_of` are known to differ. Python objects are not compared."""
    if first.dtype.hasobject:
        return False
    pieces = (slice(start, start + COMPARED_ITEMS) for start in range(0, first.size, COMPARED_ITEMS))
    return any(first.flat[piece].tobytes() != second.flat[piece].tobytes() for piece in pieces)
