"""What the cell server knows about each cell and each map."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Iterator

from rustray.api.progress import RunTimes
from rustray.client.cancellation import Stop, Stopped, finish_stop
from rustray.client.losses import error_line
from rustray.client.records import ERROR, OutputChannel, Task
from rustray.client.session import Session
from rustray.console.output import LogEntry, RecentOutput, TaskLog
from rustray.errors.error_packing import read_summary
from rustray.maps.job import MapJob
from rustray.maps.records import MapRequest, Status
from rustray.model import ids
from rustray.notebook.cell_card import DONE, FAILED, RUNNING, STOPPED, CellState
from rustray.notebook.cell_task import CellRequest, submit_cell
from rustray.notebook.worker_cell import SAME
from rustray.worker.channel import running

LONG_CELL_S = 10.0
"""The card of a cell shows its running line after this many seconds."""


class Record(ABC):
    """A cell or a map that is running or has ended, with its output.

    Attributes
    ----------
    end_reason: STOPPED or TIMED_OUT if the server has stopped it, else "".
    is_seen: whether a later kernel has asked for its results after its end. Then they are not saved.
    """

    def __init__(self, id: str, loop: asyncio.AbstractEventLoop) -> None:
        self.id = id
        self.end_reason = ""
        self.has_results = True
        self.is_seen = False
        self.timer: asyncio.TimerHandle | None = None
        self.ended = asyncio.Event()
        self._ended_at: float | None = None
        self._started = time.time()
        self._loop = loop
        self._lock = threading.Lock()
        self._output = RecentOutput()
        self._followers: list[tuple[OutputChannel, int]] = []
        """The channel and the number of each call that receives the output."""
        self._flush_scheduled = False

    @abstractmethod
    def state(self, run_times: RunTimes) -> CellState: ...

    @abstractmethod
    def stop(self, began: float) -> Stopped:
        """Stop its tasks, and wait for that. `began` is the monotonic time of the request."""

    @abstractmethod
    def drop_results(self) -> None: ...

    @property
    def is_busy(self) -> bool:
        return not self.ended.is_set()

    def _on_end(self) -> None:
        """Any thread can call this."""
        self._loop.call_soon_threadsafe(self._end)

    def _end(self) -> None:
        self._ended_at = time.time()
        self.ended.set()
        if self.timer is not None:
            self.timer.cancel()  # the timer holds a reference to the cell

    def show(self, kind: str, text: str, _name: str, pid: int, _task: Task | None) -> None:
        """Handle output of one of its tasks (see `console.output`). Any thread can call this."""
        with self._lock:
            self._output.add(LogEntry(kind, text, pid))
            for channel, number in self._followers:
                channel.log(kind, text, number, pid)
            if self._followers and not self._flush_scheduled:
                self._flush_scheduled = True
                self._loop.call_soon_threadsafe(self._flush)

    def _flush(self) -> None:
        with self._lock:
            self._flush_scheduled = False
            channels = {id(channel): channel for channel, _number in self._followers}
        for channel in channels.values():
            channel.flush()

    @contextlib.contextmanager
    def followed(self) -> Iterator[None]:
        """Send all previous and all new output to the running call, until the end of the block."""
        call = running.get()
        assert call is not None
        with self._lock:
            for kind, text, pid in self._output.entries:
                call.channel.log(kind, text, call.number, pid)
            self._followers.append((call.channel, call.number))
        call.channel.flush()
        try:
            yield
        finally:
            with self._lock:
                self._followers.remove((call.channel, call.number))

    def log(self) -> TaskLog:
        with self._lock:
            return self._output.log()


class CellRecord(Record):
    """Submits the task of a cell. `refs` are its value and the variables of `-o`. `task` is None after its end."""

    def __init__(self, session: Session, request: CellRequest, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(request.cell, loop)
        self._session, self._request = session, request.without_values()
        self._status, self._failure = RUNNING, ""
        self._firsts: list[int] = []
        self.refs = submit_cell(session, request, self._on_output)
        entry = self.refs[0]._entry
        self.task, self.number = entry.task, ids.number_of(entry.id)
        if self.task is not None:
            self.task.input = ""  # only its worker can read the variables
        session.objects.when_ready(entry, self._on_end)

    def _on_output(self, kind: str, text: str, name: str, pid: int, task: Task | None) -> None:
        if kind == SAME:
            self._firsts = [int(first) for first in text.split()]
        else:
            self.show(kind, text, name, pid, task)

    def _end(self) -> None:
        entry, self.task, self._status = self.refs[0]._entry, None, DONE
        if entry.state == ERROR:
            error = read_summary(entry.payload)
            self._status, self._failure = STOPPED if error.cancelled else FAILED, error_line(error)
        elif self._firsts:
            self.refs = [
                self.refs[first] for first in self._firsts
            ]  # so the kernel fetches a large result once
        super()._end()

    def stop(self, began: float) -> Stopped:
        return finish_stop(Stop(self._session, filter(None, [self.task])), began)

    def drop_results(self) -> None:
        self.refs, self.has_results = [], False

    def state(self, run_times: RunTimes) -> CellState:
        task, ran, ends = self.task, None, None
        with self._session.objects.lock:
            if task is not None and task.sent_to is not None:
                ran = task.sent_to.run_s(task)
        if task is not None and ran is not None and task.target.key in run_times:
            ends = time.time() + run_times[task.target.key] - ran
        return CellState(
            cell=self.id,
            name=self._request.name,
            status=self._status if self.is_busy else self.end_reason or self._status,
            running=ran is not None,
            started=self._started,
            ended=self._ended_at,
            wanted=self._request.wanted,
            has_results=self.has_results,
            ends=ends,
            failure=self._failure,
            place=self._session.describer.place_of(task) if task and (ran or 0.0) > LONG_CELL_S else "",
        )


class MapRecord(Record):
    def __init__(self, session: Session, request: MapRequest, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(request.id, loop)
        self.job = MapJob(session, request, self.show, self._on_end, keeps=True)

    @property
    def is_busy(self) -> bool:
        """False also while the map waits for inputs, because its kernel may have ended."""
        return self.job.is_busy

    def stop(self, began: float) -> Stopped:
        return self.job.stop()

    def drop_results(self) -> None:
        self.has_results = False
        self.job.drop_results()

    def state(self, run_times: RunTimes) -> CellState:
        layout, report = self.job.layout, self.job.state
        return CellState(
            cell=self.id,
            name=layout.name,
            status=RUNNING if self._ended_at is None else DONE if report.status is Status.DONE else STOPPED,
            running=bool(report.batches),
            started=self._started,
            ended=self._ended_at,
            wanted=layout.outputs[1:],
            mapped=True,
            has_results=self.has_results,
        )
