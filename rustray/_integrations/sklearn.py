"""scikit-learn: the folds and grids of a plain loop, and the estimators that it fits anew.

This file does not import the library.
"""

import sys
from collections.abc import Collection, Mapping
from types import GeneratorType
from typing import Any

from rustray._integrations import class_name, package_of
from rustray._integrations.iterables import LibraryIterable
from rustray._integrations.random_numbers import is_generator

MAX_FOLDS = 100
"""More folds do not count as fixed. They would wait in memory for their hashes, and each has an index of all rows."""
FIT_METHODS = "fit", "fit_transform", "fit_predict"
STEP_LISTS = "steps", "transformer_list"
"""The parameters of `Pipeline` and `FeatureUnion` that have their estimators."""
KEEPS_STATE = "warm_start", "memory"
"""With the first parameter, a fit continues the last one. With the second, a pipeline replaces its steps."""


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
    except AttributeError, TypeError, ValueError:  # if the arguments are wrong, the first fold raises this
        return None


def fitted_in_place(model: Any) -> list[Any]:
    """Return an estimator, and those in it that its `fit` changes. Other estimators fit a clone of their parts."""
    steps = [step for name in STEP_LISTS for _name, step in vars(model).get(name) or ()]
    return [model, *(part for step in steps if hasattr(step, "fit") for part in fitted_in_place(step))]


def begins_anew(value: Any) -> bool:
    """Return whether the documentation promises that `fit` does not depend on an earlier fit."""
    if isinstance(value, list | tuple | dict):
        return all(map(begins_anew, value.values() if isinstance(value, dict) else value))
    if is_generator(value) or is_generator(getattr(value, "random_state", None)):
        return False
    if not hasattr(value, "fit") or isinstance(value, type):
        return True
    if package_of(type(value)) != "sklearn" or any(map(vars(value).get, KEEPS_STATE)):
        return False
    return begins_anew(value.get_params(deep=False))


def place_of_parameter(model: Any, name: str) -> tuple[Any, str]:
    """Return the step "ridge" and "alpha" for "ridge__alpha". Raises KeyError."""
    path, _separator, parameter = name.rpartition("__")
    return model.get_params()[path] if path else model, parameter


def unfitted_attributes(model: Any) -> tuple[str, ...]:
    """Return the attributes that look like a part of a fit, but exist before it, as after `set_output`."""
    clone = sys.modules["sklearn.base"].clone(model)
    return tuple(
        sorted({name for estimator in fitted_in_place(clone) for name in fit_of(estimator, kept=())})
    )


def fit_of(estimator: object, kept: Collection[str]) -> dict[str, object]:
    """Return the attributes that `fit` has added. `kept` are the `unfitted_attributes`."""
    attributes = vars(estimator).items()
    return {name: value for name, value in attributes if "_" in (name[:1], name[-1:]) and name not in kept}


def without_fit(estimator: object, kept: Collection[str]) -> dict[str, object]:
    fit = fit_of(estimator, kept)
    return {name: value for name, value in vars(estimator).items() if name not in fit}
