"""Passes memory to pickle without a copy."""

from __future__ import annotations

import ctypes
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


_PyBuffer = ctypes.c_size_t * 12
"""Space for the structure Py_buffer of CPython. Its first field is the address of a buffer, also of a read-only one."""


def address_of(view: memoryview) -> int:
    """Return the address of contiguous bytes. It is valid as long as the view exists."""
    buffer = _PyBuffer()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(view), ctypes.byref(buffer), 0)
    address: int = buffer[0]
    ctypes.pythonapi.PyBuffer_Release(ctypes.byref(buffer))
    return address
