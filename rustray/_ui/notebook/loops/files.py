"""Compares the files of a loop's ordered lines with the files of its workers.

An ordered line runs after all workers. So a later iteration has not seen what the line writes, and the line sees what
later iterations have written. The source cannot show this, because paths are computed and libraries open the files.
"""

from __future__ import annotations

import contextlib
import io
import os
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from rustray._runtime.fingerprints.files.element_files import is_of_user
from rustray._runtime.fingerprints.files.observer import BatchFiles, Observer
from rustray._runtime.fingerprints.files.stamps import FOLDER, WRITES, Stamps, Use

WRITTEN_TOO_LATE = (
    "an ordered line has written the file {}, but a later iteration had already used it in its worker. So the results "
    "may be wrong. Give each iteration its own file. If each iteration needs the one before it, remove --map."
)
READ_TOO_LATE = (
    "an ordered line has read the file {}, but other iterations had already written it in their workers. So the "
    "results may be wrong. Give each iteration its own file, or keep the content in a variable."
)
ON_THIS_COMPUTER = "An ordered line has written the file {} on this computer, and not on the server."
_READS = frozenset({Use.READ, Use.PASSED, Use.UPDATED})
_HANDLES = io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO


class OrderedFiles:
    """The files of one replay. `of_workers` has the files of each iteration in its worker, by index."""

    def __init__(self, of_workers: Mapping[int, Stamps]) -> None:
        self._of_workers = of_workers
        # The first iteration whose ordered lines have done so, by path.
        self._written: dict[str, int] = {}
        self._read: dict[str, int] = {}

    @contextlib.contextmanager
    def observing(self, space: Mapping[str, object], iteration: Callable[[], int]) -> Iterator[None]:
        """Observe the ordered lines in this block. `iteration` returns the index for which they run at the moment."""
        batch = BatchFiles(Observer(is_copy=False, waits=False))
        # A write into a file that is open already has no event, so it counts for the first iteration.
        handles: list[Any] = [value for value in list(space.values()) if type(value) in _HANDLES]
        positions = {handle: _position(handle) for handle in handles}
        try:
            with batch.element(iteration):
                yield
        finally:
            for handle, before in positions.items():
                if _position(handle) != before:
                    self._written[batch.observer.paths.short(os.fsdecode(handle.name))] = 0
            for index, files in sorted(batch.elements.items()):
                for use, path in _files_in(files.stamps(has_unseen_writes=True)):
                    if use in WRITES:
                        self._written.setdefault(path, index)
                    if use in _READS:
                        self._read.setdefault(path, index)

    def conflict(self) -> str:
        """Return why the loop must be refused, or ""."""
        writers: dict[str, set[int]] = defaultdict(set)
        for index, stamps in self._of_workers.items():
            for use, path in _files_in(stamps):
                if path in self._written and index > self._written[path]:
                    return WRITTEN_TOO_LATE.format(path)
                if path in self._read and use in WRITES:
                    writers[path].add(index)
        for path, indices in writers.items():
            if len(indices) > 1 or max(indices) > self._read[path]:
                return READ_TOO_LATE.format(path)
        return ""

    def note_for_ssh(self) -> str:
        return ON_THIS_COMPUTER.format(min(self._written)) if self._written else ""


def _files_in(stamps: Stamps) -> Iterator[tuple[Use, str]]:
    """Leave out folders, the files of tools, and logs."""
    for (use, path), stamp in stamps.items():
        is_log = use is Use.APPENDED and path.endswith(".log")
        if stamp != FOLDER and not is_log and is_of_user(path):
            yield use, path


def _position(handle: Any) -> int | None:
    """Return None unless this is an open file with a path, into which code can write."""
    with contextlib.suppress(AttributeError, OSError, ValueError):  # it is in memory, a pipe, or closed
        if handle.writable() and not isinstance(handle.name, int):
            return int(handle.tell())
    return None
