"""Recognizes a file after it was renamed, or moved within its file system."""

from __future__ import annotations

import os
import struct
import sys
from typing import NamedTuple

# See statx(2). The structure is the same on all architectures.
_AT_FDCWD = -100
_STATX_BTIME = 0x800
_STATX_SIZE = 256
_BTIME_OFFSET = 80


class FileIdentity(NamedTuple):
    """The inode of a file, and its birth time in nanoseconds. The time is 0 if the file system has none.

    An inode alone proves nothing: ext4 gives the inode of a deleted file to the next new file. The device is left out,
    because its number can change with each boot.
    """

    inode: int
    birth_ns: int


def file_identity(path: str) -> FileIdentity | None:
    """Return the identity of a file, or None if there is no such file."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    if sys.platform == "linux":
        return FileIdentity(status.st_ino, _birth_ns(path))
    return FileIdentity(status.st_ino, int(getattr(status, "st_birthtime", 0) * 1e9))


def _birth_ns(path: str) -> int:
    """On Linux, `os.stat` has no birth time."""
    import ctypes

    statx = getattr(ctypes.CDLL(None), "statx", None)  # since glibc 2.28
    result = ctypes.create_string_buffer(_STATX_SIZE)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, result) != 0:
        return 0
    (known_fields,) = struct.unpack_from("=I", result)
    if not known_fields & _STATX_BTIME:
        return 0
    seconds, nanoseconds = struct.unpack_from("=qI", result, _BTIME_OFFSET)
    return int(seconds * 10**9 + nanoseconds)
