"""The cell server: an actor that submits the tasks of a notebook's cells and maps, and owns their results.

The actor is detached and uses no CPU, so cells survive a restart of the kernel. The next kernel of the notebook finds
the actor by its name. The actor never unpickles variables or results.

- A call that runs or follows a cell receives the output of the cell as its own output.
- A cell from the cache gets no task. Its record begins as an ended one.
- The results of a blocking run are dropped when its kernel has them. If no kernel takes them, they are also saved.
- Background results stay for the next kernel, until a run of the same name replaces them. Beyond `HELD_BYTES`, they
  stay only on the disk.
- The actor ends if no cell is running and it has had no kernel for some time. A kernel whose gateway is only
  disconnected still counts. Before its end, the actor saves the remaining results. If that fails, it does not end.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import dataclasses
import logging
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

from rustray._base.errors import RustRayError, TaskCancelledError
from rustray._base.errors.file_names import cell_names
from rustray._base.model import ids
from rustray._base.wire.messages.queries import GetIdleState
from rustray._base.wire.messages.tasks import Printed
from rustray._pickling.serialization import Packed
from rustray._runtime.api.progress import RunTimeQuery
from rustray._runtime.cells.cell_records import (
    CellState,
    Delivery,
    EndedMap,
    Handover,
    RestoredRecord,
    RunRecord,
    cached_record,
    is_connected,
)
from rustray._runtime.cells.server_values import without_large_values
from rustray._runtime.client import clock
from rustray._runtime.client.cancellation import Stopped
from rustray._runtime.client.objects import ObjectRef, is_ready, task_of
from rustray._runtime.client.session import current
from rustray._runtime.console.output import TaskLog, output_of
from rustray._runtime.console.wait_warnings import WaitWarnings
from rustray._runtime.maps.history.loading import load_run
from rustray._runtime.maps.history.messages import NewHashes, Saved
from rustray._runtime.maps.job.shell import MapJob
from rustray._runtime.maps.kinds import CellResults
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
from rustray._runtime.worker.channel import running
from rustray._runtime.workspaces.job import RanksJob, item_or_ref
from rustray._storage.durable.runs import RunStore, StoredRun
from rustray.actor import exit_actor
from rustray.runtime_context import get_runtime_context

log = logging.getLogger(__name__)

MAX_FINISHED = 100
"""Maximum number of finished cells that are kept."""
HELD_BYTES = 64 << 20
"""The most bytes of received background results that stay in memory."""
RECEIPT_S = 2.0
READING_S = 60.0
"""Results are saved if no kernel has asked for them after `RECEIPT_S`, or has loaded them after `READING_S`."""
MAX_REFUSED = 1000
"""Maximum number of remembered cells that were stopped before they arrived."""
MAX_WAITS = 256
"""Maximum number of calls that wait for maps or for stops at the same time."""
_TRIMMED = Delivery.HELD, Delivery.SEEN
"""In these states, a kernel has the results, and the copy in memory counts for `HELD_BYTES`."""


class CellEnd(NamedTuple):
    """The last report of a cell, and its results if its task has ended."""

    report: Report
    results: CellResults | None = None


def _caller() -> object:
    """Return the channel of the running call."""
    if call := running.get():
        return call.channel
    return None


class CellServer:
    """The actor. It ends after `grace_s` seconds without a kernel, if no cell is running."""

    def __init__(self, grace_s: float) -> None:
        self._trimming: asyncio.Task[None] | None = None
        self._kernel: object = None
        """The channel of the last query."""
        self._session = session = current()
        self._grace_s = grace_s
        self._loop = asyncio.get_event_loop()
        self._cells: dict[str, RunRecord] = {}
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
        record = await self._open_cell(request, chunk, timeout)
        if record is None:
            return CellEnd(Report(Status.STOPPED))
        with record.followed():
            await record.ended.wait()
        # Dask cannot stop a running task, and the kernel must not wait for its results.
        refs = record.job.refs
        results = None
        if refs and all(map(is_ready, refs)):
            results = CellResults.from_list(list(map(item_or_ref, refs)))
        return CellEnd(record.job.report(0, 0.0), results)

    async def submit(self, request: MapRequest, chunk: Chunk, timeout: float | None) -> CellResults:
        """Start a background cell, and return the refs of its results."""
        # Ranks must have this cell before the kernel prepares the next one. So it must not wait for connections.
        if request.ranks is not None:
            for actor in request.ranks.actors:
                await actor.__ray_ready__.remote()
        record = await self._open_cell(request, chunk, timeout)
        if record is None:
            raise TaskCancelledError(f"{request.layout.name} was stopped before it started.")
        if not (refs := await self.results(record.id)):
            raise RustRayError(" ".join([f"{request.layout.name} has not started.", *record.job.state.notes]))
        return refs

    async def follow_cell(self, run_id: str) -> None:
        """Wait for the end of a cell that was submitted before."""
        record = self._cells.get(run_id)
        if record is None:
            raise RustRayError("The output of this cell is no longer available.")
        with record.followed():
            await record.ended.wait()

    async def keep(self, item: Item) -> list[ObjectRef]:
        """Store a variable of a kernel that is connected through a gateway, and return its ref."""
        self._session.sharing.hold_now(item.refs)
        return [self._session.writer.put_pickled(Packed(item.pickle, item.buffers, item.refs), in_store=True)]

    def _start(self, request: MapRequest) -> tuple[RunRecord, MapJob | RanksJob]:
        # Until this call ends, only the kernel holds the variables. They must survive its restart.
        self._session.sharing.hold_now(request.code.refs)
        self._replace(request.layout.name)
        cell_names.update(request.cell_names)
        record = RunRecord(request.id, self._loop)
        # A new context has no running call, so the tasks do not end with the kernel's call.
        kind: type[MapJob | RanksJob] = MapJob if request.ranks is None else RanksJob
        job: Any = contextvars.Context().run(
            kind, self._session, request, record.show, partial(self._on_end, record), keeps=True
        )
        record.job = job
        self._add(request, record)
        return record, job

    def _add(self, request: MapRequest, record: RunRecord) -> None:
        if request.keeps_stored:
            record.delivery = Delivery.UNCLAIMED
        self._cells[request.id] = record

    async def _open_cell(self, request: MapRequest, chunk: Chunk, timeout: float | None) -> RunRecord | None:
        """Take a cell from the cache, or start it. Return None if it was stopped before."""
        cached = None
        if chunk.hit is not None:
            load = partial(cached_record, self._session, request.id, request.layout, chunk.hit, self._loop)
            try:
                cached = await self._loop.run_in_executor(self._threads, load)
            except RustRayError as error:
                log.warning("%s runs again, because it cannot be loaded: %s", request.layout.name, error)
        if request.id in self._refused:
            return None
        if cached is not None:
            self._replace(request.layout.name)
            self._add(request, cached)
            cached.end()
            return cached
        record, job = self._start(request)
        contextvars.Context().run(job.add, chunk)  # a `RanksJob` submits its calls here
        if timeout is not None:
            record.timer = self._loop.call_later(timeout, job.time_out)
        return record

    def _running(self) -> list[RunRecord]:
        return [cell for cell in list(self._cells.values()) if cell.job.is_busy]

    def _warn(self, line: str) -> None:
        """Show a warning in all cells that have no running task."""
        for cell in self._running():
            if not cell.job.state.batches:
                cell.show(Printed("stderr", line), "", None)

    # -- maps: see `maps.job.shell.MapJob` -------------------------------------------------------------------

    async def start_map(self, request: MapRequest, chunk: Chunk) -> None:
        if request.id not in self._refused:
            self._start(request)
            await self.add_inputs(request.id, chunk)

    def _job(self, run_id: str) -> MapJob | RanksJob | EndedMap:
        record = self._cells.get(run_id)
        if record is None or not record.has_results:
            raise RustRayError("The results of this map are no longer available. Run it again.")
        return record.job

    async def add_inputs(self, run_id: str, chunk: Chunk) -> None:
        items = [value for piece in chunk.known for value in decode(piece.outcome).values]
        if not chunk.is_plain:
            items += chunk.items
        refs = [*refs_in([*items, chunk.source]), *refs_in(chunk.labels)]
        if chunk.added is not None:
            refs += chunk.added.packed.refs
        self._session.sharing.hold_now(refs)
        if isinstance(job := self._job(run_id), MapJob):
            job.add(chunk)

    async def describe(self, run_id: str, description: NewHashes) -> bool:
        job = self._job(run_id)
        if not isinstance(job, MapJob):  # a cell from the cache
            return False
        return await self._loop.run_in_executor(self._threads, job.describe, description)

    async def report(self, run_id: str, received: int, timeout: float) -> Report:
        self._last_query = time.monotonic()
        job = self._job(run_id)
        report = await self._loop.run_in_executor(self._threads, job.report, received, timeout)
        if report.status is not Status.RUNNING and run_id in self._cells:
            self._cells[run_id].reader = _caller()
        if job.refs and (task := task_of(job.refs[0])) is not None:
            key = task.target.key
            return dataclasses.replace(
                report, expected_s=self._run_times.get(time.monotonic(), [key]).get(key)
            )
        return report

    async def report_with_refs(
        self, run_id: str, received: int, timeout: float, received_bytes: int
    ) -> Report:
        """Like `report`, but large values stay here until the kernel reads them, because its link may be slow."""
        report = await self.report(run_id, received, timeout)
        return await self._loop.run_in_executor(
            self._threads, without_large_values, self._session, report, received_bytes
        )

    async def conclude(self, run_id: str, conclusion: Conclusion) -> None:
        if (record := self._cells.get(run_id)) and not isinstance(record.job, EndedMap):
            record.job.conclude(conclusion)

    async def take_over(self, run_id: str) -> tuple[Layout, list[Sequence[object] | Rows]]:
        """Return the layout and the labels of a map whose kernel has ended."""
        job = self._job(run_id)
        record = self._cells[run_id]
        # The variables of a background cell stay until `delivered`, because they do not arrive by themselves.
        if record.ended.is_set() and not job.layout.is_background_cell:
            record.advance(Handover.ATTACH)
        else:
            record.advance(Handover.TAKE_OVER)
        if isinstance(job, MapJob):
            job.abandon()
        return job.layout, job.labels

    # -- stopping cells --------------------------------------------------------------------------------

    async def stop(self, run_id: str) -> Stopped:
        """Stop the tasks of a cell. This returns within a few seconds."""
        if run_id not in self._cells:
            self._refused.append(run_id)
            return Stopped(dropped=1)
        job = self._cells[run_id].job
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

    def _cell_of(self, oid: bytes) -> RunRecord | None:
        return next((cell for cell in self._cells.values() if cell.number == ids.number_of(oid)), None)

    # -- queries of kernels ----------------------------------------------------------------------------

    async def keep_alive(self) -> None:
        """Record that a kernel is running."""
        self._last_query = time.monotonic()
        self._kernel = _caller()

    async def states(self) -> list[CellState]:
        """Return the states of all cells, the oldest first."""
        await self.keep_alive()
        return [cell.state() for cell in self._cells.values()]

    async def report_runs(self) -> None:
        """Wait until the head has the present state of all cells."""
        await self._loop.run_in_executor(self._threads, self._session.runs.flush)

    async def results(self, run_id: str) -> CellResults | None:
        """Return the refs of a cell without `--map`, or None if they are no longer available."""
        record = self._cells.get(run_id)
        if record is None:
            return None
        if isinstance(record.job, MapJob):
            await self._loop.run_in_executor(self._threads, record.job.has_started.wait)
        if refs := record.job.refs:
            record.number = ids.number_of(refs[0].binary())
            return CellResults.from_list(refs)
        return None

    async def in_store(self, function: Callable[[RunStore], object]) -> object:
        """Call a function with the saved runs of this machine."""
        return await self._loop.run_in_executor(self._threads, function, RunStore.here())

    async def restore(self, stored: StoredRun) -> None:
        """Take over a run that an earlier cell server has saved."""
        loaded = await self._loop.run_in_executor(self._threads, load_run, stored)
        self._cells[stored.run.id] = RestoredRecord(self._session, stored, loaded, self._loop)

    async def settle(self, run_id: str, is_success: bool) -> Saved:
        """Complete the saved run of a cell, now that a kernel has received its end."""
        record = self._cells.get(run_id)
        saved = Saved()
        if record is None:
            return saved
        if record.timer is not None and record.ended.is_set():
            record.timer.cancel()
        if not isinstance(record.job, EndedMap):
            saved = await self._loop.run_in_executor(self._threads, record.job.settle, is_success)
        record.advance(Handover.RECEIVE)
        if record.delivery in _TRIMMED:
            self._trim_soon()
        return saved

    async def settle_and_save(self, run_id: str, is_success: bool) -> tuple[Saved, bool]:
        """Like `settle`, for a kernel that has only refs. Also return whether all values are on the disk."""
        record = self._cells.get(run_id)
        if record is None or not record.has_results:
            return await self.settle(run_id, is_success), False
        job = record.job
        if isinstance(job, EndedMap):
            return await self.settle(run_id, is_success), True
        results = job.labels, job.pieces, job.refs, record.log()
        # The job settles first, because that removes the saved values of a quick run.
        saved = await self._loop.run_in_executor(self._threads, job.settle, is_success)
        is_kept = await self._loop.run_in_executor(self._threads, job.saver.keep, *results)
        await self.settle(run_id, is_success)
        return saved, is_kept

    async def delivered(self, run_id: str) -> None:
        """Drop the results of a cell, because the kernel has received them."""
        record = self._cells.get(run_id)
        if record is None or record.job.is_busy:
            return
        job = record.job
        if not (record.is_received or isinstance(job, EndedMap) or job.state.status is Status.RUNNING):
            is_success = job.state.status is Status.DONE and not job.state.uses_disk
            if record.timer is None:  # `_on_no_receipt` may be using the disk
                await self.settle(run_id, is_success)
            else:
                job.settle(is_success)
        record.advance(Handover.RELEASE)
        if record.timer is not None:
            record.timer.cancel()

    async def log(self, run_id: str) -> TaskLog:
        """Return the output of a cell, or the last part of a long output. It is empty if the cell no longer exists."""
        return self._cells[run_id].log() if run_id in self._cells else TaskLog([])

    async def log_of_object(self, oid: bytes) -> TaskLog:
        record = self._cell_of(oid)
        if record is None:
            return TaskLog([])
        return record.log()

    # -- the end ---------------------------------------------------------------------------------------

    def _on_end(self, record: RunRecord) -> None:
        """Any thread can call this."""

        def end() -> None:
            record.end()
            record.timer = self._loop.call_later(RECEIPT_S, self._on_no_receipt, record)

        self._loop.call_soon_threadsafe(end)

    def _on_no_receipt(self, record: RunRecord) -> None:
        record.timer = None
        if record.is_received:
            return
        if is_connected(record.reader) and time.time() < (record.ended_at or 0.0) + READING_S:
            record.timer = self._loop.call_later(RECEIPT_S, self._on_no_receipt, record)
        else:
            self._loop.run_in_executor(self._threads, record.keep_on_disk)

    def _replace(self, name: str) -> None:
        """Make room for a new run: drop the received results with its name, and the oldest cells without results."""
        ended = [cell for cell in self._cells.values() if cell.ended.is_set()]
        for cell in ended:
            if cell.delivery in (*_TRIMMED, Delivery.ON_DISK) and cell.job.layout.name == name:
                cell.advance(Handover.RELEASE)
        for cell in ended[:-MAX_FINISHED]:
            if not cell.has_results:
                del self._cells[cell.id]

    def _trim_soon(self) -> None:
        if self._trimming is None or self._trimming.done():
            self._trimming = self._loop.create_task(self._trim())

    async def _trim(self) -> None:
        """Move the oldest background results to the disk. If that fails, their kernel still has them."""
        while True:
            held = [cell for cell in self._cells.values() if cell.delivery in _TRIMMED]
            if len(held) <= MAX_FINISHED and sum(cell.size for cell in held) <= HELD_BYTES:
                return
            oldest = held[0]
            await self._loop.run_in_executor(self._threads, oldest.keep_on_disk)
            oldest.advance(Handover.TRIM)  # if it was replaced or fetched meanwhile, this releases it again

    async def _end_when_idle(self) -> None:
        if self._session.is_worker:
            idle = await self._loop.run_in_executor(
                self._threads, self._session.requests.query, GetIdleState()
            )
            self._grace_s = min(self._grace_s, idle.limit_s or self._grace_s)
        while True:
            await asyncio.sleep(min(10.0, self._grace_s / 4))
            if is_connected(self._kernel):
                self._last_query = time.monotonic()
            is_idle = time.monotonic() - self._last_query > self._grace_s and not self._running()
            if is_idle and await self._save():
                get_runtime_context().current_actor.end.remote()
                return

    async def _save(self) -> bool:
        """Save the results that no kernel has received. Return whether the actor may end."""
        last_query = self._last_query
        records = [cell for cell in self._cells.values() if cell.needs_saving]
        for record in records:
            if isinstance(record.job, MapJob):
                record.job.abandon()
            await record.ended.wait()
            if not await self._loop.run_in_executor(self._threads, record.keep_on_disk):
                log.warning(
                    "The results of %s stay in memory, because they cannot be saved", record.job.layout.name
                )
                self._last_query = time.monotonic()
        for record in self._cells.values():
            job = record.job
            is_waiting = record.delivery in (Delivery.UNCLAIMED, Delivery.HELD, Delivery.ON_DISK)
            is_unfetched = is_waiting and not job.layout.kind.shows_elements
            if is_unfetched and not isinstance(job, EndedMap):
                job.saver.withdraw_receipt()
        return self._last_query == last_query

    async def end(self) -> None:
        exit_actor()
