"""Keras: a model is sent with the user's own layers, losses, metrics and functions.

Keras pickles a model as a `.keras` file, which is a ZIP archive. It contains only the names of the user's code,
so no process can load it unless that code is registered there. It also lacks the attributes that the user has
assigned, such as a threshold or a date. Layers that another layer builds, and single weights, thaw in it.
"""

import functools
import inspect
import io
import json
import zipfile
from collections.abc import Callable, Iterator
from types import FunctionType
from typing import Any

import keras

from rustray._base.model.atoms import ATOMS
from rustray._integrations import NotSendable, Reduced, Reducer, package_of
from rustray.stable import stable_name

_DATA_PACKAGES = frozenset({"datetime", "decimal", "numpy", "pandas", "pathlib"})


def find_reducer(kind: Any) -> Reducer | None:
    # Layers, optimizers, losses and metrics are pickled in the same way as models.
    is_archived = kind.__reduce__ is keras.Model.__reduce__ and kind.__reduce_ex__ is object.__reduce_ex__
    return _reduce_model if is_archived else None


def _reduce_model(model: Any) -> Reduced:
    load, (file,) = model.__reduce__()
    with zipfile.ZipFile(file) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    # With the date, the pickle would change each second. Each cell would then seem to have changed the model.
    metadata = json.loads(members["metadata.json"])
    metadata.pop("date_saved", None)
    members["metadata.json"] = json.dumps(metadata).encode()
    arguments = load, members, _custom_objects(model, members["config.json"].decode())
    attributes = [(type(layer).__name__, _own_attributes(layer)) for layer in _layers(model)]
    if not all(flags := [part.trainable for part in _freezable(model)]):
        return _model, arguments, (attributes, flags), None, None, _freeze
    if not any(own for _kind, own in attributes):
        return _model, arguments
    return _model, arguments, attributes, None, None, _set_attributes


def _freezable(model: Any) -> list[Any]:
    """Return the layers and their weights. A layer passes its flag on, so it comes before its parts."""
    return [*_layers(model), *model.weights] if isinstance(model, keras.layers.Layer) else []


@stable_name("freeze_keras_parts")
def _freeze(model: object, state: tuple[list[tuple[str, dict[str, object]]], list[bool]]) -> None:
    attributes, flags = state
    _set_attributes(model, attributes)
    parts = _freezable(model)
    if len(parts) == len(flags):  # otherwise it creates some layers only in its next call
        for part, is_trainable in zip(parts, flags, strict=True):
            part.trainable = is_trainable


def _layers(model: Any) -> list[Any]:
    return list(model._flatten_layers()) if isinstance(model, keras.layers.Layer) else [model]


def _own_attributes(layer: object) -> dict[str, object]:
    """Return the public attributes that have plain data, and that Keras does not use."""
    used = frozenset().union(
        *(_names_in(base) for base in type(layer).__mro__ if package_of(base) == "keras")
    )
    return {
        name: _untracked(value)
        for name, value in vars(layer).items()
        if not name.startswith("_") and name not in used and _is_data(value)
    }


@functools.cache
def _names_in(kind: type) -> frozenset[str]:
    """A callback sets `stop_training`."""
    members = (inspect.unwrap(getattr(member, "fget", member)) for member in vars(kind).values())
    codes = (member.__code__ for member in members if type(member) is FunctionType)
    return frozenset(vars(kind)).union(["stop_training"], *(code.co_names for code in codes))


def _is_data(value: object, depth: int = 10) -> bool:
    if isinstance(value, dict | list | tuple | set):
        parts = value.items() if isinstance(value, dict) else value
        return depth > 0 and all(_is_data(part, depth - 1) for part in parts)
    return type(value) in ATOMS or package_of(type(value)) in _DATA_PACKAGES


def _untracked(value: Any) -> object:
    """Keras replaces containers with its own, which refer to their layer."""
    if package_of(type(value)) != "keras":
        return value
    if isinstance(value, dict):
        return {key: _untracked(part) for key, part in value.items()}
    return set(value) if isinstance(value, set) else list(map(_untracked, value))


@stable_name("set_keras_attributes")
def _set_attributes(model: object, attributes: list[tuple[str, dict[str, object]]]) -> None:
    layers = _layers(model)
    if [type(layer).__name__ for layer in layers] != [kind for kind, _own in attributes]:
        layers = layers[:1]  # such a model creates some layers only in its next call
    for layer, (_kind, own) in zip(layers, attributes, strict=False):
        for name, value in own.items():
            setattr(layer, name, value)


def _custom_objects(model: object, config: str) -> dict[str, object]:
    """Return the user's classes and functions that the configuration of a model names, by these names."""
    by_name: dict[str, object] = {}
    for code in _code_in(model):
        if package_of(code) == "keras":
            continue
        name = keras.saving.get_registered_name(code)
        if f'"registered_name": {json.dumps(name)}' not in config:
            continue
        if by_name.setdefault(name, code) is not code:
            raise NotSendable(
                f"this Keras model uses two different functions or classes with the name {name!r}, and Keras saves "
                "only their names. Give them different names, or build the model again."
            )
    return dict(sorted(by_name.items()))


def _code_in(model: object) -> Iterator[Any]:
    """Yield the functions and classes in a model, and the classes of its parts that have a configuration."""
    waiting: list[Any] = [model]
    seen = set()
    while waiting:
        part = waiting.pop()
        if id(part) in seen:
            continue
        seen.add(id(part))
        if isinstance(part, FunctionType | type):
            yield part
        elif isinstance(part, dict):
            waiting.extend(part.values())
        elif isinstance(part, list | tuple | set):
            waiting.extend(part)
        elif hasattr(type(part), "get_config"):
            yield type(part)
            waiting.extend(getattr(part, "__dict__", {}).values())


@stable_name("keras_model")
def _model(
    load: Callable[[io.BytesIO], object], members: dict[str, bytes], custom_objects: dict[str, object]
) -> object:
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        for name, content in members.items():
            archive.writestr(name, content)
    with keras.saving.custom_object_scope(custom_objects):
        return load(file)
