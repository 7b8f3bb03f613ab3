"""Notices changes in folders without listing them."""

import contextlib
import errno
import os
import struct
import sys

_EVENTS = 0x2 | 0x4 | 0x8 | 0xC0 | 0x100 | 0x200 | 0x400 | 0x800
"""From sys/inotify.h: MODIFY, ATTRIB, CLOSE_WRITE, MOVE, CREATE, DELETE, DELETE_SELF and MOVE_SELF."""
_OVERFLOW = 0x4000
_WATCH_REMOVED = 0x8000
_HEADER = struct.Struct("iIII")
"""An event begins with its watch, its mask, a cookie, and the length of the name that follows."""


class FolderWatch:
    """Uses inotify. On macOS, and at the limits of inotify, it always reports a possible change."""

    def __init__(self) -> None:
        import ctypes

        self._libc = ctypes.CDLL(None, use_errno=True)
        self._get_errno = ctypes.get_errno
        self._fd = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC) if sys.platform == "linux" else -1
        self._is_complete = self._fd >= 0
        self._folders: dict[int, set[str]] = {}  # links and renames give a folder several paths
        self._links: dict[str, set[str]] = {}  # by their target

    def add(self, folder: str) -> bool:
        """Watch the entries of a folder, but not its subfolders. Call this before the folder is listed.

        Return whether the watch of this folder begins only now, so that earlier changes were missed.
        """
        if not self._is_complete:
            return False
        number = self._libc.inotify_add_watch(self._fd, os.fsencode(folder), _EVENTS)
        if number < 0:
            self._is_complete = self._get_errno() in (errno.ENOENT, errno.ENOTDIR, errno.EACCES, errno.ELOOP)
            return not self._is_complete
        paths = self._folders.setdefault(number, set())
        is_new = folder not in paths
        paths.add(folder)
        return is_new

    def add_link(self, link: str, target: str) -> None:
        """Report a symbolic link whenever its target is reported."""
        self._links.setdefault(target, set()).add(link)

    def has_link_to(self, target: str) -> bool:
        return target in self._links

    def changed_paths(self) -> set[str] | None:
        """Return the paths that have changed since the last call, or None if any path may have changed.

        A folder stands for everything below it. Changes by other machines are missed.
        """
        paths = set()
        is_exact = self._is_complete
        with contextlib.suppress(BlockingIOError):
            while self._is_complete and (events := os.read(self._fd, 1 << 16)):
                end = 0
                while end < len(events):
                    number, mask, _cookie, length = _HEADER.unpack_from(events, end)
                    end += _HEADER.size + length
                    name = os.fsdecode(events[end - length : end].rstrip(b"\0"))
                    for folder in self._folders.get(number, ()):
                        paths.add(os.path.join(folder, name) if name else folder)
                    if mask & _WATCH_REMOVED:
                        self._folders.pop(number, None)
                    if mask & _OVERFLOW:
                        is_exact = False
        if not is_exact:
            return None
        return paths | {link for path in paths for link in self._links.get(path, ())}

    def close(self) -> None:
        self._is_complete = False
        if self._fd >= 0:
            os.close(self._fd)
