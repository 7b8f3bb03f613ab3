"""Notices changes in folders without listing them."""

from __future__ import annotations

import contextlib
import os
import sys

_EVENTS = 0x2 | 0x4 | 0x8 | 0xC0 | 0x100 | 0x200 | 0x400 | 0x800
"""From sys/inotify.h: MODIFY, ATTRIB, CLOSE_WRITE, MOVE, CREATE, DELETE, DELETE_SELF and MOVE_SELF."""


class FolderWatch:
    """Uses inotify. On macOS, and at the limits of inotify, it always reports a possible change."""

    def __init__(self) -> None:
        import ctypes

        self._libc = ctypes.CDLL(None)
        self._fd = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC) if sys.platform == "linux" else -1
        self._is_complete = self._fd >= 0

    def add(self, folder: str) -> None:
        """Watch the entries of a folder, but not its subfolders. Call this before the folder is listed."""
        if self._is_complete and self._libc.inotify_add_watch(self._fd, os.fsencode(folder), _EVENTS) < 0:
            self._is_complete = not os.access(folder, os.R_OK)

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
