"""Stamps: short values that change when a file changes. They are taken and checked on a machine that runs tasks."""

from __future__ import annotations

import contextlib
import functools
import glob
import hashlib
import os
import posix
import re
import stat
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from rustray._base.system.files import is_virtual

READ = "read"
"""A file that an element has read, or a folder that it has listed."""
WRITTEN = "written"
"""It only has to exist."""
NAMED = "named"
"""A whole path in a value or in the code. Of a folder, only its existence counts."""
TREE = "tree"
"""A folder with all files in it, or all matches of a pattern."""
EXPANDED = "expanded"
"""A folder whose files have their own entries, in place of a `TREE`. See `loading`."""
LINK = "link"
"""A symbolic link whose target an element has read, as `realpath` does."""

Entry = tuple[str, str]
"""One of these uses, and a path. A path inside the working directory is relative."""
Stamps = dict[Entry, bytes | str]
"""A text in place of a stamp is the reason why the path cannot be watched."""

MISSING = b""
EXISTS = b"exists"
MAX_FILES = 100_000
FINE_TICK_S = 0.02
COARSE_TICK_S = 2.0
"""The longest step of a file system's clock, if its times have fractions of a second and if they have none."""
_MAX_HASHED = 25 << 20
_FEW_TEXTS = 100
_LIKE_PATH = re.compile(r"(?!/\*)\S*(/|\.[A-Za-z])\S*")
_FIELD = re.compile(r"[{%*?\[]")
"""The start of the part that varies in a template or a pattern."""
_SKIPPED = frozenset({".git", ".ipynb_checkpoints", "__pycache__"})


class Stamp(NamedTuple):
    """`changed` is the time of the last change of a file, by the clock of the file system."""

    value: bytes | str
    changed: float = 0.0


class Search(NamedTuple):
    """Texts that may be paths. With `has_trees`, folders count with their files.

    A plain word that names no file is watched only in an input. In code, it is almost never a path.
    """

    texts: Collection[str]
    has_trees: bool
    is_input: bool


class Paths:
    """Looks at paths from the working directory `folder`, by default the present one.

    With `is_copy`, tasks work in copies of the program's folder. Each copy has its own times, so the content counts.
    """

    def __init__(self, folder: str, is_copy: bool) -> None:
        self._folder = os.path.join(folder or os.getcwd(), "")
        self._is_copy = is_copy

    def short(self, path: str) -> str:
        """Return the path for an `Entry`."""
        path = os.path.join(self._folder, path)
        # After a link, ".." does not undo the last step.
        path = path if ".." in path else os.path.normpath(path)
        return f"{path}/".removeprefix(self._folder)[:-1] or "."

    def stamp(self, entry: Entry) -> Stamp:
        use, path = entry
        whole = os.path.join(self._folder, path)
        if use == TREE:
            return self._stamp_tree(path, whole)
        try:
            if use == LINK:
                return Stamp(_digest(posix.readlink(whole)))  # `os.readlink` is observed
            status = os.stat(whole)
            if use == WRITTEN or (use == NAMED and stat.S_ISDIR(status.st_mode)):
                return Stamp(EXISTS)
            if stat.S_ISDIR(status.st_mode):
                return Stamp(_digest(_names(whole)))
            if not stat.S_ISREG(status.st_mode):
                return Stamp(f"{path} is a device, a pipe or a socket")
            return self._stamp_file(whole, status)
        except (OSError, ValueError):  # a task cannot read it either
            return Stamp(MISSING)

    def _stamp_file(self, path: str, status: os.stat_result) -> Stamp:
        # The last time reveals a replacement with `cp -p` or `tar`. The inode reveals a link to another file, or a
        # renamed folder: files that were written within one tick have the same times.
        facts: object = status.st_size, status.st_mtime_ns, status.st_ctime_ns, status.st_ino
        changed = status.st_ctime if status.st_ctime_ns % 10**9 else status.st_ctime + COARSE_TICK_S
        if self._is_copy and path.startswith(self._folder) and status.st_size <= _MAX_HASHED:
            is_settled = changed + FINE_TICK_S < time.time()
            facts = _content(path, facts if is_settled else object())
        # SQLite keeps the last transactions in this file.
        with contextlib.suppress(OSError):
            if (log := os.stat(f"{path}-wal")).st_size:
                facts = facts, log.st_size, log.st_ctime_ns
                changed = max(changed, log.st_ctime)
        return Stamp(_digest(facts), changed)

    def _stamp_tree(self, path: str, whole: str) -> Stamp:
        if os.path.exists(whole):
            waiting = [path]
        else:
            waiting = sorted(glob.glob(path, root_dir=self._folder, recursive=True))
        stamps = []
        for name in waiting:
            if len(waiting) > MAX_FILES:
                return Stamp(f"the folder {path} has more than {MAX_FILES:,} files")
            stamps.append(self.stamp((NAMED, name)))
            if stamps[-1].value == EXISTS:
                with contextlib.suppress(OSError):
                    # Notebooks save themselves.
                    names = _names(os.path.join(self._folder, name))
                    waiting += [os.path.join(name, one) for one in names if not one.endswith(".ipynb")]
        changed = max((one.changed for one in stamps), default=0.0)
        return Stamp(_digest((waiting, [one.value for one in stamps])), changed)

    def check(self, entries: Sequence[Entry]) -> list[bytes | str]:
        return [self.stamp(entry).value for entry in entries]

    def find(self, searches: Sequence[Search]) -> list[dict[Entry, Stamp]]:
        """Return the stamps of the paths that each search names."""
        stamp = functools.cache(self.stamp)
        return [{entry: stamp(entry) for entry in self._entries(search)} for search in searches]

    def _entries(self, search: Search) -> Iterator[Entry]:
        is_few = len(search.texts) <= _FEW_TEXTS
        names = None
        # With many texts, one listing replaces most calls. It is in lower case, because macOS ignores the case.
        with contextlib.suppress(OSError):
            names = None if is_few else {"", ".", "..", "~", *map(str.lower, os.listdir(self._folder))}
        for text in search.texts:
            is_pattern = "*" in text and bool(_LIKE_PATH.fullmatch(text))
            is_absent = names and text.isascii() and text.partition("/")[0].lower() not in names
            if (is_absent and not is_pattern) or "\0" in text or not text.strip("/") or is_virtual(text):
                continue
            path = self.short(os.path.expanduser(text))
            whole = os.path.join(self._folder, path)
            exists = os.path.exists(whole)
            if exists or (is_few and (search.is_input or _LIKE_PATH.fullmatch(text))):
                yield NAMED, path
            if not search.has_trees:
                continue
            if is_pattern or os.path.isdir(whole):
                yield TREE, path
            elif not exists and (folder := os.path.dirname(_FIELD.split(text)[0])).strip("./~"):
                yield TREE, self.short(os.path.expanduser(folder))


def unchanged(named: dict[Entry, Stamp], left_out: Iterable[Entry], since: float) -> Stamps:
    """These stamps were taken after the element. They are valid if the files have not changed since its start."""
    return {
        entry: stamp.value if stamp.changed <= since else f"{entry[1]} has changed during the run"
        for entry, stamp in named.items()
        if entry not in left_out
    }


def _names(folder: str) -> list[str]:
    return sorted({*os.listdir(folder)} - _SKIPPED)


def _digest(facts: object) -> bytes:
    return hashlib.sha256(ascii(facts).encode()).digest()[:16]


@functools.lru_cache(4096)
def _content(path: str, _version: object) -> bytes:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()
