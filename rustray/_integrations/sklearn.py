"""scikit-learn: the folds and grids over which a plain loop runs. This file does not import the library."""

from __future__ import annotations

from collections.abc import Mapping
from types import GeneratorType
from typing import Any

from rustray._integrations import class_name, package_of
from rustray._integrations.iterables import LibraryIterable

MAX_FOLDS = 100
"""More folds do not count as fixed. They would wait in memory for their hashes, and each has an index of all rows."""


def describe_iterable(value: object) -> LibraryIterable | None:
    if class_name(type(value)) == "sklearn.model_selection._search.ParameterGrid":
        return LibraryIterable(is_fixed=True)
    frame = value.gi_frame if isinstance(value, GeneratorType) else None
    if frame is None or not frame.f_globals["__name__"].startswith("sklearn.model_selection"):
        return None
    folds = _count_folds(frame.f_locals)
    if folds is None or folds > MAX_FOLDS:
        return LibraryIterable(is_detached=True)
    return LibraryIterable(is_detached=True, is_fixed=True, length=folds)


def _count_folds(arguments: Mapping[str, Any]) -> int | None:
    """Return the length of a generator from `split`. None for other generators, and for the user's own splitters."""
    if package_of(type(arguments.get("self"))) != "sklearn":
        return None
    try:
        return int(arguments["self"].get_n_splits(*map(arguments.get, ("X", "y", "groups"))))
    except (AttributeError, TypeError, ValueError):  # if the arguments are wrong, the first fold raises this
        return None
