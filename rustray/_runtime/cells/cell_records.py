"""The cell server's records of cells and maps: their state, their output, and who still needs their results."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import threading
import time
from collections.abc import Iterator, Sequence
from enum import Enum, auto
from itertools import islice
from typing import NamedTuple

from rustray._base.wire.messages.tasks import Notice
from rustray._pickling.serialization import Packed
from rustray._runtime.client.objects import ObjectRef, size_of
from rustray._runtime.client.records import OutputChannel, Task
from rustray._runtime.client.session import Session
from rustray._runtime.console.output import RecentOutput, TaskLog
from rustray._runtime.maps.history.cell_results import CellHit
from rustray._runtime.maps.history.loading import LoadedRun
from rustray._runtime.maps.job.shell import MapJob
from rustray._runtime.maps.records import Item, Layout, Report, Rows, Status
from rustray._runtime.worker.channel import Channel, running
from rustray._runtime.workspaces.job import RanksJob
from rustray._storage.durable.runs import RECEIVED, RELEASED, StoredRun


def is_connected(channel: object) -> bool:
    """Return whether this is the channel of a kernel that still runs."""
    return isinstance(channel, Channel) and not channel.connection.closed


class CellState(NamedTuple):
    """The summary of a cell or a map that the cell server sends to a kernel.

    Attributes
    ----------
    name
        The name that the user sees.
    started, ended
        In seconds since the epoch. `ended` is None while the cell runs.
    has_results
        Whether the cell server still has its results.
    """

    run_id: str
    name: str
    status: Status
    started: float
    ended: float | None
    has_results: bool


@dataclasses.dataclass
class EndedMap:
    """The stand-in for the `MapJob` of a saved run or a cached cell. It has results from the disk, and no tasks."""

    layout: Layout
    labels: list[Sequence[object] | Rows]
    state: Report
    refs: list[ObjectRef]
    result_bytes: int
    is_busy = False

    def report(self, received: int, _timeout: float) -> Report:
        return dataclasses.replace(self.state, pieces=self.state.pieces[received:])

    def drop_results(self) -> None:
        self.labels = []
        self.refs = []
        self.state = Report(self.state.status)


class Delivery(Enum):
    """Who has the results of a cell or a map, and who may still need them."""

    AWAITED = auto()  # its kernel waits for them
    RECEIVED = auto()  # its kernel has received the last report, and is loading them
    UNCLAIMED = auto()  # they are for a background cell or a later kernel, and no kernel has them yet
    HELD = auto()  # a kernel has them, but they stay for a later kernel
    ON_DISK = auto()  # like HELD, but they are no longer in the server's memory
    ATTACHED = auto()  # a later kernel has found the ended cell, and is loading them
    SEEN = auto()  # that kernel has them, so they need not be saved
    RELEASED = auto()  # no kernel needs them, and they are dropped


class Handover(Enum):
    """An event that changes the `Delivery`."""

    TAKE_OVER = auto()  # a later kernel follows a cell whose results it does not get at once
    ATTACH = auto()  # a later kernel gets the results of an ended cell
    RECEIVE = auto()  # a kernel has received the last report
    TRIM = auto()  # the memory is needed for newer results
    RELEASE = auto()  # a kernel has loaded the results, or a newer run has replaced them


TRANSITIONS = {
    Handover.TAKE_OVER: {Delivery.AWAITED: Delivery.UNCLAIMED, Delivery.RECEIVED: Delivery.HELD},
    Handover.ATTACH: {
        Delivery.AWAITED: Delivery.ATTACHED,
        Delivery.UNCLAIMED: Delivery.ATTACHED,
        Delivery.RECEIVED: Delivery.SEEN,
        Delivery.HELD: Delivery.SEEN,
    },
    Handover.RECEIVE: {
        Delivery.AWAITED: Delivery.RECEIVED,
        Delivery.UNCLAIMED: Delivery.HELD,
        Delivery.ATTACHED: Delivery.SEEN,
    },
    Handover.TRIM: {Delivery.HELD: Delivery.ON_DISK, Delivery.SEEN: Delivery.RELEASED},
    Handover.RELEASE: dict.fromkeys(Delivery, Delivery.RELEASED),
}
"""The next state for each event. In other states, the event is ignored, because kernels may report it twice or late."""


class RunRecord:
    """The cell server's record of one running or ended cell or map, with its recent output.

    Attributes
    ----------
    job
        The job that runs it, or an `EndedMap` with results from the disk. The creator of the record sets it.
    timer
        While a cell runs, the timer for `--timeout`. After the end, the timer that saves results that no kernel takes.
    number
        The number of the task of a cell without `--map`, once a kernel has its refs.
    delivery
        Who has the results. Once the cell has started, only `advance` changes it.
    reader
        The channel of the kernel that has received the last report, and may be loading the values.
    """

    job: MapJob | RanksJob | EndedMap

    def __init__(self, id: str, loop: asyncio.AbstractEventLoop) -> None:
        self.id = id
        self.number: int | None = None
        self.delivery = Delivery.AWAITED
        self.reader: object = None
        self.timer: asyncio.TimerHandle | None = None
        self.ended = asyncio.Event()
        self.ended_at: float | None = None
        self._started = time.time()
        self._loop = loop
        self._lock = threading.Lock()
        self._output = RecentOutput()
        self.cached_output: list[Notice] = []
        """The whole output of a hit, until a kernel follows the cell."""
        self._subscribers: list[tuple[OutputChannel, int]] = []
        """The channel and the number of each call that receives the output."""
        self._missed = 0
        """The number of the latest outputs that no kernel has received."""
        self._flush_scheduled = False

    def state(self) -> CellState:
        return CellState(
            run_id=self.id,
            name=self.job.layout.name,
            status=Status.RUNNING if self.ended_at is None else self.job.state.status,
            started=self._started,
            ended=self.ended_at,
            has_results=self.has_results,
        )

    def advance(self, event: Handover) -> None:
        """Follow `TRANSITIONS`, and free what the new state does not need."""
        self.delivery = TRANSITIONS[event].get(self.delivery, self.delivery)
        if self.delivery in (Delivery.SEEN, Delivery.RELEASED):
            self._release()
        if not self.has_results:
            self.job.drop_results()

    @property
    def has_results(self) -> bool:
        """Whether its results are still in memory."""
        return self.delivery not in (Delivery.ON_DISK, Delivery.RELEASED)

    @property
    def is_received(self) -> bool:
        """Whether a kernel has confirmed that it has the last report."""
        return self.delivery not in (Delivery.AWAITED, Delivery.UNCLAIMED, Delivery.ATTACHED)

    @property
    def needs_saving(self) -> bool:
        """Whether a later kernel may need the results that are in memory."""
        return self.has_results and self.delivery not in (Delivery.ATTACHED, Delivery.SEEN)

    @property
    def size(self) -> int:
        """The bytes of its results."""
        return self.job.result_bytes + sum(map(size_of, self.job.refs))

    def keep_on_disk(self) -> bool:
        """Save the results for a later kernel, and return whether that has worked. This blocks."""
        job = self.job
        if isinstance(job, EndedMap) or not self.needs_saving:
            return True
        return job.saver.keep(job.labels, job.pieces, job.refs, self.log())

    def _release(self) -> None:
        """Mark the saved run, so that `%rustray attach` does not bring its results to a later kernel."""
        if not isinstance(self.job, EndedMap):
            self.job.saver.release()

    def end(self) -> None:
        self.ended_at = time.time()
        self.ended.set()
        if self.timer is not None:
            self.timer.cancel()  # the timer holds a reference to the cell

    def show(self, notice: Notice, _name: str, _task: Task | None) -> None:
        """Keep the output of one of its tasks, and send it to the kernels that follow it. Any thread can call this."""
        with self._lock:
            self._output.add(notice)
            self._missed += 1
            for channel, number in self._subscribers:
                channel.notify(number, notice)
                if is_connected(channel):
                    self._missed = 0
            if self._subscribers and not self._flush_scheduled:
                self._flush_scheduled = True
                self._loop.call_soon_threadsafe(self._flush)

    def _flush(self) -> None:
        with self._lock:
            self._flush_scheduled = False
            channels = {id(channel): channel for channel, _number in self._subscribers}
        for channel in channels.values():
            channel.flush()

    @contextlib.contextmanager
    def followed(self) -> Iterator[None]:
        """Send the missed and all new output to the running call, until the end of the block.

        Output that an earlier kernel has received is not sent again, because the notebook still shows it.
        """
        call = running.get()
        assert call is not None
        with self._lock:
            entries = self._output.entries
            for notice in islice(entries, max(0, len(entries) - self._missed), None):
                call.notify(notice)
            for notice in self.cached_output:
                call.notify(notice)
                self._output.add(notice)
            self.cached_output = []
            self._missed = 0
            self._subscribers.append((call.channel, call.number))
        call.channel.flush()
        try:
            yield
        finally:
            with self._lock:
                self._subscribers.remove((call.channel, call.number))

    def log(self) -> TaskLog:
        with self._lock:
            return self._output.log()


def _to_refs(session: Session, results: Sequence[Item | bytes]) -> list[ObjectRef]:
    """Return a ref for each saved result of a cell. A result is an `Item` or a packed error."""
    refs = []
    for result in results:
        if isinstance(result, Item):
            buffers = [memoryview(buffer) for buffer in result.buffers]
            refs.append(session.writer.put_pickled(Packed(result.pickle, buffers, [])))
        else:
            refs.append(session.objects.add_error(result))
    return refs


def cached_record(
    session: Session, id: str, layout: Layout, hit: CellHit, loop: asyncio.AbstractEventLoop
) -> RunRecord | None:
    """Load a cell from the cache, or return None if it is no longer there. This blocks, and raises RustRayError."""
    content = hit.load()
    if content is None:
        return None
    record = RunRecord(id, loop)
    report = Report(Status.DONE, [hit.piece])
    record.job = EndedMap(layout, [[None]], report, _to_refs(session, content.results), result_bytes=0)
    record.cached_output = content.output
    return record


class RestoredRecord(RunRecord):
    """The record of a cell or a map that an earlier cell server has saved to the disk."""

    def __init__(
        self, session: Session, stored: StoredRun, loaded: LoadedRun, loop: asyncio.AbstractEventLoop
    ) -> None:
        super().__init__(stored.run.id, loop)
        refs = _to_refs(session, loaded.results)
        self.job = EndedMap(loaded.layout, loaded.labels, loaded.report, refs, stored.size)
        for printed in loaded.output:
            self._output.add(printed)
        self._folder = stored.folder
        self._started = stored.run.started
        self.ended_at = stored.run.started + (stored.run.seconds or 0.0)
        self.ended.set()

    def _release(self) -> None:
        with contextlib.suppress(OSError):
            self._folder.mark(RECEIVED)
            self._folder.mark(RELEASED)
