"""The cell server: an actor that submits the tasks of a notebook's cells and maps, and owns their results.

The actor is detached and uses no CPU, so cells survive a restart of the kernel. The next kernel of the notebook finds
the actor by its name. The actor never unpickles variables or results.

- A call that runs or follows a cell receives the output of the cell as its own output.
- Results are kept until the kernel has received them. Results of background cells are kept until newer ones replace
  them.
- The actor ends if no cell is running and no kernel has been connected for some time. A kernel that is away is still
  connected. Before its end, the actor saves the remaining results (`saved_cells`). If that fails, it does not end.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import logging
import time
from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from rustray.actor import exit_actor
from rustray.api.progress import RunTimeQuery
from rustray.cache import Uncacheable
from rustray.client import clock
from rustray.client.cancellation import Stopped
from rustray.client.objects import ObjectRef
from rustray.client.records import ERROR
from rustray.client.session import current
from rustray.console.output import TaskLog, output_of
from rustray.console.wait_warnings import WaitWarnings
from rustray.errors import RustRayError, TaskCancelledError
from rustray.errors.error_packing import read_summary
from rustray.maps.job import MapJob
from rustray.maps.records import Chunk, Item, Layout, MapRequest, Report, decode, refs_in
from rustray.maps.sent_variables import Sent, value_or_ref
from rustray.model import ids
from rustray.notebook import saved_cells
from rustray.notebook.cell_card import STOPPED, TIMED_OUT, CellState
from rustray.notebook.cell_records import CellRecord, MapRecord, Record
from rustray.notebook.cell_task import CellRequest
from rustray.notebook.saved_cells import EndedMap, SavedRecord
from rustray.runtime_context import get_runtime_context
from rustray.serialization import Packed
from rustray.wire.messages.queries import GetIdleState
from rustray.worker.channel import Channel, running

log = logging.getLogger(__name__)

MAX_FINISHED = 100
"""Maximum number of finished cells that are kept."""
MAX_WITH_RESULTS = 20
"""Maximum number of finished cells that keep their results."""
MAX_REFUSED = 1000
"""Maximum number of remembered cells that were stopped before they arrived."""
MAX_WAITS = 256
"""Maximum number of calls that wait for maps or for stops at the same time."""


class CellOutcome(NamedTuple):
    """The final state of a cell, its value, and the variables of `-o`.

    Small results are values, and others are refs. If the cell was stopped, the missing results are None.
    """

    state: CellState
    results: list[Sent | None]


class CellServer:
    """The actor. It ends after `grace_s` seconds without a kernel, if no cell is running."""

    def __init__(self, grace_s: float, notebook: str = "") -> None:
        self._notebook = notebook
        self._kernel: object = None
        """The channel of the last query."""
        self._session = session = current()
        self._grace_s = grace_s
        self._loop = asyncio.get_event_loop()
        self._cells: dict[str, Record] = {}
        self._refused: deque[str] = deque(maxlen=MAX_REFUSED)
        """Cells that were stopped before they arrived. Large cells arrive late, because they use the object store."""
        # These threads do not belong to a call, so their tasks continue when the kernel has stopped.
        self._threads = concurrent.futures.ThreadPoolExecutor(MAX_WAITS, "rustray-cells")
        self._run_times = RunTimeQuery(session)
        self._last_query = time.monotonic()
        self._stops: set[asyncio.Task[Stopped]] = set()
        """The event loop keeps only weak references to these tasks."""
        self._idle_check = self._loop.create_task(self._end_when_idle())
        if session.is_worker:
            output_of(session).sink = None  # output that belongs to no cell
            output_of(session).has_logs = True  # for the dashboard
        warnings = WaitWarnings(session, self._warn, lambda: any(self._running()), lambda: None)
        session.on_tick.append(lambda: warnings.tick(clock.now()))

    # -- running cells ---------------------------------------------------------------------------------

    async def run_cell(self, request: CellRequest) -> CellOutcome:
        """Run a cell and wait for its end."""
        cell = self._start(request)
        with cell.followed():
            await cell.ended.wait()
        results = [
            None if cell.end_reason and _was_cancelled(ref) else value_or_ref(ref) for ref in cell.refs
        ]
        return CellOutcome(cell.state({}), results)

    async def submit(self, request: CellRequest) -> list[ObjectRef]:
        """Start a background cell, and return the refs of its value and of the variables of `-o`."""
        return (self._start(request)).refs

    async def follow_cell(self, cell: str) -> CellState:
        """Wait for the end of a cell that was submitted before, and return its final state."""
        record = self._cells.get(cell)
        if record is None:
            raise RustRayError("The output of this cell is no longer available.")
        with record.followed():
            await record.ended.wait()
        return record.state({})

    async def keep(self, item: Item) -> list[ObjectRef]:
        """Store a variable of a kernel that is connected through a gateway, and return its ref."""
        self._session.sharing.hold_now(item.refs)
        return [self._session.writer.put_pickled(Packed(item.pickle, item.buffers, item.refs), in_store=True)]

    def _start(self, request: CellRequest) -> CellRecord:
        if request.cell in self._refused:
            raise TaskCancelledError(f"{request.name} was stopped before it started.")
        # Until this call ends, only the kernel holds the variables. They must survive its restart.
        self._session.sharing.hold_now(request.names.refs)
        self._remove_old()
        # A new context has no running call, so the task does not end with the kernel's call.
        cell = self._cells[request.cell] = contextvars.Context().run(
            CellRecord, self._session, request, self._loop
        )
        if request.timeout is not None:
            cell.timer = self._loop.call_later(request.timeout, self._time_out, cell)
        return cell

    def _running(self) -> list[Record]:
        return [cell for cell in list(self._cells.values()) if cell.is_busy]

    def _warn(self, line: str) -> None:
        """Show a warning in all cells that have no running task."""
        for cell in self._running():
            if not cell.state({}).running:
                cell.show("stderr", line, "", 0, None)

    # -- maps: see `maps.job.MapJob` -------------------------------------------------------------------

    async def start_map(self, request: MapRequest) -> None:
        self._session.sharing.hold_now(request.code.refs)
        self._remove_old()
        self._cells[request.id] = contextvars.Context().run(MapRecord, self._session, request, self._loop)

    def _job(self, cell: str) -> MapJob | EndedMap:
        record = self._cells.get(cell)
        if not isinstance(record, MapRecord | SavedRecord) or not record.has_results or record.job is None:
            raise RustRayError("The results of this map are no longer available. Run it again.")
        return record.job

    async def add_inputs(self, cell: str, chunk: Chunk | None) -> None:
        if chunk is not None:
            known = [one for piece in chunk.known for one in decode(piece.outcome).values]
            self._session.sharing.hold_now(
                refs_in([*known, *([] if chunk.is_plain else chunk.items), *chunk.labels])
            )
            self._session.sharing.hold_now(chunk.added.packed.refs if chunk.added else ())
        if isinstance(job := self._job(cell), MapJob):
            job.add(chunk)

    async def report(self, cell: str, received: int, timeout: float) -> Report:
        self._last_query = time.monotonic()
        return await self._loop.run_in_executor(self._threads, self._job(cell).report, received, timeout)

    async def take_over(self, cell: str) -> tuple[Layout, list[Sequence[object]]]:
        """Return the layout and the labels of a map whose kernel has ended."""
        job = self._job(cell)
        self._cells[cell].is_seen = self._cells[cell].ended.is_set()
        if isinstance(job, MapJob):
            job.abandon()
        return job.layout, job.labels

    # -- stopping cells --------------------------------------------------------------------------------

    async def stop(self, cell: str, late_s: float = 0.0) -> Stopped:
        """Stop the tasks of a cell within two seconds. `late_s` is the time since the user pressed the stop button."""
        if cell in self._cells:
            return await self._stop(self._cells[cell], STOPPED, late_s)
        self._refused.append(cell)
        return Stopped(dropped=1)

    async def cancel(self, oid: bytes, force: bool, recursive: bool) -> None:
        """Cancel the task that creates this object, as `rustray.cancel` does."""
        if (cell := self._cell_of(oid)) is not None and cell.task is not None:
            self._session.tasks.cancel(cell.task, force, recursive)

    def _cell_of(self, oid: bytes) -> CellRecord | None:
        cells = (cell for cell in self._cells.values() if isinstance(cell, CellRecord))
        return next((cell for cell in cells if cell.number == ids.number_of(oid)), None)

    async def _stop(self, cell: Record, reason: str, late_s: float = 0.0) -> Stopped:
        if cell.ended.is_set():
            return Stopped()
        cell.end_reason = reason
        return await self._loop.run_in_executor(self._threads, cell.stop, time.monotonic() - late_s)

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
        self._kernel = call.channel if (call := running.get()) else None
        names = list(self._cells) if cells is None else cells
        records = {name: self._cells[name] for name in names if name in self._cells}
        keys = [
            cell.task.target.key for cell in records.values() if isinstance(cell, CellRecord) and cell.task
        ]
        run_times = self._run_times.get(time.monotonic(), keys)
        return {name: cell.state(run_times) for name, cell in records.items()}

    async def results(self, cell: str) -> list[ObjectRef]:
        """Return the refs of a cell, or [] if they are no longer available."""
        record = self._cells.get(cell)
        if not isinstance(record, CellRecord | SavedRecord):
            return []
        record.is_seen = record.ended.is_set()
        return record.refs

    async def restore(self, names: list[str]) -> None:
        """Take over the cells that earlier cell servers have saved."""
        for name in names:
            for saved in await self._loop.run_in_executor(self._threads, saved_cells.load, name):
                self._cells[saved.state.cell] = SavedRecord(self._session, saved, self._loop)

    async def delivered(self, cell: str) -> None:
        """Drop the results of a cell, because the kernel has received them."""
        if cell in self._cells and not self._cells[cell].is_busy:
            self._cells[cell].drop_results()

    async def log(self, cell: str) -> TaskLog:
        """Return the output of a cell, or the last part of a long output. It is empty if the cell no longer exists."""
        return self._cells[cell].log() if cell in self._cells else TaskLog([])

    async def log_of_object(self, oid: bytes) -> TaskLog:
        return TaskLog([]) if (cell := self._cell_of(oid)) is None else cell.log()

    # -- the end ---------------------------------------------------------------------------------------

    def _remove_old(self) -> None:
        ended = [cell for cell in self._cells.values() if cell.ended.is_set()]
        for cell in ended[: max(0, len(ended) - MAX_FINISHED)]:
            del self._cells[cell.id]
        with_results = [cell for cell in ended if cell.has_results]
        for cell in with_results[: max(0, len(with_results) - MAX_WITH_RESULTS)]:
            cell.drop_results()

    async def _end_when_idle(self) -> None:
        if self._session.is_worker:
            idle = await self._loop.run_in_executor(
                self._threads, self._session.requests.query, GetIdleState()
            )
            self._grace_s = min(self._grace_s, idle.limit_s or self._grace_s)
        while True:
            await asyncio.sleep(min(10.0, self._grace_s / 4))
            if isinstance(self._kernel, Channel) and not self._kernel.connection.closed:
                self._last_query = time.monotonic()
            if (
                time.monotonic() - self._last_query > self._grace_s
                and not self._running()
                and await self._save()
            ):
                get_runtime_context().current_actor.end.remote()
                return

    async def _save(self) -> bool:
        """Save the results that no kernel has received. Return whether the actor may end."""
        last_query = self._last_query
        records = [cell for cell in self._cells.values() if cell.has_results and not cell.is_seen]
        for record in records:
            if isinstance(record, MapRecord):
                record.job.abandon()
            await record.ended.wait()
        try:
            if records:
                await self._loop.run_in_executor(
                    self._threads, saved_cells.save, self._session, self._notebook, records
                )
        except (RustRayError, Uncacheable) as error:
            log.warning("The results of cells stay in memory, because they cannot be saved: %s", error)
            self._last_query = time.monotonic()
        return self._last_query == last_query

    async def end(self) -> None:
        exit_actor()


def _was_cancelled(ref: ObjectRef) -> bool:
    return ref._entry.state == ERROR and read_summary(ref._entry.payload).cancelled
