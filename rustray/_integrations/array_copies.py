"""Copies and compares the arrays and tables of libraries. This file imports none of them."""

from __future__ import annotations

import copy
import sys
from typing import Any

from rustray._base.system.modules import imported
from rustray._integrations import package_of

SMALL_BYTES = 1 << 16
"""Up to this size, two arrays are compared faster as `bytes`."""


def _is_tensor(value: object) -> bool:
    torch = imported("torch")
    return torch is not None and isinstance(value, torch.Tensor)


def _is_numpy_array(value: object) -> bool:
    numpy = imported("numpy")
    return numpy is not None and isinstance(value, numpy.ndarray)


def is_sparse(value: object) -> bool:
    sparse = imported("scipy.sparse")
    return sparse is not None and bool(sparse.issparse(value))


def is_table(value: object) -> bool:
    """Return whether a value is a DataFrame or a Series of pandas."""
    pandas = imported("pandas")
    return pandas is not None and isinstance(value, pandas.DataFrame | pandas.Series)


def has_objects(array: Any) -> bool:
    """Return whether the cells of an array or a table may refer to any Python object."""
    is_frame = is_table(array) and array.ndim == 2
    dtypes = array.dtypes if is_frame else [getattr(array, "dtype", None)]
    return any(getattr(dtype, "hasobject", False) for dtype in dtypes)


def may_yield_views(array: Any) -> bool:
    """Return whether the items of an array may share its memory, as the rows of a matrix do."""
    if _is_numpy_array(array):
        return bool(array.ndim > 1 or array.dtype.names)
    return not (is_table(array) or package_of(type(array)) in ("builtins", "array", "polars"))


def copy_array(array: Any) -> Any:
    """Return a copy with its own memory. With `copy.copy`, a tensor, a DataArray or a sparse matrix would share it."""
    if _is_tensor(array):  # `deepcopy` fails for a computed gradient, and copies all the memory around a view
        return array.clone()
    if _is_numpy_array(array):  # `deepcopy` would also copy the objects in its cells
        return array.copy(order="K")
    return copy.deepcopy(array)


def numbers_of(array: Any) -> Any:
    """Return a plain NumPy array that shows the whole content of an array or a tensor, or None if there is none."""
    if _is_tensor(array):
        try:
            return array.detach().numpy()
        except (TypeError, RuntimeError):  # for example, it is on a GPU
            return None
    is_plain = _is_numpy_array(array) and type(array) is sys.modules["numpy"].ndarray
    return array if is_plain and not array.dtype.hasobject else None


def have_same_bits(first: Any, second: Any) -> bool:
    """Compare two results of `numbers_of`. Unlike `==`, this is right for NaN and for -0.0."""
    if first is None or second is None or (first.shape, first.dtype) != (second.shape, second.dtype):
        return False
    if first.nbytes <= SMALL_BYTES or first.itemsize not in (1, 2, 4, 8):
        return bool(first.tobytes() == second.tobytes())
    unsigned = f"u{first.itemsize}"
    return bool((first.view(unsigned) == second.view(unsigned)).all())
