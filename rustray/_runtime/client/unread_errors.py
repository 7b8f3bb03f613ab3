"""The failed tasks whose errors the program has not read. `error_reports` groups them, and one logger reports them.

Only failed tasks enter the table. A task leaves it when its error is read, when its last ref is dropped, after a later
cell of a notebook, or at the end of the session.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from rustray._base.errors.error_packing import read_summary
from rustray._base.metrics.errors import ErrorOrigin, UnreadError
from rustray._base.model.ids import is_internal_code
from rustray._base.text.code import line_of
from rustray._base.wire.messages.queries import ReportUnread
from rustray._runtime.client import clock
from rustray._runtime.client.error_reports import NO_CELL, ErrorReports
from rustray._runtime.client.losses import error_line
from rustray._runtime.client.records import Entry, Task

log = logging.getLogger("rustray.unread_errors")

MAX_TEXT = 500


@dataclass(slots=True, eq=False)
class _FailedCall:
    """It does not refer to its task, which would keep the arguments alive. `entries` are the results with the error."""

    name: str
    target: str
    cell: int
    error: bytes
    entries: Sequence[Entry]
    is_dismissed: bool
    was_raised: bool = False

    def described(self) -> UnreadError | None:
        """Return None if the call has failed only because the task of an argument was cancelled."""
        summary = read_summary(self.error)
        if summary.cancelled:
            return None
        # All methods of a dead actor have the same origin.
        origin = ErrorOrigin(
            summary.function_name or self.target,
            summary.type_name.rpartition(".")[2],
            line_of(summary.frames),
        )
        text = error_line(summary)
        if summary.traceback and not summary.function_name:  # the constructor of the actor has failed
            text += f" {summary.traceback.splitlines()[-1]}"
        text = text[:MAX_TEXT].encode(errors="backslashreplace").decode()  # a file name may have surrogates
        return UnreadError(origin, self.name, self.cell, text)


class UnreadErrors:
    """The table of one session. Only `tick` and `flush` log, so their callers must not have the session's `lock`.

    Attributes
    ----------
    cell_of
        Returns the number of the notebook cell that has submitted a task.
    show
        Prints a message if the program has no handlers for `logging`. By default, `logging` itself prints it.
    forward
        Sends the errors of a worker to its driver, which groups them. An idle worker has no output of its own.
    """

    def __init__(self, lock: threading.RLock) -> None:
        self._lock = lock
        self._held: dict[Entry, _FailedCall] = {}
        self._removed: list[_FailedCall] = []  # since the last report
        self._reports = ErrorReports()
        self._reports_lock = threading.Lock()
        self.cell_of: Callable[[Task], int] = lambda _task: NO_CELL
        self.show: Callable[[str], None] | None = None
        self.forward: Callable[[ReportUnread], None] | None = None

    def add(self, task: Task, error: bytes, entries: Sequence[Entry]) -> None:
        """Record a failure before `entries` get the error. The caller has the lock."""
        name = task.target.name_of(task)
        has_own_report = task.output is not None or is_internal_code(name)  # as maps, cells and pools do
        if has_own_report or task.cancelled or task.is_repeat:
            return
        call = _FailedCall(name, task.target.name, self.cell_of(task), error, entries, task.is_dismissed)
        self._held |= dict.fromkeys(entries, call)
        if not entries:
            self._remove(call)

    def dismiss(self, entries: Iterable[Entry]) -> None:
        """Report no error of these objects, even if their tasks fail later."""
        with self._lock:
            for entry in entries:
                if entry.task is not None:
                    entry.task.is_dismissed = True
                elif call := self._held.get(entry):
                    call.is_dismissed = True

    def on_raised(self, entry: Entry) -> None:
        with self._lock:
            if call := self._held.get(entry):
                call.was_raised = True
                self._remove(call)

    def on_dropped(self, entry: Entry) -> None:
        """The last ref of a failed object is gone. The caller has the lock."""
        call = self._held.get(entry)
        if call is not None and not any(result.count for result in call.entries):
            self._remove(call)

    def _remove(self, call: _FailedCall) -> None:
        for entry in call.entries:
            del self._held[entry]
        was_passed_on = any(entry.passed or entry.known for entry in call.entries)
        if call.was_raised or not (call.is_dismissed or was_passed_on):
            self._removed.append(call)

    def tick(self, now: float) -> None:
        self._report(now, until=now)

    def flush(self, before_cell: float = math.inf) -> None:
        """Report all dropped errors now, and also the errors of earlier cells that still have refs."""
        with self._lock:
            for call in dict.fromkeys(self._held.values()):
                if call.cell < before_cell:
                    self._remove(call)
        self._report(clock.now(), until=math.inf)

    def on_forwarded(self, errors: ReportUnread) -> None:
        with self._reports_lock:
            for error in errors.raised:
                self._reports.on_raised(error)
            for error, count in errors.unread:
                self._reports.on_unread(error, clock.now(), count)

    def _take_removed(self) -> ReportUnread:
        """Describe the calls that have left the table, without the repeats of raised errors."""
        with self._lock:
            removed, self._removed = self._removed, []
        raised = []
        groups: dict[tuple[ErrorOrigin, int], list[UnreadError]] = {}
        for call in removed:
            error = call.described()
            if error is None or self._reports.was_raised(error):
                continue
            if call.was_raised:
                self._reports.on_raised(error)
                raised.append(error)
            else:
                groups.setdefault((error.origin, error.cell), []).append(error)
        return ReportUnread([(group[0], len(group)) for group in groups.values()], raised)

    def _report(self, now: float, until: float) -> None:
        with self._reports_lock:
            errors = self._take_removed()
            if self.forward is None:
                for error, count in errors.unread:
                    self._reports.on_unread(error, now, count)
            elif errors.unread or errors.raised:
                self.forward(errors)
            messages = self._reports.take_due(until)
        for message in messages:
            if self.show is None or log.hasHandlers():
                log.error("%s", message)
            elif log.isEnabledFor(logging.ERROR):
                self.show(message)
