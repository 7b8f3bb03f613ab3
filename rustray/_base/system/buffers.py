"""Passes memory to pickle without a copy."""

from __future__ import annotations

import sys
from pickle import PickleBuffer

from rustray._base.system.modules import imported

COLLECTS_VIEWS_SAFELY = sys.version_info >= (3, 12, 7)
"""The garbage collector of earlier versions can crash the process when it frees buffers (CPython's issue 77894)."""


def pickle_buffer(data: bytes | bytearray | memoryview | PickleBuffer) -> PickleBuffer:
    """Return a `PickleBuffer` of contiguous bytes that is safe in every Python. It is read-only if `data` is."""
    if COLLECTS_VIEWS_SAFELY or not isinstance(data, memoryview):
        return PickleBuffer(data)
    if type(data.obj) is bytes and len(data.obj) == data.nbytes:
        return PickleBuffer(data.obj)
    # The garbage collector ignores arrays. Programs without NumPy seldom have large buffers, so they make a copy.
    if numpy := imported("numpy"):
        return PickleBuffer(numpy.frombuffer(data, dtype="u1"))
    return PickleBuffer(bytes(data) if data.readonly else bytearray(data))
