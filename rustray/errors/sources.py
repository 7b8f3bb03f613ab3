"""Remembers the text of the user's modules, so that a traceback shows the lines that ran."""

from __future__ import annotations

import contextlib
import linecache
import os
import sys
import tokenize
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec
from importlib.util import decode_source
from itertools import islice
from types import ModuleType
from typing import NamedTuple

from rustray.errors.task_error import is_own_file


class _Imported(NamedTuple):
    module: str
    spec: object  # `importlib.reload` replaces it
    modified: int
    lines: list[str]


_imported: dict[str, _Imported] = {}
_seen: set[str] = set()


def modules_after(count: int) -> set[str]:
    """Return the names in `sys.modules` after the first `count`. Return none if another thread changes it meanwhile.

    This is the only loop over `sys.modules` without a copy. A copy would unshare 2 MiB of a warm worker's memory.
    """
    try:
        return set(islice(reversed(sys.modules), max(0, len(sys.modules) - count)))
    except RuntimeError:
        return set()


def remember_new() -> None:
    """Read the files of the modules that were imported since the last call. Without such modules, this is very fast."""
    if len(sys.modules) != len(_seen):
        names = modules_after(len(_seen))
        if not names or not names.isdisjoint(_seen):
            names = set(sys.modules.copy())
            _seen.intersection_update(names)
        for name in names - _seen:
            _remember(name)
        _seen.update(names)


def remember(spec: ModuleSpec, text: bytes) -> None:
    """Record the source that an import has just run. The file may have another text."""
    _seen.add(spec.name)
    _imported[spec.origin or ""] = _Imported(spec.name, spec, -1, decode_source(text).splitlines(True))


def _remember(name: str) -> None:
    module = sys.modules.get(name)
    spec = vars(module).get("__spec__") if type(module) is ModuleType else None  # a lazy module would load
    if is_own_file(file := getattr(spec, "origin", None) or ""):
        with contextlib.suppress(OSError, SyntaxError, ValueError), tokenize.open(file) as text:
            _imported[file] = _Imported(name, spec, os.stat(file).st_mtime_ns, text.readlines())


def _has_changed(file: str) -> bool:
    if (old := _imported.get(file)) is None:
        return False
    if getattr(sys.modules.get(old.module), "__spec__", None) is not old.spec:
        _remember(old.module)
        return False
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        if os.stat(file).st_mtime_ns == old.modified:
            return False
        with tokenize.open(file) as text:
            return text.readlines() != old.lines
    return True


@contextlib.contextmanager
def as_imported(files: Iterable[str]) -> Iterator[list[str]]:
    """Let `linecache` return these files as they were imported. Yield the files that have changed since then."""
    remember_new()
    changed = sorted(filter(_has_changed, set(files)))
    for file in changed:
        linecache.cache[file] = 0, None, _imported[file].lines, file  # without a time, it is not checked
    try:
        yield changed
    finally:
        for file in changed:
            linecache.cache.pop(file, None)
