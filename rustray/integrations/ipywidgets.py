"""ipywidgets: a widget travels as the values that its page shows, without its callbacks."""

from __future__ import annotations

import sys
from typing import Any

from ipywidgets import Widget

from rustray.integrations import Reduced, Reducer


def find_reducer(kind: type) -> Reducer | None:
    has_own_reduce = any("__reduce__" in vars(base) for base in kind.__mro__[:-1])
    return _reduce_widget if issubclass(kind, Widget) and not has_own_reduce else None


def _reduce_widget(widget: Widget) -> Reduced:
    """Reduce a widget of ipywidgets to the values that its page shows. The receiver creates a new, working widget."""
    return _widget, (type(widget), {name: getattr(widget, name) for name in widget.keys if name[0] != "_"})


def _widget(kind: type[Widget], values: dict[str, object]) -> Widget:
    return kind(**values)


def update_copy(identity: str, message: dict[str, Any], buffers: list[bytes]) -> None:
    """Apply an update to the kernel's copy of a task's widget. See `console.cells`."""
    module = sys.modules[Widget.__module__]
    module._put_buffers(message["state"], message["buffer_paths"], buffers)
    module._instances[identity].set_state(message["state"])
