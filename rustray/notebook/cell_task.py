"""The request to run a `%%remote` cell, and the tasks of the cell in the cell server."""

from __future__ import annotations

import functools
import hashlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto

from rustray.api.functions import KEY_BYTES, scheduling_class
from rustray.api.progress import Count, RunTimes, work_left
from rustray.client.functions import ModuleEdits
from rustray.client.losses import error_line
from rustray.client.objects import ObjectRef
from rustray.client.records import ERROR, Entry, Task
from rustray.client.session import Session
from rustray.client.surroundings import UNCHANGED, Changes
from rustray.client.task_queue import SchedulingClass
from rustray.errors.error_packing import read_summary
from rustray.model.options import TaskOptions
from rustray.notebook import worker_cell
from rustray.notebook.worker_cell import PickledValue
from rustray.serialization import serialize_code

Sent = PickledValue | ObjectRef
NOTHING = PickledValue(b"")


@dataclass(frozen=True)
class CellRequest:
    """A request to run a cell.

    Parameters
    ----------
    cell: the id of this run.
    name: the name that the user sees.
    source, file: its code, and its file name in tracebacks.
    wanted: the variables of `-o`.
    names: the notebook variables that it reads.
    options: options of its tasks.
    target, elements: the loop variable and the elements of `--map`. `elements` is None without `--map`.
    timeout: seconds after which it is stopped.
    background: whether `-b` was given.
    settings: the notebook's settings of libraries, or None for the defaults.
    changes: the edited modules of the notebook: see `client.functions.ModuleEdits`.
    surroundings: the working directory and the environment variables of the notebook.
    """

    cell: str
    name: str
    source: str
    file: str
    wanted: tuple[str, ...]
    names: Sent
    options: dict[str, object] = field(default_factory=dict)
    target: str = ""
    elements: tuple[Sent, ...] | None = None
    timeout: float | None = None
    background: bool = False
    settings: PickledValue | None = None
    changes: ModuleEdits = ([], [])
    surroundings: Changes = UNCHANGED

    @property
    def total(self) -> int:
        return 1 if self.elements is None else len(self.elements)

    def without_values(self) -> CellRequest:
        """Return a copy that does not keep the variables and elements in memory."""
        return replace(self, names=NOTHING, elements=None if self.elements is None else ())


class SubmissionPhase(Enum):
    """How far the submission of a cell is. If a cell is stopped, it may go directly from NEW to SUBMITTED."""

    NEW = auto()
    SUBMITTING = auto()
    STOPPING = auto()
    """The submission ends after the current task."""
    SUBMITTED = auto()


class CellTasks:
    """The tasks of one cell.

    Parameters
    ----------
    on_end: called once, in any thread, when the submission and all submitted tasks have ended.

    Attributes
    ----------
    request: after all tasks were submitted, it no longer contains the variables and elements.
    rows: the refs of each task: its value, then the variables of `-o`.
    total: the number of tasks. left_out: how many of them were never submitted.
    done, failed, stopped: how many tasks have returned, raised an error, and were cancelled.
    failure: the error of the first failed task, in one line.
    ended_at: when the last task has ended, in seconds since the epoch.
    """

    def __init__(self, session: Session, request: CellRequest, on_end: Callable[[], object]) -> None:
        self._session = session
        self.request = request
        self._on_end = on_end
        self._phase = SubmissionPhase.NEW
        self.total = request.total
        self.left_out = 0
        self.done = self.failed = self.stopped = 0
        self.failure = ""
        self.ended_at: float | None = None
        self.rows: list[list[ObjectRef]] = []
        self._live: dict[Entry, Task] = {}
        self._target: SchedulingClass | None = None

    def submit(self) -> None:
        with self._session.objects.lock:
            if self._phase is not SubmissionPhase.NEW:
                return
            self._phase = SubmissionPhase.SUBMITTING
        try:
            self._submit_each(self.request)
        finally:
            self._finish_submission()

    def end_submission(self) -> bool:
        """Stop submitting tasks. Return whether one more task may still follow."""
        with self._session.objects.lock:
            if self._phase is SubmissionPhase.NEW:  # another cell with a large loop is being submitted
                self._finish_submission()
            elif self._phase is SubmissionPhase.SUBMITTING:
                self._phase = SubmissionPhase.STOPPING
            return self._phase is SubmissionPhase.STOPPING

    def _submit_each(self, request: CellRequest) -> None:
        body = functools.partial(
            worker_cell.task,
            request.source,
            request.file,
            request.wanted,
            request.target,
            settings=request.settings,
            waited_for=request.elements is None and not request.background,
        )
        options = TaskOptions.build({**request.options, "name": request.name})
        # Each cell is a function of its own, but all cells with the same source share their expected run times.
        code = serialize_code(body, f"cell {request.name}")
        key, self._target = scheduling_class(
            self._session,
            code,
            request.name,
            options,
            content_hash(request),
            request.changes,
            request.surroundings,
        )
        returns = 1 + len(request.wanted)
        for element in ((),) if request.elements is None else zip(request.elements, strict=True):
            if self._phase is SubmissionPhase.STOPPING:
                break
            args = (request.names, *element)
            submitted = self._session.tasks.submit(
                self._target, key, args, {}, returns, options.max_retries, options.retry_exceptions, body
            )
            self._watch([submitted] if returns == 1 else submitted)

    def _finish_submission(self) -> None:
        with self._session.objects.lock:
            self._phase = SubmissionPhase.SUBMITTED
            self.request = self.request.without_values()
            self.left_out = self.total - len(self.rows)
            self._check_end()

    def _watch(self, refs: list[ObjectRef]) -> None:
        entry = refs[0]._entry
        with self._session.objects.lock:
            task = entry.task
            if task is not None:
                self._live[entry] = task
        self.rows.append(refs)
        self._session.objects.when_ready(entry, lambda: self._on_ended(entry))
        if self._phase is SubmissionPhase.STOPPING and task is not None:
            self._session.tasks.cancel(task, False, True)  # `unfinished` did not include it yet

    def _on_ended(self, entry: Entry) -> None:
        with self._session.objects.lock:
            self._live.pop(entry, None)
            if entry.state != ERROR:
                self.done += 1
            elif (error := read_summary(entry.payload)).cancelled:
                self.stopped += 1
            else:
                self.failed += 1
                self.failure = self.failure or error_line(error)
            self._check_end()

    def _check_end(self) -> None:
        if self._phase is SubmissionPhase.SUBMITTED and self._ended >= len(self.rows):
            self.ended_at = time.time()
            self._on_end()

    @property
    def _ended(self) -> int:
        return self.done + self.failed + self.stopped

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The key of its scheduling class, while it has unfinished tasks."""
        return () if self._target is None or self.ended_at is not None else (self._target.key,)

    def count(self, now: float, run_times: RunTimes) -> Count:
        """Return the numbers of tasks by state. `now` is in monotonic seconds."""
        ran, places = [], 0
        with self._session.objects.lock:
            for lease in () if self._target is None or self.ended_at is not None else self._target.leases:
                places += any(task.entries[0] in self._live for task in lease.in_flight.values())
                task = lease.in_flight.get(lease.page.started)
                if task is not None and task.entries[0] in self._live:
                    ran.append(now - lease.oldest_since if lease.oldest == task.number else 0.0)
            left = self.total - self._ended
            run_s = run_times.get(self._target.key) if self._target is not None else None
        work_s = None if run_s is None else work_left(run_s, left - len(ran), ran)
        return Count(self.total, self.done, self.failed, len(ran), self.stopped, places, work_s)

    def unfinished(self) -> list[Task]:
        with self._session.objects.lock:
            return list(self._live.values())

    def drop_results(self) -> None:
        """Drop the refs of the results. The kernel has its own refs if it needs them."""
        self.rows = []


def was_cancelled(ref: ObjectRef) -> bool:
    """Return whether the task of this finished ref was cancelled."""
    entry = ref._entry
    return entry.state == ERROR and read_summary(entry.payload).cancelled


def content_hash(request: CellRequest) -> bytes:
    """Return a hash of the code, independent of the cell's number. It identifies the expected run times."""
    content = repr((request.source.strip(), request.wanted, request.target))
    return hashlib.sha1(content.encode(errors="surrogateescape"), usedforsecurity=False).digest()[:KEY_BYTES]
