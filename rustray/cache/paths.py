"""Finds the texts that name files, and describes these files by their sizes and times."""

from __future__ import annotations

import contextlib
import glob
import os
import re
import stat
import time
from bisect import bisect_left
from collections.abc import Iterable, Iterator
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
_ENDING = re.compile(r"(?:[._-][\w.-]*)?(\.[A-Za-z]\w*)")
"""The end of a name that code builds, such as ".csv" or "_mask.png". The group is the extension."""
_FIELD = re.compile(r"[{%*?\[]")
"""The start of the part that varies in a template or a pattern."""
_INSIDE_WORD = re.compile(r"[^\W\d_]{2}|\d\d")


class Paths:
    """Looks at paths. It looks at each path only once, so use a new object for each batch.

    `changed` has the time of the last change of the files of each stamp. `endings` are the extensions that the code
    may add to a text.
    """

    def __init__(self, endings: tuple[str, ...] = ()) -> None:
        self.folder = os.getcwd()
        self.endings = endings
        self._listings: dict[str, list[str]] = {}
        self._stamps: dict[str, bytes] = {}
        self.changed: dict[str, float] = {}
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

    def add_endings(self, constants: Iterable[str]) -> None:
        self.endings = tuple({*self.endings, *(end[1] for end in map(_ENDING.fullmatch, constants) if end)})

    def completions(self, text: str) -> Iterator[str]:
        """Yield the existing paths that code may build from a text, because they begin with it.

        "data/run_" and "data/run_{}.csv" give "data/run_1.csv". With the ending ".hdr", "a" and "a.img" give "a.hdr".
        """
        start = _FIELD.split(text, 1)[0]
        is_open = "/" in start or start != text or text.endswith(("_", "-"))
        if not (is_open or self.endings) or not start.strip("./~") or len(text) > _MAX_LENGTH:
            return
        folder, slash, stem = start.rpartition("/")
        if start == text and (not stem or os.path.splitext(stem)[1]):  # a whole name
            stem, is_open = os.path.splitext(stem)[0], False
            if not stem or not self.endings:
                return
        names = self._list(folder + slash)
        for at in range(bisect_left(names, stem), len(names)):
            if not (name := names[at]).startswith(stem):
                break
            is_part = (
                stem and _INSIDE_WORD.match(name, len(stem) - 1) and start == text
            )  # "r" of "results.csv"
            if not is_part and (is_open or name.endswith(self.endings)):
                yield folder + slash + name

    def _list(self, folder: str) -> list[str]:
        """Return the sorted names in a folder, without notebooks, because they save themselves."""
        if folder not in self._listings:
            try:
                names = {*os.listdir(os.path.expanduser(folder) or ".")} - _SKIPPED
            except (OSError, ValueError):
                names = set()
            self._listings[folder] = sorted(name for name in names if not name.endswith(".ipynb"))
        return self._listings[folder]

    def stamp(self, path: str) -> bytes:
        """Return a hash that changes with a file, with each file in a folder, or with each match of a pattern."""
        if path not in self._stamps:
            self._stamps[path] = self._read(path)
        return self._stamps[path]

    def _read(self, path: str) -> bytes:
        waiting = [path] if os.path.exists(path) else []
        if waiting and os.path.exists(log := path + "-wal") and os.path.getsize(log):
            waiting.append(log)  # SQLite keeps the last transactions there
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
                    # The last time reveals a replacement with `cp -p` or `tar`. The inode reveals a link to another
                    # file, or a renamed folder: files that were written within one tick have the same times.
                    facts = status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino
                    digest.update(b"%d %d %d %d\0" % facts)
                    self.changed[path] = max(self.changed.get(path, 0.0), status.st_ctime)
                    tick = FINE_TICK_S if status.st_ctime_ns % 10**9 else COARSE_TICK_S
                    self._settled = max(self._settled, min(status.st_ctime, time.time()) + tick)
                elif name == path != os.devnull:
                    raise Uncacheable(f"{path} is a device, a pipe or a socket")
        return digest.digest() if waiting else MISSING

    def settle(self) -> None:
        """Wait until the next change of a file would change its stamp. Two writes within one tick get the same time."""
        if (left := self._settled - time.time()) > 0:
            time.sleep(left)
