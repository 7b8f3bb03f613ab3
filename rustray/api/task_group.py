"""A group of tasks of one function, such as the elements of a map. It works on every backend."""

from __future__ import annotations

import time
from collections.abc import Callable

from rustray.api.progress import Count, RunTimes, work_left
from rustray.client.losses import error_line
from rustray.client.objects import ObjectRef
from rustray.client.records import ERROR, Entry, Sink, Target, Task
from rustray.client.session import Session
from rustray.errors.error_packing import read_summary
from rustray.model.options import TaskOptions


class TaskGroup:
    """Submits tasks, and counts how they end. One thread submits, and any thread may use the other methods.

    Parameters
    ----------
    total: the number of tasks that will be submitted, unless the group is closed before.
    on_end: called once, in any thread, when the group is closed and all its tasks have ended.
    output: receives the output of the tasks. By default, the session shows it.

    Attributes
    ----------
    submitted, done, failed, cancelled: numbers of tasks.
    failure: the error of the first failed task, in one line.
    ended_at: when `on_end` was called, in seconds since the epoch.
    """

    def __init__(
        self, session: Session, total: int, on_end: Callable[[], object], output: Sink | None = None
    ) -> None:
        self._session = session
        self._lock = session.objects.lock
        self._on_end = on_end
        self._output = output
        self._is_closed = False
        self._live: dict[Entry, Task] = {}
        self._key: bytes | None = None
        self.total = total
        self.submitted = self.done = self.failed = self.cancelled = 0
        self.failure = ""
        self.ended_at: float | None = None

    def submit(
        self,
        target: Target,
        args: tuple[object, ...],
        returns: int,
        options: TaskOptions,
        function: Callable[..., object],
    ) -> list[ObjectRef]:
        """Submit a task, and return its refs. The first one shows how the task has ended."""
        result = self._session.tasks.submit(
            target,
            "",
            args,
            {},
            returns,
            options.max_retries,
            options.retry_exceptions,
            function,
            self._output,
            options.timeout,
            self._session.tasks.limit_of(self, options.max_concurrency),
        )
        refs: list[ObjectRef] = [result] if returns == 1 else result
        entry = refs[0]._entry
        with self._lock:
            self._key = target.key
            self.submitted += 1
            if entry.task is not None:
                self._live[entry] = entry.task
        self._session.objects.when_ready(entry, lambda: self._on_ended(entry))
        return refs

    def close(self) -> None:
        """No further task will be submitted."""
        with self._lock:
            self._is_closed = True
            self._check_end()

    def _on_ended(self, entry: Entry) -> None:
        with self._lock:
            self._live.pop(entry, None)
            if entry.state != ERROR:
                self.done += 1
            elif (error := read_summary(entry.payload)).cancelled:
                self.cancelled += 1
            else:
                self.failed += 1
                self.failure = self.failure or error_line(error)
            self._check_end()

    def _check_end(self) -> None:
        if self._is_closed and self.done + self.failed + self.cancelled >= self.submitted:
            self.ended_at = time.time()
            self._on_end()

    @property
    def left_out(self) -> int:
        """The number of tasks that were not submitted before the group was closed."""
        return self.total - self.submitted if self._is_closed else 0

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The key of its scheduling class for `RunTimeQuery`, while it has unfinished tasks."""
        return () if self._key is None or self.ended_at is not None else (self._key,)

    def count(self, run_times: RunTimes) -> Count:
        """Return the numbers of tasks by state, and the work that is left."""
        with self._lock:
            sent = [(task.sent_to, task) for task in self._live.values() if task.sent_to is not None]
            ran = [seconds for runner, task in sent if (seconds := runner.run_s(task)) is not None]
            left = self.total - self.done - self.failed - self.cancelled
        workers = max(len(ran), len({id(runner) for runner, _task in sent}))
        run_s = None if self._key is None else run_times.get(self._key)
        work_s = None if run_s is None else work_left(run_s, left - len(ran), ran)
        return Count(self.total, self.done, self.failed, len(ran), self.cancelled, workers, work_s)

    def unfinished(self) -> list[Task]:
        """Return the tasks for `client.cancellation.Stop`."""
        with self._lock:
            return list(self._live.values())


def was_cancelled(ref: ObjectRef) -> bool:
    """Return whether the task of this finished ref was cancelled."""
    entry = ref._entry
    return entry.state == ERROR and read_summary(entry.payload).cancelled
