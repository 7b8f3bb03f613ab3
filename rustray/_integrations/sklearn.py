"""scikit-learn: the folds and grids over which a plain loop runs. This file does not import the library."""

from __future__ import annotations

from types import GeneratorType

from rustray._integrations import package_of


def is_parameter_grid(value: object) -> bool:
    return package_of(type(value)) == "sklearn" and type(value).__name__ == "ParameterGrid"


def count_folds(value: object) -> int | None:
    """Return the length of a generator from `split`. None for other values, and for the user's own splitters."""
    frame = value.gi_frame if isinstance(value, GeneratorType) else None
    if frame is None or not frame.f_globals.get("__name__", "").startswith("sklearn.model_selection"):
        return None
    arguments = frame.f_locals
    if package_of(type(arguments.get("self"))) != "sklearn":
        return None
    try:
        return int(arguments["self"].get_n_splits(*map(arguments.get, ("X", "y", "groups"))))
    except (AttributeError, TypeError, ValueError):  # if the arguments are wrong, the first fold raises this
        return None
