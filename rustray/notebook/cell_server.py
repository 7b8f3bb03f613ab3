"""The cell server: an actor that submits the tasks of a notebook's `%%remote` cells and owns their results.

The actor is detached and uses no CPU, so cells survive a restart of the kernel. The next kernel of the notebook finds
the actor by its name. The actor never unpickles variables or results.

- A call that runs or follows a cell receives the output of the cell as its own output.
- Results are kept until the kernel has received them. Results of background cells are kept until newer ones replace
  them.
- The actor ends if no cell is running and no kernel has sent a query for some time.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import NamedTuple

from rustray.actor import exit_actor
from rustray.api.progress import RunTimeQuery, RunTimes, seconds_left
from rustray.api.task_group import was_cancelled
from rustray.client.cancellation import CHECK_EVERY_S, INTERRUPT_S, KILL_S, Stop, Stopped
from rustray.client.objects import ObjectRef
from rustray.client.records import OutputChannel
from rustray.client.session import current
from rustray.console.cells import CellTable
from rustray.console.output import LogEntry, RecentOutput, TaskLog, output_of
from rustray.console.wait_warnings import WaitWarnings
from rustray.errors import RustRayError, TaskCancelledError
from rustray.model import ids
from rustray.notebook.cell_card import DONE, FAILED, RUNNING, STOPPED, TIMED_OUT, CellState
from rustray.notebook.cell_task import CellRequest, CellTasks, Sent
from rustray.notebook.worker_cell import value_or_ref
from rustray.runtime_context import get_runtime_context
from rustray.worker.channel import running

MAX_FINISHED = 100
"""Maximum number of finished cells that are kept."""
MAX_WITH_RESULTS = 20
"""Maximum number of finished cells that keep their results."""
MAX_REFUSED = 1000
"""Maximum number of remembered cells that were stopped before they arrived."""
SUBMITS_S = 0.5
"""After a stop, a cell has this many seconds to finish submitting tasks. Tasks that it submits later are cancelled
immediately."""

Rows = list[list[ObjectRef]]
"""One row of refs for each task: its value, then the variables of `-o`."""


class CellOutcome(NamedTuple):
    """The final state of a cell, and its results in the same order as in `Rows`.

    Small results are values, and others are refs. If the cell was stopped, the missing results are None.
    """

    state: CellState
    rows: list[list[Sent | None]]


class CellServer:
    """The actor. It ends after `grace_s` seconds without a kernel, if no cell is running."""

    def __init__(self, grace_s: float) -> None:
        self._session = session = current()
        self._grace_s = grace_s
        self._loop = asyncio.get_event_loop()
        self._cells: dict[str, CellRecord] = {}
        self._refused: deque[str] = deque(maxlen=MAX_REFUSED)
        """Cells that were stopped before they arrived. Large cells arrive late, because they use the object store."""
        self._by_number = CellTable[str]()
        # With a single thread, the tasks of a cell have consecutive numbers. The thread does not belong to a call, so
        # the tasks continue when the kernel has stopped.
        self._submitting = concurrent.futures.ThreadPoolExecutor(1, "rustray-cells")
        self._run_times = RunTimeQuery(session)
        self._last_query = time.monotonic()
        self._stops: set[asyncio.Task[Stopped]] = set()
        """The event loop keeps only weak references to these tasks."""
        self._idle_check = self._loop.create_task(self._end_when_idle())
        if session.is_worker:
            output_of(session).sink = None  # output that belongs to no cell
        warnings = WaitWarnings(session, self._warn, lambda: any(self._running()), lambda: None)
        session.on_tick.append(lambda: warnings.tick(time.monotonic()))

    # -- running cells ---------------------------------------------------------------------------------

    async def run_cell(self, request: CellRequest) -> CellOutcome:
        """Run a cell and wait for its end."""
        cell = self._add(request)
        with cell.followed():
            await self._submit(cell)
            await cell.ended.wait()
        rows: list[list[Sent | None]] = [
            [None if cell.end_reason and was_cancelled(ref) else value_or_ref(ref) for ref in row]
            for row in cell.tasks.rows
        ]
        return CellOutcome(
            cell.state({}), rows + [[None] * (1 + len(request.wanted))] * cell.tasks.group.left_out
        )

    async def submit(self, request: CellRequest) -> Rows:
        """Start a background cell, and return its refs after all its tasks were submitted."""
        cell = self._add(request)
        await self._submit(cell)
        if cell.tasks.group.left_out:
            raise TaskCancelledError(f"{request.name} was stopped before all its tasks were submitted.")
        return cell.tasks.rows

    async def follow_cell(self, cell: str) -> CellState:
        """Wait for the end of a cell that was submitted before, and return its final state."""
        record = self._cells.get(cell)
        if record is None:
            raise RustRayError("The output of this cell is no longer available.")
        with record.followed():
            await record.ended.wait()
        return record.state({})

    def _add(self, request: CellRequest) -> CellRecord:
        if request.cell in self._refused:
            raise TaskCancelledError(f"{request.name} was stopped before it started.")
        # Until this call ends, only the kernel holds the variables and elements. They must survive its restart.
        sent = (request.names, *(request.elements or ()))
        self._session.sharing.hold_now(one for one in sent if isinstance(one, ObjectRef))
        self._remove_old()
        tasks = CellTasks(
            self._session,
            request,
            lambda: self._loop.call_soon_threadsafe(self._on_end, cell),
            lambda kind, text, _name, pid, _task: cell.show(kind, text, pid),
        )
        cell: CellRecord = CellRecord(request, tasks, self._loop)
        self._cells[request.cell] = cell
        if request.timeout is not None:
            cell.timer = self._loop.call_later(request.timeout, self._time_out, cell)
        return cell

    async def _submit(self, cell: CellRecord) -> None:
        def submit() -> None:
            self._by_number.begin(self._session.link.next_number(), cell.request.cell)
            cell.tasks.submit()
            cell.request = cell.tasks.request

        submission = self._loop.run_in_executor(self._submitting, submit)
        submission.add_done_callback(lambda _submission: cell.submitted.set())
        try:
            await asyncio.shield(submission)
        except Exception:  # the kernel receives the error, so the tasks submitted so far must stop
            await self._stop(cell, FAILED)
            cell.ended.set()
            del self._cells[cell.request.cell]
            raise

    def _on_end(self, cell: CellRecord) -> None:
        cell.ended.set()
        if cell.timer is not None:
            cell.timer.cancel()  # the timer holds a reference to the cell

    def _running(self) -> list[CellRecord]:
        return [cell for cell in list(self._cells.values()) if not cell.ended.is_set()]

    def _warn(self, line: str) -> None:
        """Show a warning in all cells that have no running task."""
        for cell in self._running():
            if not cell.tasks.group.count({}).running:
                cell.show("stderr", line, 0)

    # -- stopping cells --------------------------------------------------------------------------------

    async def stop(self, cell: str, total: int = 0, late_s: float = 0.0) -> Stopped:
        """Stop the tasks of a cell within two seconds. `late_s` is the time since the user pressed the stop button.

        `total` is the number of its tasks, in case the cell has not arrived yet.
        """
        if cell in self._cells:
            return await self._stop(self._cells[cell], STOPPED, late_s)
        self._refused.append(cell)
        return Stopped(dropped=total)

    async def cancel(self, oid: bytes, force: bool, recursive: bool) -> None:
        """Cancel the task that creates this object, as `rustray.cancel` does."""
        for cell in self._running():
            for task in cell.tasks.group.unfinished():
                if task.number == ids.number_of(oid):
                    self._session.tasks.cancel(task, force, recursive)

    async def _stop(self, cell: CellRecord, reason: str, late_s: float = 0.0) -> Stopped:
        if cell.ended.is_set():
            return Stopped()
        cell.end_reason = reason
        began = time.monotonic() - late_s
        if cell.tasks.end_submission():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(cell.submitted.wait(), SUBMITS_S)
        stop = Stop(self._session, cell.tasks.group.unfinished())
        await asyncio.to_thread(stop.interrupt)  # takes a second for a large loop; other calls continue
        if not await _all_ended(stop, began + INTERRUPT_S):
            stop.kill()
            await _all_ended(stop, time.monotonic() + KILL_S)
        outcome = stop.outcome()
        return replace(outcome, dropped=outcome.dropped + cell.tasks.group.left_out)

    def _time_out(self, cell: CellRecord) -> None:
        task = self._loop.create_task(self._stop(cell, TIMED_OUT))
        self._stops.add(task)
        task.add_done_callback(self._stops.discard)

    # -- queries of kernels ----------------------------------------------------------------------------

    async def states(self, cells: Iterable[str] | None = None) -> dict[str, CellState]:
        """Return the states of these cells, or of all cells, the oldest first. Cells that no longer exist are left out.

        The query also shows that the kernel is running.
        """
        self._last_query = time.monotonic()
        names = list(self._cells) if cells is None else cells
        records = {name: self._cells[name] for name in names if name in self._cells}
        keys = [key for cell in records.values() for key in cell.tasks.group.keys]
        run_times = self._run_times.get(time.monotonic(), keys)
        return {name: cell.state(run_times) for name, cell in records.items()}

    async def results(self, cell: str) -> Rows:
        """Return the refs of a cell, or [] if they are no longer available."""
        if cell not in self._cells:
            return []
        await self._cells[cell].submitted.wait()
        return self._cells[cell].tasks.rows

    async def delivered(self, cell: str) -> None:
        """Drop the results of a cell, because the kernel has received them."""
        if cell in self._cells and self._cells[cell].ended.is_set():
            self._cells[cell].tasks.drop_results()

    async def log(self, cell: str) -> TaskLog:
        """Return the output of a cell, or the last part of a long output. It is empty if the cell no longer exists."""
        return self._cells[cell].log() if cell in self._cells else TaskLog([])

    async def log_of_object(self, oid: bytes) -> TaskLog:
        return await self.log(self._by_number.cell_of(ids.number_of(oid)) or "")

    # -- the end ---------------------------------------------------------------------------------------

    def _remove_old(self) -> None:
        ended = [cell for cell in self._cells.values() if cell.ended.is_set()]
        for cell in ended[: max(0, len(ended) - MAX_FINISHED)]:
            del self._cells[cell.request.cell]
        with_results = [cell for cell in ended if cell.tasks.rows]
        for cell in with_results[: max(0, len(with_results) - MAX_WITH_RESULTS)]:
            cell.tasks.drop_results()

    async def _end_when_idle(self) -> None:
        while True:
            await asyncio.sleep(min(10.0, self._grace_s / 4))
            if time.monotonic() - self._last_query > self._grace_s and not self._running():
                get_runtime_context().current_actor.end.remote()
                return

    async def end(self) -> None:
        exit_actor()


async def _all_ended(stop: Stop, deadline: float) -> bool:
    """Wait until all tasks have ended, or until a monotonic time. Return whether they have ended."""
    while True:
        began = time.monotonic()
        if not stop.left():
            return True
        # The pause grows with the duration of the check, which is long for a large loop.
        await asyncio.sleep(max(CHECK_EVERY_S, 4 * (time.monotonic() - began)))
        if time.monotonic() > deadline:
            return not stop.left()


class CellRecord:
    """A cell that is running or has ended, with its output.

    Attributes
    ----------
    end_reason: STOPPED, TIMED_OUT or FAILED if the server has stopped the cell, else "".
    submitted, ended: set when all tasks were submitted, and when all have ended.
    """

    def __init__(self, request: CellRequest, tasks: CellTasks, loop: asyncio.AbstractEventLoop) -> None:
        self.request = request
        self.tasks = tasks
        self.end_reason = ""
        self.timer: asyncio.TimerHandle | None = None
        self.submitted = asyncio.Event()
        self.ended = asyncio.Event()
        self._started = time.time()
        self._loop = loop
        self._lock = threading.Lock()
        self._output = RecentOutput()
        self._followers: list[tuple[OutputChannel, int]] = []
        """The channel and the number of each call that receives the output."""
        self._flush_scheduled = False

    def show(self, kind: str, text: str, pid: int) -> None:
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

    def state(self, run_times: RunTimes) -> CellState:
        tasks, request = self.tasks, self.request
        now = time.time()
        count = tasks.group.count(run_times)
        left = seconds_left(count, now - self._started, 0) if count.running else None
        status = RUNNING
        if self.ended.is_set():
            status = self.end_reason or (
                FAILED if tasks.group.failed else STOPPED if tasks.group.cancelled else DONE
            )
        return CellState(
            cell=request.cell,
            name=request.name,
            status=status,
            total=count.total,
            done=count.done,
            failed=count.failed,
            running=count.running,
            stopped=count.cancelled,
            started=self._started,
            ended=tasks.group.ended_at if self.ended.is_set() else None,
            wanted=request.wanted,
            mapped=request.elements is not None,
            has_results=bool(tasks.rows),
            ends=None if left is None else now + left,
            failure=tasks.group.failure,
        )
