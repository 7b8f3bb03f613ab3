"""Reads the frames of code that runs in another thread, without a trace in that code."""

from __future__ import annotations

import inspect
import operator
import sys
import traceback
from functools import partial
from itertools import compress
from types import FrameType
from typing import Any

from rustray._base.errors.task_error import is_own_file

_OWN_REFERENCES = 5
"""To a snapshot in `locals_of`: its frame, the variable, the method `clear`, the list, and the argument."""


def stack_of(inner: FrameType) -> list[FrameType]:
    """The outermost frame comes first."""
    return [frame for frame, _line in traceback.walk_stack(inner)][::-1]


def is_own(frame: FrameType) -> bool:
    """Return whether the frame runs code of the user, and not of a library."""
    return is_own_file(frame.f_code.co_filename)


def locals_of(frame: FrameType) -> dict[str, Any]:
    """Return a copy of the variables of a running function. A cell or a module has none.

    Before Python 3.13, `f_locals` is a snapshot that stays in the frame. It would keep each tensor alive that the code
    deletes later, so it is emptied here. That has two dangers:

    1. Other code may be using the same dict, as pandas does for `query("x > @limit")`.
    2. After a trace function, Python writes the snapshot back, and deletes the variables that it lacks.
       `PyFrame_LocalsToFast` marks the snapshot as written.

    The frame must not continue between these steps. So they run inside one call, in which Python keeps the GIL.
    """
    if not frame.f_code.co_flags & inspect.CO_OPTIMIZED:
        return {}
    snapshot = frame.f_locals
    variables = dict(snapshot)
    # `exec` keeps its variables only in the snapshot.
    if sys.version_info < (3, 13) and "exec" not in frame.f_code.co_names:
        import ctypes

        mark_written = partial(ctypes.pythonapi.PyFrame_LocalsToFast, ctypes.py_object(frame), 0)
        steps = map(operator.methodcaller("__call__"), [snapshot.clear, mark_written])
        is_unused = map(_OWN_REFERENCES.__eq__, map(sys.getrefcount, [snapshot]))
        list(map(list, compress([steps], is_unused)))
    return variables
