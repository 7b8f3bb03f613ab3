"""The cell server: an actor that submits the tasks of a notebook's cells and maps, and owns their results.

The actor is detached and uses no CPU, so cells survive a restart of the kernel. The next kernel of the notebook finds
the actor by its name. The actor never unpickles variables or results.

- A call that runs or follows a cell receives the output of the cell as its own output.
- Results are kept until the kernel has received them. Results of background cells are kept until newer ones replace
  them.
- The actor ends if no cell is running and no kernel has been connected for some time. A kernel that is disconnected is
  still connected. Before its end, the actor saves the remaining results (`saved_cells`). If that fails, it does not
  end.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import dataclasses
import logging
import time
from collections import deque
from collections.abc import Sequence
from typing import Any, NamedTuple

from rustray._base.errors import RustRayError, TaskCancelledError
from rustray._base.errors.file_names import cell_names
from rustray._base.model import ids
from rustray._base.wire.messages.queries import GetIdleState
from rustray._base.wire.messages.tasks import Printed
from rustray._pickling.serialization import Packed
from rustray._runtime.api.progress import RunTimeQuery
from rustray._runtime.cache import Uncacheable
from rustray._runtime.client import clock
from rustray._runtime.client.cancellation import Stopped
from rustray._runtime.client.objects import ObjectRef, is_ready, task_of
from rustray._runtime.client.session import current
from rustray._runtime.console.output import TaskLog, output_of
from rustray._runtime.console.wait_warnings import WaitWarnings
from rustray._runtime.maps.job import MapJob
from rustray._runtime.maps.records import (
    Chunk,
    Item,
    Layout,
    MapRequest,
    Report,
    Rows,
    Status,
    decode,
    refs_in,
)
from rustray._runtime.maps.tracker import Conclusion
from rustray._runtime.worker.channel import Channel, running
from rustray._runtime.workspaces.job import RanksJob, item_or_ref
from rustray._ui.notebook import saved_cells
from rustray._ui.notebook.cell_records import CellState, EndedMap, Record
from rustray._ui.notebook.saved_cells import SavedRecord
from rustray.actor import exit_actor
from rustray.runtime_context import get_runtime_context

log = logging.getLogger(__name__)

MAX_FINISHED = 100
"""Maximum number of finished cells that are kept."""
MAX_WITH_RESULTS = 20
"""Maximum number of finished cells that keep their results."""
MAX_REFUSED = 1000
"""Maximum number of remembered cells that were stopped before they arrived."""
MAX_WAITS = 256
"""Maximum number of calls that wait for maps or for stops at the same time."""


class CellEnd(NamedTuple):
    """The last report of a cell, its value, and the variables of `-o`. Each result is an `Item` or a ref."""

    report: Report
    results: list[object]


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
        self._idle_check = self._loop.create_task(self._end_when_idle())
        if session.is_worker:
            output_of(session).sink = None  # output that belongs to no cell
            output_of(session).has_logs = True  # for the dashboard
        warnings = WaitWarnings(session, self._warn, lambda: any(self._running()), lambda: None)
        session.on_tick.append(lambda: warnings.tick(clock.now()))

    # -- running cells ---------------------------------------------------------------------------------

    async def run_cell(self, request: MapRequest, chunk: Chunk, timeout: float | None) -> CellEnd:
        """Run a cell without `--map`, and wait for its end. `chunk` has its only element."""
        if request.id in self._refused:
            return CellEnd(Report(Status.STOPPED), [])
        record = self._start_cell(request, chunk, timeout)
        with record.followed():
            await record.ended.wait()
        # Dask cannot stop a running task, and the kernel must not wait for its results.
        results: list[object] = [item_or_ref(ref) for ref in record.job.refs if is_ready(ref)]
        return CellEnd(record.job.report(0, 0.0), results)

    async def submit(self, request: MapRequest, chunk: Chunk, timeout: float | None) -> list[ObjectRef]:
        """Start a background cell, and return the refs of its value and of the variables of `-o`."""
        # Ranks must have this cell before the kernel prepares the next one. So it must not wait for connections.
        if request.ranks is not None:
            for actor in request.ranks.actors:
                await actor.__ray_ready__.remote()
        if request.id in self._refused:
            raise TaskCancelledError(f"{request.layout.name} was stopped before it started.")
        record = self._start_cell(request, chunk, timeout)
        if not (refs := await self.results(record.id)):
            raise RustRayError(" ".join([f"{request.layout.name} has not started.", *record.job.state.notes]))
        return refs

    async def follow_cell(self, cell: str) -> None:
        """Wait for the end of a cell that was submitted before."""
        record = self._cells.get(cell)
        if record is None:
            raise RustRayError("The output of this cell is no longer available.")
        with record.followed():
            await record.ended.wait()

    async def keep(self, item: Item) -> list[ObjectRef]:
        """Store a variable of a kernel that is connected through a gateway, and return its ref."""
        self._session.sharing.hold_now(item.refs)
        return [self._session.writer.put_pickled(Packed(item.pickle, item.buffers, item.refs), in_store=True)]

    def _start(self, request: MapRequest) -> tuple[Record, MapJob | RanksJob]:
        # Until this call ends, only the kernel holds the variables. They must survive its restart.
        self._session.sharing.hold_now(request.code.refs)
        self._remove_old()
        cell_names.update(request.cell_names)
        record = Record(request.id, self._loop)
        # A new context has no running call, so the tasks do not end with the kernel's call.
        kind: type[MapJob | RanksJob] = MapJob if request.ranks is None else RanksJob
        job: Any = contextvars.Context().run(
            kind, self._session, request, record.show, record.on_end, keeps=True
        )
        record.job = job
        self._cells[request.id] = record
        return record, job

    def _start_cell(self, request: MapRequest, chunk: Chunk, timeout: float | None) -> Record:
        record, job = self._start(request)
        contextvars.Context().run(job.add, chunk)  # a `RanksJob` submits its calls here
        if timeout is not None:
            record.timer = self._loop.call_later(timeout, job.time_out)
        return record

    def _running(self) -> list[Record]:
        return [cell for cell in list(self._cells.values()) if cell.job.is_busy]

    def _warn(self, line: str) -> None:
        """Show a warning in all cells that have no running task."""
        for cell in self._running():
            if not cell.job.state.batches:
                cell.show(Printed("stderr", line), "", None)

    # -- maps: see `maps.job.MapJob` -------------------------------------------------------------------

    async def start_map(self, request: MapRequest, chunk: Chunk) -> None:
        if request.id not in self._refused:
            self._start(request)
            await self.add_inputs(request.id, chunk)

    def _job(self, cell: str) -> MapJob | RanksJob | EndedMap:
        record = self._cells.get(cell)
        if record is None or not record.has_results:
            raise RustRayError("The results of this map are no longer available. Run it again.")
        return record.job

    async def add_inputs(self, cell: str, chunk: Chunk) -> None:
        items = [value for piece in chunk.known for value in decode(piece.outcome).values]
        if not chunk.is_plain:
            items += chunk.items
        refs = [*refs_in([*items, chunk.source]), *refs_in(chunk.labels)]
        if chunk.added is not None:
            refs += chunk.added.packed.refs
        self._session.sharing.hold_now(refs)
        if isinstance(job := self._job(cell), MapJob):
            job.add(chunk)

    async def report(self, cell: str, received: int, timeout: float) -> Report:
        self._last_query = time.monotonic()
        job = self._job(cell)
        report = await self._loop.run_in_executor(self._threads, job.report, received, timeout)
        if job.refs and (task := task_of(job.refs[0])) is not None:
            key = task.target.key
            return dataclasses.replace(
                report, expected_s=self._run_times.get(time.monotonic(), [key]).get(key)
            )
        return report

    async def conclude(self, cell: str, conclusion: Conclusion) -> None:
        if (record := self._cells.get(cell)) and not isinstance(record.job, EndedMap):
            record.job.conclude(conclusion)

    async def take_over(self, cell: str) -> tuple[Layout, list[Sequence[object] | Rows]]:
        """Return the layout and the labels of a map whose kernel has ended."""
        job = self._job(cell)
        self._cells[cell].is_seen = self._cells[cell].ended.is_set()
        if isinstance(job, MapJob):
            job.abandon()
        return job.layout, job.labels

    # -- stopping cells --------------------------------------------------------------------------------

    async def stop(self, cell: str) -> Stopped:
        """Stop the tasks of a cell within two seconds."""
        if cell not in self._cells:
            self._refused.append(cell)
            return Stopped(dropped=1)
        job = self._cells[cell].job
        if isinstance(job, EndedMap) or job.state.status is not Status.RUNNING:
            return Stopped()
        return await self._loop.run_in_executor(self._threads, job.stop)

    async def cancel(self, oid: bytes, force: bool, recursive: bool) -> None:
        """Cancel the task that creates this object, as `rustray.cancel` does."""
        cell = self._cell_of(oid)
        if cell is not None and cell.job.refs and (task := task_of(cell.job.refs[0])) is not None:
            if isinstance(cell.job, RanksJob):  # its first rank may have ended
                if (await self.stop(cell.id)).left and force:
                    await self.stop(cell.id)
            self._session.tasks.cancel(task, force, recursive)

    def _cell_of(self, oid: bytes) -> Record | None:
        return next((cell for cell in self._cells.values() if cell.number == ids.number_of(oid)), None)

    # -- queries of kernels ----------------------------------------------------------------------------

    async def keep_alive(self) -> None:
        """Record that a kernel is running."""
        self._last_query = time.monotonic()
        self._kernel = call.channel if (call := running.get()) else None

    async def states(self) -> list[CellState]:
        """Return the states of all cells, the oldest first."""
        await self.keep_alive()
        return [cell.state() for cell in self._cells.values()]

    async def report_runs(self) -> None:
        """Wait until the head has the present state of all cells."""
        await self._loop.run_in_executor(self._threads, self._session.runs.flush)

    async def results(self, cell: str) -> list[ObjectRef]:
        """Return the refs of a cell without `--map`, or [] if they are no longer available."""
        record = self._cells.get(cell)
        if record is None:
            return []
        if isinstance(record.job, MapJob):
            await self._loop.run_in_executor(self._threads, record.job.has_started.wait)
        if refs := record.job.refs:
            record.number = ids.number_of(refs[0].binary())
        return refs

    async def restore(self, name: str) -> None:
        """Take over the cells that an earlier cell server has saved."""
        for saved in await self._loop.run_in_executor(self._threads, saved_cells.load, name):
            self._cells[saved.state.cell] = SavedRecord(self._session, saved, self._loop)

    async def delivered(self, cell: str) -> None:
        """Drop the results of a cell, because the kernel has received them."""
        if cell in self._cells and not self._cells[cell].job.is_busy:
            self._cells[cell].drop_results()

    async def log(self, cell: str) -> TaskLog:
        """Return the output of a cell, or the last part of a long output. It is empty if the cell no longer exists."""
        return self._cells[cell].log() if cell in self._cells else TaskLog([])

    async def log_of_object(self, oid: bytes) -> TaskLog:
        record = self._cell_of(oid)
        if record is None:
            return TaskLog([])
        return record.log()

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
            is_idle = time.monotonic() - self._last_query > self._grace_s and not self._running()
            if is_idle and await self._save():
                get_runtime_context().current_actor.end.remote()
                return

    async def _save(self) -> bool:
        """Save the results that no kernel has received. Return whether the actor may end."""
        last_query = self._last_query
        records = [cell for cell in self._cells.values() if cell.has_results and not cell.is_seen]
        for record in records:
            if isinstance(record.job, MapJob):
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
