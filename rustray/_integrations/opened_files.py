"""Reports the streams that Python's `open` returns for writing. Its audit event has only the path."""

import _io
import builtins
import functools
import io
from collections.abc import Callable
from typing import Any

from rustray._base import patches

__is_wrapper__ = True
"""The listeners of audit events get the caller of `open`, and not a frame of this module."""


class _ReportedOpen:
    """A Python function would become a method if a class has it as an attribute."""

    def __init__(self, listener: Callable[[Any], None]) -> None:
        self._open = io.open
        self._listener = listener
        functools.update_wrapper(self, io.open)

    def __call__(self, /, *args: Any, **options: Any) -> Any:
        stream = self._open(*args, **options)
        if stream.writable():
            self._listener(stream)
        return stream

    def __reduce__(self) -> str:
        return "open"


def report_opened_files(listener: Callable[[Any], None]) -> None:
    """Call `listener` with each new stream that can be written."""
    reported = _ReportedOpen(listener)
    for module in _io, io, builtins:  # IPython's `open` is pickled as the first one
        patches.replace(module, "open", reported)
