"""Finds the texts that name files, and describes these files by their sizes and times."""

from __future__ import annotations

import contextlib
import glob
import os
import re
import stat
import time
from hashlib import sha256

from rustray.cache import Uncacheable

MISSING = b""
"""The stamp of a path that does not exist."""
MAX_FILES = 100_000
FINE_TICK_S, COARSE_TICK_S = 0.02, 2.0
"""The longest step of a file system's clock, if its times have fractions of a second and if they have none."""
LIKE_PATH = re.compile(r"(?!/\*)\S*(/|\.[A-Za-z])\S*")
_SKIPPED = frozenset({".git", ".ipynb_checkpoints", "__pycache__"})
_MAX_LENGTH = 4096
_LIST_AFTER = 1000
"""After this many texts, a list of the working directory replaces most calls of the file system."""


class Paths:
    """Looks at paths. It looks at each path only once, so use a new object for each batch.

    `newest` is the time of the last change of any file that it has seen.
    """

    def __init__(self) -> None:
        self.folder = os.getcwd()
        self._stamps: dict[str, bytes] = {}
        self.newest = 0.0
        self._texts = 0
        self._names: set[str] | None = None
        self._settled = 0.0

    def names_file(self, text: str) -> bool:
        """Return whether a text is an existing path, or a pattern such as "data/*.csv"."""
        if not text.strip("/") or len(text) > _MAX_LENGTH:
            return False
        if "*" in text and LIKE_PATH.fullmatch(text):
            return True
        self._texts += 1
        if self._texts == _LIST_AFTER:
            with contextlib.suppress(OSError):  # in lower case, because macOS ignores the case
                self._names = {"", ".", "..", "~", *map(str.lower, os.listdir())}
        if self._names and text.isascii() and text.partition("/")[0].lower() not in self._names:
            return False
        try:
            return os.access(os.path.expanduser(text), os.F_OK)
        except ValueError:  # it has characters that no path has
            return False

    def stamp(self, path: str) -> bytes:
        """Return a hash that changes with a file, with each file in a folder, or with each match of a pattern."""
        if path not in self._stamps:
            self._stamps[path] = self._read(path)
        return self._stamps[path]

    def _read(self, path: str) -> bytes:
        waiting = [path] if os.path.exists(path) else []
        if not waiting and "*" in path:
            waiting = sorted(glob.glob(path.replace(self.folder, glob.escape(self.folder)), recursive=True))
        digest = sha256()
        for name in waiting:
            if len(waiting) > MAX_FILES:
                raise Uncacheable(f"the folder {path} has more than {MAX_FILES:,} files")
            digest.update(os.fsencode(name) + b"\0")
            with contextlib.suppress(OSError):  # a task cannot read it either, such as a broken link
                status = os.stat(name)
                if stat.S_ISDIR(status.st_mode):
                    waiting += [os.path.join(name, each) for each in sorted({*os.listdir(name)} - _SKIPPED)]
                elif stat.S_ISREG(status.st_mode):
                    # The last time also reveals a replacement with `cp -p`, `tar` or `mv`.
                    digest.update(b"%d %d %d\0" % (status.st_size, status.st_mtime_ns, status.st_ctime_ns))
                    self.newest = max(self.newest, status.st_ctime)
                    tick = FINE_TICK_S if status.st_ctime_ns % 10**9 else COARSE_TICK_S
                    self._settled = max(self._settled, min(status.st_ctime, time.time()) + tick)
                elif name == path != os.devnull:
                    raise Uncacheable(f"{path} is a device, a pipe or a socket")
        return digest.digest() if waiting else MISSING

    def settle(self) -> None:
        """Wait until the next change of a file would change its stamp. Two writes within one tick get the same time."""
        if (left := self._settled - time.time()) > 0:
            time.sleep(left)
