"""Notices changes in folders without listing them."""

from __future__ import annotations

import contextlib
import os
import struct
import sys

_EVENTS = 0x2 | 0x4 | 0x8 | 0xC0 | 0x100 | 0x200 | 0x400 | 0x800
"""From sys/inotify.h: MODIFY, ATTRIB, CLOSE_WRITE, MOVE, CREATE, DELETE, DELETE_SELF and MOVE_SELF."""
_IS_FOLDER = 0x40000000
_CREATE = 0x100
_HEADER = struct.Struct("iIII")
"""An event begins with its watch, its mask, a cookie, and the length of the name that follows."""


class FolderWatch:
    """Uses inotify. On macOS, and at the limits of inotify, it always reports a possible change."""

    def __init__(self) -> None:
        import ctypes

        self._libc = ctypes.CDLL(None)
        self._fd = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC) if sys.platform == "linux" else -1
        self._is_complete = self._fd >= 0
        self._folders: dict[int, str] = {}

    def add(self, folder: str) -> None:
        """Watch the entries of a folder, but not its subfolders. Call this before the folder is listed."""
        if self._is_complete:
            number = self._libc.inotify_add_watch(self._fd, os.fsencode(folder), _EVENTS)
            if number < 0:
                self._is_complete = not os.access(folder, os.R_OK)
            else:
                self._folders[number] = folder

    @property
    def folders(self) -> set[str]:
        return set(self._folders.values())

    def changed_paths(self) -> set[str] | None:
        """Like `has_changed`, but return the paths. None means that any path may have changed."""
        paths = set()
        is_exact = self._is_complete
        with contextlib.suppress(BlockingIOError):
            while self._is_complete and (events := os.read(self._fd, 1 << 16)):
                end = 0
                while end < len(events):
                    number, mask, _cookie, length = _HEADER.unpack_from(events, end)
                    end += _HEADER.size + length
                    name = os.fsdecode(events[end - length : end].rstrip(b"\0"))
                    # An overflow of the queue has no name. A folder that has moved takes all its files with it.
                    if name and number in self._folders and (mask & _CREATE or not mask & _IS_FOLDER):
                        paths.add(os.path.join(self._folders[number], name))
                    else:
                        is_exact = False
        if is_exact:
            return paths
        self._folders.clear()  # the caller lists all folders now, and adds them again
        return None

    def has_changed(self) -> bool:
        """Return whether something may have changed since the last call. Changes by other machines are missed."""
        has_events = False
        with contextlib.suppress(BlockingIOError):
            while self._is_complete and os.read(self._fd, 1 << 16):
                has_events = True
        return has_events or not self._is_complete

    def close(self) -> None:
        self._is_complete = False
        if self._fd >= 0:
            os.close(self._fd)
