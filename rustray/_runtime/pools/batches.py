"""Runs the chunks of one `Executor.map`. Short chunks share a task: see `maps.plan`."""

from __future__ import annotations

import pickle
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import CancelledError
from functools import partial
from typing import Any, NoReturn

from rustray._base.errors import SessionError, TaskCancelledError
from rustray._base.errors.error_packing import unpack_error
from rustray._base.wire.messages.tasks import Notice, Stall
from rustray._integrations.settings import call_settings
from rustray._runtime.client.records import Task
from rustray._runtime.client.session import auto_init
from rustray._runtime.console.output import output_of
from rustray._runtime.maps import paces
from rustray._runtime.maps.plan import Batch, Plan
from rustray._runtime.maps.records import Outcome, decode
from rustray._runtime.pools.call_queue import CallQueue
from rustray._runtime.pools.running import Call, Function
from rustray._runtime.pools.sending import PackedChunk, name_of
from rustray._runtime.pools.workers import TaskWorkers, Workers

GROUP_S = 0.005
"""Chunks are pickled for this long before they start. So the plan sees all chunks of a small map."""


class BatchedMap:
    """It is in the queue while chunks wait. Each thread that takes it runs one batch. `slots`: see `Plan`."""

    def __init__(
        self, workers: Workers, queue: CallQueue, function: Function, chunksize: int, slots: int
    ) -> None:
        self._workers = workers
        self._stops = workers.stops
        self._queue = queue
        self._session = auto_init()
        self._context = call_settings.snapshot()
        self._function = function
        self._chunks: dict[int, PackedChunk] = {}
        self._count = 0
        self._pace_key = f"{chunksize} calls of {name_of(function)}"
        # An actor must not repeat calls after a crash.
        may_batch = isinstance(workers, TaskWorkers) and workers.may_batch
        self._plan = Plan[None](
            may_batch, may_give_up=False, element_s=paces.recent(self._pace_key), slots=slots
        )
        self._changed = threading.Condition()
        self._results: dict[int, Callable[[], list[Any]]] = {}
        """For each ended chunk, a function that returns its values or raises its error."""
        self._is_queued = False
        self._is_cancelled = False

    def add_all(self, chunks: Iterable[list[Call]], *, is_lazy: bool) -> None:
        """Pickle the chunks, while the first ones already run. With `is_lazy`, the function may change meanwhile."""
        sender = self._workers.sender
        sent = None
        group: list[PackedChunk] = []
        due = time.monotonic() + GROUP_S
        for calls in chunks:
            if is_lazy:
                sent = self._context.run(sender.current, self._function, expects_more=True)
            elif sent is None:
                sent = self._context.run(sender.send, self._function)
            group.append(sender.pack(sent, calls))
            # An iterator may wait for a long time, and even for the calls of its earlier inputs.
            if is_lazy or time.monotonic() > due:
                self._add(group)
                group = []
                due = time.monotonic() + GROUP_S
        self._add(group)

    def _add(self, group: list[PackedChunk]) -> None:
        if not group:
            return
        with self._changed:
            previous = self._chunks.get(self._count - 1)
            # The chunks of a batch must have the same function.
            may_join = previous is not None and previous.sent is group[0].sent
            self._plan.extend(None, range(self._count, self._count + len(group)), may_join=may_join)
            self._chunks.update(enumerate(group, self._count))
            self._count += len(group)
            if not self._is_queued:
                self._queue.add(self)
                self._is_queued = True

    def values(self, deadline: float | None) -> Iterator[Any]:
        """Yield the values in order. Raises TimeoutError at the monotonic time `deadline`."""
        try:
            for position in range(self._count):
                values = self._wait_for(position, deadline)()
                values.reverse()
                while values:
                    yield values.pop()  # this generator must not keep a value
        finally:
            self.cancel()

    def _wait_for(self, position: int, deadline: float | None) -> Callable[[], list[Any]]:
        timeout = None
        if deadline is not None:
            timeout = deadline - time.monotonic()

        def has_ended() -> bool:
            return position in self._results or (self._is_cancelled and not self._plan.batches)

        with self._changed:
            if not self._changed.wait_for(has_ended, timeout):
                raise TimeoutError
            if position not in self._results:
                raise CancelledError
        self._session.project.wait()  # for the files that the chunk has written on another machine
        return self._results.pop(position)

    def cancel(self) -> None:
        with self._changed:
            self._is_cancelled = True
            self._changed.notify_all()

    def run(self) -> None:
        plan = self._plan
        with self._changed:
            self._is_queued = False
            if self._is_cancelled:
                return
            batch = plan.next_batch(workers=len(plan.batches))
            assert batch is not None
            chunks = [self._chunks[position] for position in range(batch.start, batch.stop)]
            self._offer_rest()
        try:
            self._context.copy().run(self._run_batch, batch, chunks)
        except BaseException as error:  # `values` raises it
            with self._changed:
                if isinstance(error, TaskCancelledError | SessionError):
                    batch.is_alone = True  # its chunks must not run again
                for position in plan.on_lost(batch):
                    self._end(position, partial(_raise, error))
        with self._changed:
            if plan.is_empty:
                paces.remember(self._pace_key, plan.element_s)
            self._offer_rest()
            self._changed.notify_all()

    def _run_batch(self, batch: Batch[None], chunks: list[PackedChunk]) -> None:
        if batch.is_alone:
            answer = self._workers.run(self._stops, chunks[0])
            with self._changed:
                self._plan.on_outcome(batch, 1, answer.seconds)
                self._end(batch.start, lambda: answer.values)
            return
        assert isinstance(self._workers, TaskWorkers)
        outcome = self._workers.run_batch(self._stops, chunks, batch.seconds, partial(self._on_notice, batch))
        with self._changed:
            positions = self._plan.on_outcome(batch, len(outcome.values), sum(outcome.seconds))
            self._deliver(batch, positions, outcome)

    def _on_notice(self, batch: Batch[None], notice: Notice, name: str, task: Task | None) -> None:
        """Called in the thread that receives messages."""
        if not isinstance(notice, Stall):
            if (sink := output_of(self._session).sink) is not None:
                sink(notice, name, task)
            return
        with self._changed:
            if batch not in self._plan.batches:
                return
            positions = self._plan.on_stall(batch, notice.position, has_results=notice.before is not None)
            if notice.before is not None:
                self._deliver(batch, positions, pickle.loads(notice.before))
            self._offer_rest()
            self._changed.notify_all()

    def _deliver(self, batch: Batch[None], positions: range, outcome: Outcome) -> None:
        for position in positions:
            offset = position - batch.first
            size = self._chunks[position].size
            self._end(position, partial(_values_of, outcome.values[offset], outcome.errors.get(offset), size))

    def _end(self, position: int, result: Callable[[], list[Any]]) -> None:
        del self._chunks[position]
        self._results[position] = result

    def _offer_rest(self) -> None:
        if self._plan.waiting and not (self._is_queued or self._is_cancelled):
            self._is_queued = True
            self._queue.resume(self)


def _values_of(item: object, error: bytes | None, size: int) -> list[Any]:
    if error is not None:
        raise unpack_error(error)
    if size == 1:
        return [decode(item)]
    return list(decode(item))


def _raise(error: BaseException) -> NoReturn:
    raise error
