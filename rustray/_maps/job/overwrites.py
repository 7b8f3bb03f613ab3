"""Notices when elements in different workers replace the same file, because some of their writes may be lost.

For example, `out[i] = row` replaces the file of a whole chunk of a Zarr array, including the rows of other elements.
"""

from __future__ import annotations

from collections.abc import Iterable

MAX_FILES = 100_000
"""The most paths to remember. Beyond it, the record starts again, so that its memory stays bounded."""


class Overwrites:
    """The first worker that has replaced each file, for one map."""

    def __init__(self) -> None:
        self._writers: dict[str, str] = {}
        self._has_note = False

    def note_for(self, worker: str, paths: Iterable[str]) -> str | None:
        """Record the files that a worker has replaced. Return a note only for the first conflict of the map."""
        if self._has_note:
            return None
        if len(self._writers) > MAX_FILES:
            self._writers.clear()
        for path in sorted(paths):
            if self._writers.setdefault(path, worker) != worker:
                self._has_note = True
                return (
                    f"Different workers have replaced the file {path}, so some of their writes may be lost. Give each "
                    "input its own file, or its own chunks of a Zarr array. Or return the values, and write them in "
                    "your program."
                )
        return None
