"""The files on which a value of `rustray.per_worker` depends. They are found in the same way as those of an element.

The first loading often fills a cache of downloads. So a path that the loading has written gets its stamp afterwards.
A file that each loading writes again, such as a lock, does not count. Two workers would make each other load for ever.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection
from typing import Any, TypeVar

from rustray._runtime.cache.observer import Observer, judge, observer_of_thread
from rustray._runtime.cache.paths import (
    EXPANDED,
    NAMED,
    READ,
    TREE,
    WRITTEN,
    Paths,
    Search,
    Stamps,
    unchanged,
)

T = TypeVar("T")


class _LoadObserver(Observer):
    """`written` has the paths that the loading has written, and whether each was a file before."""

    def __init__(self) -> None:
        super().__init__(is_copy=False, waits=True)
        self.written: dict[str, bool] = {}

    def _add(self, use: str, name: Any, is_new: bool = False) -> None:
        if use == WRITTEN and not isinstance(name, int):
            path = self._paths.short(os.fsdecode(name))
            # Unlike an element, a loading depends on the files that it has created.
            is_new &= self.written.setdefault(path, os.path.isfile(name))
            if is_new:
                self._own.get(0, {}).pop((READ, path), None)
        super()._add(use, name, is_new)


def observed_load(load: Callable[[], T], texts: Collection[str], libraries: set[str]) -> tuple[T, Stamps]:
    """Return a value and its files. `texts` and `libraries` are described at `PartHasher`."""
    paths = Paths("", is_copy=False)
    observer = _LoadObserver()
    with observer.observing(int, instead_of=observer_of_thread()):
        value = load()
        reads = observer.reads()
    stamps = reads.own.get(0, {}) | reads.common
    _is_seen, has_trees = judge(stamps.copy(), libraries)
    (named,) = paths.find([Search(texts, has_trees, is_input=False)])
    stamps = unchanged(named, {(NAMED, path) for _use, path in stamps}, reads.since) | stamps
    written = [_as_folder(path) for path in observer.written]
    outdated = [one for one in stamps if any(path.startswith(_as_folder(one[1])) for path in written)]
    for use, path in outdated:
        entries = [(use, path)]
        # A folder with too many files has a text in place of its stamp.
        if use == TREE and isinstance(paths.stamp((use, path)).value, bytes):
            del stamps[use, path]
            files = (
                os.path.join(folder, name) for folder, _folders, names in os.walk(path) for name in names
            )
            entries = [(NAMED, one) for one in map(paths.short, files) if not observer.written.get(one)]
            entries.append((EXPANDED, path))
        stamps.update(zip(entries, paths.check(entries), strict=True))
    return value, stamps


def _as_folder(path: str) -> str:
    return os.path.join(os.path.abspath(path), "")
