"""Keeps the frames of a worker's latest failures for a while, and runs the commands of a debugger in them.

The commands run in their own threads, so the worker may run other tasks meanwhile. `_api.debug` is the user's side.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from rustray._base.errors import ObjectLostError
from rustray._base.errors.frames import FailedFrame
from rustray._base.errors.task_error import Kept, is_own_file
from rustray._base.model.ids import NO_CLIENT, is_internal_code
from rustray._base.system.limits import memory
from rustray._base.system.processes import private_memory
from rustray._base.wire.messages.queries import Debug, Debugged
from rustray._client.records import DEBUGGER, Running
from rustray._worker.kept_values import KeptVariables, Variables, is_of_module

if TYPE_CHECKING:
    from rustray._worker.debugger import Debugger
    from rustray._worker.output import TaskOutput

KEEP_S = 600.0
"""Seconds for which frames stay after their failure, and after each command of a debugger."""
KEEP_ALL_S = 30.0
"""Seconds for which the frames of a repeated call wait for the debugger. They keep all their resources."""
MAX_FAILURES = 8
LARGE_BYTES = 256 << 20
"""If the process was larger than this at a failure, and then grows by as much, the frames are dropped."""
TIME_SHARE = 0.02
BURST_S = 5.0
"""Failures that repeat an earlier one are only kept while this takes at most this share of the last seconds."""


@dataclass(eq=False)
class _Failure:
    kind: tuple[int, str, int]  # the lease, and the line that has failed
    frames: list[FailedFrame]
    lost: list[str]
    has_all: bool
    ends: float
    size: int = field(default_factory=lambda: private_memory(os.getpid()))
    debugger: Debugger | None = None


class KeptFailures:
    """`worker` is the number of this process. On Ray and Dask it has none, and keeps nothing."""

    def __init__(self) -> None:
        self.worker = NO_CLIENT
        self.actor: object = None
        self._lock = threading.RLock()
        self._failures: dict[bytes, _Failure] = {}
        self._busy_until = self._check_at = 0.0

    def __len__(self) -> int:
        return len(self._failures)

    @property
    def is_in_use(self) -> bool:
        """Whether a debugger is open, or is about to be opened."""
        return any(failure.debugger or failure.has_all for failure in list(self._failures.values()))

    @property
    def is_large(self) -> bool:
        """Whether the frames may use much memory. Then `tick` must not be late."""
        return any(failure.size > LARGE_BYTES for failure in list(self._failures.values()))

    def add(self, task: Running, frames: list[FailedFrame]) -> Kept | None:
        if not (self.worker and frames) or is_internal_code(task.name):
            return None
        kind = task.channel.lease, frames[-1].f_code.co_filename, frames[-1].f_lineno
        now = time.monotonic()
        has_all = task.observer == DEBUGGER
        key = os.urandom(12)
        with self._lock:
            if (
                now < self._busy_until
                and not has_all
                and any(kind == kept.kind for kept in self._failures.values())
            ):
                return None
        started = time.thread_time()
        kept_variables = KeptVariables(self.actor)
        try:
            frames = _with_variables(frames, dict if has_all else kept_variables.variables)
        except BaseException:  # the user's values can raise anything, and the error of the task must arrive
            return None
        failure = _Failure(
            kind, frames, list(kept_variables.lost), has_all, now + (KEEP_ALL_S if has_all else KEEP_S)
        )
        with self._lock:
            self._failures[key] = failure
            self._drop_some(now, failure.size)
            self._busy_until = (
                max(self._busy_until, now - BURST_S) + (time.thread_time() - started) / TIME_SHARE
            )
        return Kept(self.worker, key)

    def _drop_some(self, now: float, size: int) -> None:
        for key, failure in list(self._failures.items()):
            if now > failure.ends or (
                failure.debugger is None and LARGE_BYTES < failure.size < size - LARGE_BYTES
            ):
                self._drop(key)
        if len(self._failures) > MAX_FAILURES:
            # `get` and a map raise the first of many failures. So the first failure of each kind stays longest.
            unused = [
                (key, failure.kind) for key, failure in self._failures.items() if failure.debugger is None
            ]
            firsts = {kind: key for key, kind in reversed(unused)}.values()
            self._drop(min(unused[:-1] or unused, key=lambda pair: pair[0] in firsts)[0])

    def _drop(self, key: bytes) -> None:
        for frame in self._failures.pop(key).frames if key in self._failures else ():
            for space in (frame.f_locals, frame.f_globals):
                if not is_of_module(space):
                    space.clear()  # its functions refer to it, and the garbage collector may come late

    def tick(self, now: float) -> None:
        """Drop old frames, and drop all frames if memory is short."""
        if self._failures and now >= self._check_at:
            self._check_at = now + 0.5
            used, limit = memory()
            size = private_memory(os.getpid())
            with self._lock:
                self._drop_some(now, size)
            if limit - used < 2 * size:
                self.clear()

    def clear(self) -> None:
        with self._lock:
            for key in list(self._failures):
                self._drop(key)

    def debug(self, query: Debug, output: TaskOutput) -> Debugged:
        """Open the debugger, or run a command. Raises ObjectLostError if the frames are gone."""
        from rustray._worker.debugger import Debugger  # here, because it imports pdb

        with self._lock:
            if (failure := self._failures.get(query.key)) is None:
                raise ObjectLostError("The worker has dropped the frames of this failure.")
            failure.ends = time.monotonic() + KEEP_S
            debugger = failure.debugger = failure.debugger or Debugger(failure.frames, output)
        shown, has_ended = debugger.run_command(query.command)
        if has_ended:
            with self._lock:
                failure.debugger = None
                if failure.has_all:
                    self._drop(query.key)
        return Debugged(shown, has_ended, failure.lost)


def _with_variables(frames: list[FailedFrame], keep: Callable[[Variables], Variables]) -> list[FailedFrame]:
    kept: dict[int, Variables] = {}
    # The innermost frames of the user come first, because the time is limited.
    for frame in sorted(frames, key=lambda frame: is_own_file(frame.f_code.co_filename))[::-1]:
        for space in (frame.f_locals, frame.f_globals):
            if id(space) not in kept:
                kept[id(space)] = space if is_of_module(space) else keep(space)
    return [
        FailedFrame(
            original.f_code,
            original.f_lineno,
            original.f_lasti,
            kept[id(original.f_globals)],
            kept[id(original.f_locals)],
        )
        for original in frames
    ]


kept_failures = KeptFailures()
