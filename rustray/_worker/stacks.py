"""Reads the frames of code that runs in another thread, without a trace in that code."""

from __future__ import annotations

import dis
import inspect
import operator
import sys
import traceback
from functools import lru_cache, partial
from itertools import compress, pairwise
from types import CodeType, FrameType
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


@lru_cache
def _reads_locals(code: CodeType) -> bool:
    steps = pairwise(dis.get_instructions(code))
    is_called = any(one.argval in ("locals", "vars") and "CALL" in after.opname for one, after in steps)
    return is_called or not {"exec", "f_locals"}.isdisjoint(code.co_names)


def has_users_snapshot(frame: FrameType) -> bool:
    """Before Python 3.13, each look at a function, and each trace event, refills the dict of `config = locals()`."""
    code = frame.f_code
    return sys.version_info < (3, 13) and bool(code.co_flags & inspect.CO_OPTIMIZED) and _reads_locals(code)


def locals_of(frame: FrameType) -> dict[str, Any]:
    """Return a copy of the variables of a running function. A cell has none, and some cannot be read.

    Before Python 3.13, `f_locals` is a snapshot that stays in the frame. It would keep each tensor alive that the code
    deletes later, so it is emptied here. That has two dangers:

    1. Other code may be using the same dict, as pandas does for `query("x > @limit")`.
    2. After a trace function, Python writes the snapshot back, and deletes the variables that it lacks.
       `PyFrame_LocalsToFast` marks the snapshot as written.

    The frame must not continue between these steps. So they run inside one call, in which Python keeps the GIL.
    """
    if not frame.f_code.co_flags & inspect.CO_OPTIMIZED or has_users_snapshot(frame):
        return {}
    snapshot = frame.f_locals
    variables = dict(snapshot)
    if sys.version_info < (3, 13):
        import ctypes

        mark_written = partial(ctypes.pythonapi.PyFrame_LocalsToFast, ctypes.py_object(frame), 0)
        steps = map(operator.methodcaller("__call__"), [snapshot.clear, mark_written])
        is_unused = map(_OWN_REFERENCES.__eq__, map(sys.getrefcount, [snapshot]))
        list(map(list, compress([steps], is_unused)))
    return variables
