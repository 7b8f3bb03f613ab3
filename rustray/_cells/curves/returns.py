"""Catches the lists of a function when it returns. Its last call may be over before the next scan."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable
from types import CodeType, FrameType

TOOL = 3
"""Python suggests no use for this id of `sys.monitoring`."""


class ReturnWatch:
    """Calls `on_return` with the frame of each watched function that returns, in the thread of that function."""

    def __init__(self, on_return: Callable[[FrameType], None]) -> None:
        self._on_return = on_return
        self._is_active = False

    def add(self, code: CodeType) -> None:
        monitoring = sys.monitoring
        if not self._is_active:
            if monitoring.get_tool(TOOL) is not None:
                return  # the scans still find the lists of longer calls
            monitoring.use_tool_id(TOOL, "rustray-curves")
            monitoring.register_callback(TOOL, monitoring.events.PY_RETURN, self._on_event)
            self._is_active = True
        monitoring.set_local_events(TOOL, code, monitoring.events.PY_RETURN)

    def _on_event(self, _code: CodeType, _offset: int, _value: object) -> None:
        with contextlib.suppress(Exception):  # a plot must not end the cell
            self._on_return(sys._getframe(1))

    def close(self) -> None:
        if self._is_active:
            self._is_active = False
            sys.monitoring.free_tool_id(TOOL)  # this also removes its events
