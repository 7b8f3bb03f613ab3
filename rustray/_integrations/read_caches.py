"""The attributes that objects set when they are only read. A cell does not return an object for such a change.

This file imports none of the libraries.
"""

from __future__ import annotations

import functools
from typing import Any

from rustray._integrations import class_name, package_of

_BY_MODULE = {
    "networkx.classes.": ("__networkx_cache__",),
    "pandas": ("_cache",),
    "scipy.sparse.": ("_has_canonical_format", "_has_sorted_indices"),
    "statsmodels.": ("_cache",),
}
"""By the beginning of the module of a class."""
IGNORED_CLASSES = frozenset({"matplotlib.cbook.CallbackRegistry"})
"""Pickling itself changes their instances."""


@functools.lru_cache(maxsize=1000)
def cache_attributes(kind: type) -> frozenset[str]:
    """Return the caches in the `__dict__` of an instance."""
    names: set[str] = set()
    for base in kind.__mro__[:-1]:
        attributes = vars(base)
        names.update(name for name, value in attributes.items() if type(value) is functools.cached_property)
        for prefix, caches in _BY_MODULE.items():
            if str(base.__module__).startswith(prefix):
                names.update(caches)
    return frozenset(names)


def canonical_parts(value: Any) -> tuple[object, ...] | None:
    """Return the content of a compressed sparse matrix, a masked array or a search tree, or None for any other value.

    `spsolve` and many other functions sort the indices of their argument in place, which changes no entry.
    A masked array stores its default fill value at the first use, for example in `filled()` or `repr`.
    The trees of scikit-learn count the steps of their queries.
    """
    if type(value).__name__ in ("KDTree", "BallTree") and package_of(type(value)) == "sklearn":
        return tuple(value.get_arrays())
    if class_name(type(value)) in ("numpy.ma.MaskedArray", "numpy.ma.core.MaskedArray"):
        return value.data, value.mask, value.view().fill_value, value.hardmask
    if not (str(type(value).__module__).startswith("scipy.sparse.") and hasattr(value, "sort_indices")):
        return None
    matrix = value.copy()
    matrix.sum_duplicates()
    return matrix.shape, matrix.data, matrix.indices, matrix.indptr
