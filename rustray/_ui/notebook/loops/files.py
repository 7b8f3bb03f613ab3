"""Compares the files of a loop's ordered lines with the files of its workers.

An ordered line runs after all workers. So a later iteration has not seen what the line writes, and the line sees what
later iterations have written. The same holds for the passes of an inner loop. The source cannot show this, because
paths are computed and libraries open the files.
"""

from __future__ import annotations

import contextlib
import io
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from rustray._runtime.fingerprints.files.element_files import is_of_user
from rustray._runtime.fingerprints.files.observer import BatchFiles, Observer
from rustray._runtime.fingerprints.files.stamps import FOLDER, WRITES, Stamps, Use
from rustray._ui.notebook.loops.ordered import Step

WRITTEN_TOO_LATE = (
    "an ordered line has written the file {}, but a later iteration had already used it in its worker. So the results "
    "may be wrong. Give each iteration its own file. If each iteration needs the one before it, remove --map."
)
READ_TOO_LATE = (
    "an ordered line has read the file {}, but other iterations had already written it in their workers. So the "
    "results may be wrong. Give each iteration its own file, or keep the content in a variable."
)
SHARED_BY_PASSES = (
    "an ordered line has used the file {} in several passes of an inner loop, but the worker had already run all these "
    "passes. So the results may be wrong. Give each pass its own file, or keep the content in a variable."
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
        # The number of passes that have done so, by iteration and path.
        self._writing_passes: Counter[tuple[int, str]] = Counter()
        self._reading_passes: Counter[tuple[int, str]] = Counter()

    @contextlib.contextmanager
    def observing(self, space: Mapping[str, object], step: Callable[[], Step]) -> Iterator[None]:
        """Observe the ordered lines in this block. `step` returns for what they run at the moment."""
        batch = BatchFiles(Observer(is_copy=False, waits=False))
        # A write into a file that is open already has no event, so it counts for the first iteration.
        handles: list[Any] = [value for value in list(space.values()) if type(value) in _HANDLES]
        positions = {handle: _position(handle) for handle in handles}
        numbers: dict[Step, int] = {}
        try:
            with batch.element(lambda: numbers.setdefault(step(), len(numbers))):
                yield
        finally:
            for handle, before in positions.items():
                if _position(handle) != before:
                    self._written[batch.observer.paths.short(os.fsdecode(handle.name))] = 0
            steps = list(numbers)
            for number, files in sorted(batch.elements.items()):
                self._add_pass(steps[number].iteration, files.stamps(has_unseen_writes=True))

    def _add_pass(self, index: int, stamps: Stamps) -> None:
        uses = list(_files_in(stamps))
        for path in {path for use, path in uses if use in WRITES}:
            self._written.setdefault(path, index)
            self._writing_passes[index, path] += 1
        for path in {path for use, path in uses if use in _READS}:
            self._read.setdefault(path, index)
            self._reading_passes[index, path] += 1

    def conflict(self) -> str:
        """Return why the loop must be refused, or ""."""
        writers: dict[str, set[int]] = defaultdict(set)
        for index, stamps in self._of_workers.items():
            for use, path in _files_in(stamps):
                if path in self._written and index > self._written[path]:
                    return WRITTEN_TOO_LATE.format(path)
                is_written_too_late = use in _READS and self._writing_passes[index, path] > 1
                is_read_too_late = use in WRITES and self._reading_passes[index, path] > 1
                if is_written_too_late or is_read_too_late:
                    return SHARED_BY_PASSES.format(path)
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
