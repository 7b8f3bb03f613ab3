"""Records the files that an iteration uses after its ordered lines, which the kernel has not run yet.

Stamps show only that an iteration has used a file. But an inner loop may write a scratch file in each pass, while an
ordered line copies it for the best pass. Only the order distinguishes this from a file that is written once.
"""

from __future__ import annotations

import contextlib
import io
import os
from collections.abc import Mapping
from typing import Any

from rustray._runtime.fingerprints.files.events import current_observation
from rustray._runtime.fingerprints.files.stamps import Use

LaterUses = dict[tuple[str, str], int]
"""For the value of a `Use` and a path, the number of ordered lines before the last such use."""
_HANDLES = io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO


def open_outputs(space: Mapping[str, object]) -> list[Any]:
    """Return the variables that are open files with a path, into which code can write."""
    handles = [value for value in list(space.values()) if type(value) in _HANDLES]
    return [handle for handle in handles if position_in(handle) is not None]


def position_in(handle: Any) -> int | None:
    """Return None unless this is one of the `open_outputs`."""
    with contextlib.suppress(AttributeError, OSError, ValueError):  # it is in memory, a pipe, or closed
        if handle.writable() and not isinstance(handle.name, int):
            return int(handle.tell())
    return None


class LaterFiles:
    """Observes the running iteration, from its first ordered line until `finish`."""

    def __init__(self) -> None:
        self._lines = 0
        self._uses: LaterUses = {}
        self._observation = current_observation()
        if self._observation is not None:
            self._observation.listener = self._add

    def _add(self, use: Use, path: str) -> None:
        if self._observation is not None:
            self._uses[use.value, self._observation.observer.paths.short(path)] = self._lines

    def add_line(self, space: Mapping[str, object]) -> None:
        """Count an ordered line. A file that is still open can be written afterwards, without an event."""
        self._lines += 1
        for handle in open_outputs(space):
            self._add(Use.WRITTEN, os.fsdecode(handle.name))

    def finish(self) -> LaterUses:
        if self._observation is not None:
            self._observation.listener = None
        return self._uses
