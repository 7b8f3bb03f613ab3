"""Bokeh: models arrive with their values and their shared parts, and cells show figures if the notebook does.

Bokeh's `Serializer` is no pickle. It writes for a browser, so dates become floats and large integers are rounded.
"""

from __future__ import annotations

import importlib
import sys
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from rustray._base.system.modules import imported
from rustray._integrations import Reduced, Reducer, Settings, SettingsAccess, class_name, set_attributes
from rustray.stable import stable_name

if TYPE_CHECKING:
    from bokeh.core.serialization import Serialized
    from bokeh.io.state import State
    from bokeh.model import Model

_SINGLETONS = {
    "bokeh.core.property.singletons.IntrinsicType": "Intrinsic",
    "bokeh.core.property.singletons.UndefinedType": "Undefined",
    "bokeh.util.dataclasses._UnspecifiedType": "Unspecified",
}


def find_reducer(kind: Any) -> Reducer | None:
    if name := _SINGLETONS.get(class_name(kind)):
        return lambda _value: name
    wrappers = imported("bokeh.core.property.wrappers")
    if wrappers is not None and issubclass(kind, wrappers.PropertyValueContainer):
        return _reduce_container
    has_own_reduce = kind.__reduce__ is not object.__reduce__
    models = imported("bokeh.model")
    is_model = models is not None and issubclass(kind, models.Model)
    return _reduce_model if is_model and not has_own_reduce else None


def _reduce_model(model: Model) -> Reduced:
    """The document and the Python callbacks belong to this process."""
    attributes: dict[str, object] = vars(model) | {
        "_document": None,
        "_temp_document": None,
        "_callbacks": {},
        "_event_callbacks": defaultdict(list),
    }
    return _empty_model, (type(model), attributes.pop("_id")), attributes, None, None, set_attributes


@stable_name("empty_bokeh_model")
def _empty_model(kind: type[Model], id: Any) -> Model:
    return kind.__new__(kind, id=id)


def _reduce_container(container: Any) -> Reduced:
    """Reduce a list, a set or a dict that reports its changes to the properties that have it as their value."""
    owners = [(owner, descriptor.name) for owner, descriptor in container._owners]
    return type(container), (container._saved_copy(),), owners or None, None, None, _set_owners


@stable_name("set_bokeh_owners")
def _set_owners(container: Any, owners: list[tuple[Model, str]]) -> None:
    for owner, name in owners:
        container._register_owner(owner, type(owner).lookup(name))


@stable_name("bokeh_model")
def _stored_model(serialized: Serialized[object]) -> object:
    """Read a model that RustRay 0.13 has stored."""
    from bokeh.core.serialization import Deserializer

    importlib.import_module("bokeh.plotting")  # the reader knows only the classes that are imported
    return Deserializer().deserialize(serialized)


def _state() -> State:
    return sys.modules["bokeh.io.state"].curstate()


def _apply_settings(settings: Settings) -> None:
    if settings["notebook"]:
        _state().output_notebook()
    else:
        _state().reset()


SETTINGS = SettingsAccess(lambda: {"notebook": _state().notebook}, _apply_settings)
