"""Bokeh: figures are serialized in Bokeh's own format, and cells show them if the notebook does."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from rustray._base.system.modules import imported
from rustray._integrations import Reduced, Reducer, Settings, SettingsAccess
from rustray.stable import stable_name

if TYPE_CHECKING:
    from bokeh.core.serialization import Serialized
    from bokeh.io.state import State
    from bokeh.model import Model


def find_reducer(kind: Any) -> Reducer | None:
    has_own_reduce = kind.__reduce__ is not object.__reduce__
    models = imported("bokeh.model")
    is_model = models is not None and issubclass(kind, models.Model)
    return _reduce_drawing if is_model and not has_own_reduce else None


def _reduce_drawing(model: Model) -> Reduced:
    """Reduce a model of Bokeh, such as a figure, with everything that it refers to."""
    from bokeh.core.serialization import Serializer

    return _drawing, (Serializer().serialize(model),)


@stable_name("bokeh_model")
def _drawing(serialized: Serialized[object]) -> object:
    from bokeh.core.serialization import Deserializer

    return Deserializer().deserialize(serialized)


def _state() -> State:
    return sys.modules["bokeh.io.state"].curstate()


def _apply_settings(settings: Settings) -> None:
    if settings["notebook"]:
        _state().output_notebook()
    else:
        _state().reset()


SETTINGS = SettingsAccess(lambda: {"notebook": _state().notebook}, _apply_settings)
