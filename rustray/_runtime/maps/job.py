"""Owns the tasks of one map. One thread submits batches as `plan.Plan` decides, and collects their results."""

from __future__ import annotations

import dataclasses
import os
import pickle
import queue
import threading
import time
from array import array
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from rustray._base.errors import RustRayError, TaskTimeoutError
from rustray._base.errors.error_packing import pack_system_error, read_summary, unpack_error
from rustray._base.metrics.functions import Owned
from rustray._base.model.ids import task_id
from rustray._base.model.rows import MapRow
from rustray._base.text.code import kind_of
from rustray._base.wire.messages.tasks import Notice, Stall
from rustray._runtime.api.progress import Count, seconds_left
from rustray._runtime.client.cancellation import Stop, Stopped, finish_stop
from rustray._runtime.client.objects import ObjectRef, error_of, is_inline, task_of, value_of, when_ready
from rustray._runtime.client.records import INLINE_LIMIT, Sink, Task
from rustray._runtime.client.scheduling_classes import scheduling_class
from rustray._runtime.client.session import Session
from rustray._runtime.client.tasks import TaskTemplate
from rustray._runtime.maps.plan import Batch, Plan
from rustray._runtime.maps.records import (
    Chunk,
    Elements,
    MapRequest,
    Outcome,
    Piece,
    Report,
    Rows,
    RunningElement,
    Status,
    items_text,
)

LOOK_EVERY_S = 0.1
GROWING_S = 0.01
"""The time between two looks while further workers take batches."""
MANY_BATCHES = 16
"""With more batches, the thread collects their ends for a moment. Waiting batches keep the workers busy meanwhile."""
RECENT_S = 1.0
"""A map expects the speed of the last map with the same code, if that one has ended within this time."""
LINE_OVERDUE_S = 2.5
"""If a worker does not report the line of a long element for this many seconds, its node is asked."""
OLDEST = 3
DISCONNECTED_S = 2.0
"""The program saves results in the cache. If a kernel asks for none for this long, the cell server does it."""


@dataclass(eq=False)
class _Sent:
    """The task of a batch.

    `line` is the line of its long element, as the worker has reported it at the monotonic time `line_at`.
    """

    task: Task | None
    refs: list[ObjectRef]
    line: str = ""
    line_at: float = field(default_factory=time.monotonic)


class _Pace(NamedTuple):
    content: bytes | None
    element_s: float | None
    ended: float


_recent: deque[_Pace] = deque(maxlen=8)
"""The last maps of this process. An optimiser runs the same few functions again and again."""


def _recent_element_s(content: bytes | None) -> float | None:
    earliest = time.monotonic() - RECENT_S
    paces = [pace for pace in list(_recent) if content and pace.content == content and pace.ended > earliest]
    return paces[-1].element_s if paces else None


class MapJob:
    """Runs one map. Any thread may call the public methods.

    Parameters
    ----------
    output
        Receives the output of the elements.
    on_end
        Called in the job's thread when the map has ended.
    keeps
        Keep all labels and results for another kernel. Otherwise they are dropped after their report.

    Attributes
    ----------
    refs
        For a cell without `--map`, its value and the variables of `-o`. They exist once `has_started` is set.
    """

    def __init__(
        self, session: Session, request: MapRequest, output: Sink, on_end: Callable[[], object], keeps: bool
    ) -> None:
        options = request.options
        self._session = session
        self._output = output
        self._on_end = on_end
        self._keeps = keeps
        self._options = options
        self._id = request.id
        self._content = request.content
        self.layout = request.layout
        self._observer = request.observer
        self._cache = request.cache if keeps and request.host == os.uname().nodename else None
        self._target = scheduling_class(
            session,
            request.code,
            self.layout.name,
            options,
            request.content,
            request.environment,
            changes=request.process_context,
            is_batch=True,
            recipes=request.recipes,
        )
        self._limit = session.tasks.limit_of(request.id, options.max_concurrency)
        # These options count or repeat single calls, or forbid a second run after a crash.
        may_batch = options.max_retries != 0 and not (options.retry_exceptions or options.max_calls)
        self._plan = Plan[Chunk](
            may_batch,
            not self.layout.keeps_errors,
            _recent_element_s(request.content),
            self.layout.batch_size or 1,
        )
        self._events: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._sent: dict[Batch[Chunk], _Sent] = {}
        self._unsaved: list[tuple[int, Piece, Outcome, Chunk, slice]] = []
        self._asked = time.monotonic()
        self._notes: dict[str, None] = {}
        self._is_complete = self._is_cut = self._must_stop = False
        self._has_failed_to_load = False
        self._new: list[Piece] = []
        # The numbers of elements, for `_count`.
        self._inputs = self._reused = self._done = self._failed = 0
        self._running = Counter[Any]()
        self._started = self._last_piece = time.monotonic()
        self._changed = threading.Condition()  # guards the following attributes
        self._pieces: list[Piece] = []
        self._dropped = 0
        self._received = 0
        self.labels: list[Sequence[object] | Rows] = []
        self.refs: list[ObjectRef] = []
        self.has_started = threading.Event()
        self._is_late = False
        self.state = Report()
        threading.Thread(target=self._run, name="rustray-map", daemon=True).start()

    def add(self, chunk: Chunk) -> None:
        """Add the next inputs."""
        if self._keeps:
            self.labels.append(chunk.labels)
        self._events.put(partial(self._on_chunk, chunk))

    def abandon(self) -> None:
        """The program has ended. If it has not sent all inputs, the map ends after the others."""
        self._events.put(self._on_abandoned)

    def report(self, received: int, timeout: float) -> Report:
        """Return the state, and the pieces after the first `received` ones. Wait up to `timeout` seconds for some."""
        self._asked = time.monotonic()
        with self._changed:
            # The program has saved the pieces that it has received.
            self._received = received
            if not self._keeps:
                del self._pieces[: received - self._dropped]
                self._dropped = received
            first = received - self._dropped
            self._changed.wait_for(lambda: len(self._pieces) > first or self._has_ended, timeout)
            return dataclasses.replace(self.state, pieces=self._pieces[first:])

    def stop(self) -> Stopped:
        """Stop the map within two seconds. The finished elements stay."""
        self._events.put(partial(setattr, self, "_must_stop", True))
        with self._changed:
            self._changed.wait_for(lambda: self._has_ended)
            return self.state.stopped or Stopped()

    def time_out(self) -> None:
        """Stop a cell that has reached its time limit, without waiting."""
        self._is_late = True
        self._events.put(partial(setattr, self, "_must_stop", True))

    @property
    def _has_ended(self) -> bool:
        return self.state.status is not Status.RUNNING

    @property
    def is_busy(self) -> bool:
        return not self._has_ended and bool(self._plan.waiting or self._sent)

    def drop_results(self) -> None:
        self._pieces = []
        self.labels = []
        self.refs = []

    # -- the thread ------------------------------------------------------------------------------------

    def _run(self) -> None:
        status = Status.STOPPED
        running: list[RunningElement] = []
        try:
            while not (self._must_stop or self._plan.gives_up or self._session.ended):
                running, batches, workers = self._look()
                self._plan.on_workers(workers, time.monotonic())
                count = len(self._sent)
                while (batch := self._plan.next_batch(workers)) is not None:
                    self._submit(batch)
                if self._is_complete and not self._sent:
                    break
                self._publish(
                    running=running,
                    tasks=self._oldest(),
                    batches=batches,
                    window=Plan.window(workers),
                    space=self._plan.space(workers),
                )
                if count > MANY_BATCHES:
                    time.sleep(GROWING_S)
                is_growing = self._plan.waiting and len(self._sent) > count
                self._handle_events(GROWING_S if is_growing else LOOK_EVERY_S)
            if self._plan.gives_up:
                status = Status.GAVE_UP
            running = self._look()[0]
        except Exception as error:  # the program shows it, and still gets the finished elements
            self._notes[f"The map cannot continue: {type(error).__name__}: {error}"] = None
        finally:
            stopped = self._stop_tasks()
            ended = {index for piece in self._new for index in piece.indices} if running else ()
            if self._is_complete and not (self._is_cut or self._plan.waiting or self._plan.batches):
                status = Status.DONE
            if self._has_failed_to_load:
                status = Status.NOT_LOADED
            if self._is_late:
                status = Status.TIMED_OUT
            _recent.append(_Pace(self._content, self._plan.element_s, time.monotonic()))
            self._sent = {}
            self._running.clear()
            self._plan = Plan(may_batch=False, may_give_up=False)
            del self._target  # its code keeps the shared variables
            running = [one for one in running if one.element not in ended]
            self._publish(status=status, running=running, tasks=(), batches=0, stopped=stopped)
            self.has_started.set()
            self._on_end()

    def _handle_events(self, timeout: float) -> None:
        try:
            self._events.get(timeout=timeout)()
            while True:
                self._events.get_nowait()()
        except queue.Empty:
            pass

    def _publish(self, **state: object) -> None:
        self._count("status" in state)
        self._save("status" in state)
        with self._changed:
            self._pieces += self._new
            self._new = []
            self.state = dataclasses.replace(self.state, notes=list(self._notes), **state)  # type: ignore[arg-type]
            self._changed.notify_all()

    def _count(self, is_last: bool) -> None:
        """Count the elements for the dashboard and the metrics, as `state.MapState` does for the card."""
        now = time.monotonic()
        failed = sum(len(piece.errors) for piece in self._new)
        finished = sum(len(piece.indices) for piece in self._new) - failed
        self._done += finished
        self._failed += failed
        if self._new:
            self._last_piece = now
        # An iterable may claim a wrong length.
        expected = self.layout.expected or 0
        has_all = self._is_complete and not self._is_cut
        total = self._inputs if has_all else max(self._inputs, expected)
        count = Count(total, self._done, self._failed, self._running.total())
        seconds = now - self._started + 1e-6
        progress = MapRow(
            done=count.done,
            failed=count.failed,
            cancelled=count.left if is_last else 0,
            running=count.running,
            waiting=0 if is_last else max(0, count.left - count.running),
            total=total,
            rate=(count.done - self._reused) / seconds,
            remaining_s=seconds_left(count, seconds, self._reused, now - self._last_piece),
        )
        if not (has_all or expected or is_last):
            progress["total"] = progress["remaining_s"] = None
        self._session.tasks.count_map(
            self._id,
            Owned(
                self.layout.name,
                progress["waiting"],
                dict(self._running),
                failed=failed,
                cancelled=progress["cancelled"],
                finished=finished,
                map=progress,
            ),
        )

    def _save(self, is_last: bool) -> None:
        """Save the results that no kernel takes. At the end, nobody can wait to see whether one does."""
        self._unsaved = [row for row in self._unsaved if row[0] >= self._received]
        if self._cache is None or not (is_last or time.monotonic() > self._asked + DISCONNECTED_S):
            return
        try:
            for _number, piece, outcome, chunk, part in self._unsaved:
                self._cache.save([self._cache.records(piece, outcome, chunk.keys[part])[0]], chunk.addresses)
            if is_last:
                self._cache.flush()
        except RustRayError as error:
            self._notes[f"Not saved in the cache: {str(error).rstrip('.')}."] = None
        self._unsaved = []

    def _look(self) -> tuple[list[RunningElement], int, int]:
        """Return the elements that are known to run, the number of running batches, and the number of workers."""
        running = []
        runners = set()
        self._running.clear()
        with self._session.objects.lock:
            for batch, sent in self._sent.items():
                task = sent.task
                if task is None or task.sent_to is None:
                    continue
                runners.add(id(task.sent_to))
                if (seconds := task.sent_to.run_s(task)) is None:
                    continue
                self._running[getattr(task.sent_to, "node", 0)] += 1  # an engine does not name the node
                if batch.is_alone or batch.stalled is not None:
                    if min(seconds, time.monotonic() - sent.line_at) > LINE_OVERDUE_S:
                        sent.line = self._session.describer.line_of(task) or sent.line
                    running.append(RunningElement(batch.chunk.indices[batch.stop - 1], seconds, sent.line))
        batches = self._running.total()
        return running, batches, max(batches, len(runners))

    def _oldest(self) -> list[tuple[str, int | None]]:
        tasks = []
        for batch, sent in islice(self._sent.items(), OLDEST):
            if sent.task is not None:
                is_known = batch.is_alone or batch.stalled is not None
                element = batch.chunk.indices[batch.stop - 1] if is_known else None
                tasks.append((task_id(self._session.client, sent.task.number), element))
        return tasks

    def _submit(self, batch: Batch[Chunk]) -> None:
        chunk = batch.chunk
        options = self._options
        elements = Elements(
            map=self._id,
            indices=chunk.indices[batch.start : batch.stop],
            items=chunk.items[batch.start : batch.stop],
            is_plain=chunk.is_plain,
            added=chunk.added,
            seconds=batch.seconds,
            is_trial=self._plan.may_give_up,
            batch_size=self.layout.batch_size,
        )

        # Without refs and code, the standard pickler is enough. It takes a tenth of the time.
        packed = pickle.dumps(elements, 5) if chunk.is_plain and chunk.added is None else elements

        def output(notice: Notice, name: str, task: Task | None) -> None:
            if isinstance(notice, Stall):
                self._events.put(partial(self._on_stall, batch, notice))
            else:
                self._output(notice, name, task)

        template = TaskTemplate(
            returns=1 + len(self.layout.outputs) if self.layout.is_plain_cell else 2,
            retries=options.max_retries if batch.is_alone else 0,
            retry_exceptions=options.retry_exceptions,
            timeout=options.timeout,
            output=output,
            limit=self._limit,
            observer=self._observer,
        )
        refs = self._session.tasks.submit(self._target, template, (packed, chunk.source), {})
        sent = self._sent[batch] = _Sent(task_of(refs[1]), refs)
        if self.layout.is_plain_cell:
            self.refs = refs[1:]
            self.has_started.set()
        if sent.task is not None:
            # Only the worker of a cell can read its variables.
            sent.task.input = "" if self.layout.is_plain_cell else _text(chunk, batch.start, batch.stop)
        when_ready(refs[1], lambda: self._events.put(partial(self._on_ended, batch)))

    def _stop_tasks(self) -> Stopped:
        self._must_stop = True
        if not (self._sent or self._plan.waiting):
            return Stopped()
        unfinished = self._plan.waiting + sum(batch.stop - batch.start for batch in self._plan.batches)
        tasks = [sent.task for sent in self._sent.values() if sent.task is not None]
        stopped = finish_stop(Stop(self._session, tasks), time.monotonic())
        self._handle_events(0)
        # Users count elements. Only one element of each batch was running.
        others = stopped.interrupted + stopped.killed + stopped.left
        return dataclasses.replace(stopped, dropped=max(0, unfinished - others))

    # -- events ----------------------------------------------------------------------------------------

    def _on_chunk(self, chunk: Chunk) -> None:
        self._is_complete |= chunk.is_last
        self._new += chunk.known
        self._inputs += len(chunk.labels)
        self._reused += len(chunk.labels) - len(chunk.indices)
        self._plan.add(chunk, len(chunk.indices))
        if chunk.known:
            self._plan.on_success()

    def _on_abandoned(self) -> None:
        if not self._is_complete:
            self._is_complete = self._is_cut = True
            self._notes["The kernel ended before it had read all inputs."] = None

    def _on_stall(self, batch: Batch[Chunk], stall: Stall) -> None:
        if batch in self._sent:
            self._sent[batch].line = stall.line
            self._sent[batch].line_at = time.monotonic()
            positions = self._plan.on_stall(batch, stall.position, stall.before is not None)
            if stall.before is not None:
                self._finish(batch, positions, pickle.loads(stall.before))

    def _on_ended(self, batch: Batch[Chunk]) -> None:
        sent = self._sent.pop(batch)
        ref = sent.refs[0]
        error = error_of(sent.refs[1])
        if is_cancelled := error is not None and read_summary(error).cancelled:
            self._must_stop = True  # for example by `cancel_all`
        outcome: Outcome | None = None
        if error_of(ref) is None:
            try:
                outcome = value_of(ref)
            except RustRayError as lost:
                error = pack_system_error(lost)
        if outcome is not None:
            if outcome.has_failed_to_load and not self.layout.is_plain_cell:
                # Only the first worker reports this error. The elements of other workers count as stopped.
                is_cancelled |= self._has_failed_to_load
                self._has_failed_to_load = self._must_stop = True
            count = len(outcome.values) - (outcome.has_raised and bool(is_cancelled or outcome.failed_group))
            # The task has succeeded, but the dashboard must show these errors.
            if (task := sent.task) is not None:
                for at, packed in outcome.errors.items():
                    text = _text(batch.chunk, batch.first + at, batch.first + at + 1)
                    self._session.tasks.failures.append((task, packed, text))
            if outcome.has_raised and error is not None:
                outcome.errors[len(outcome.values) - 1] = error
            if count > len(outcome.errors):
                self._plan.on_success()
            positions = self._plan.on_outcome(batch, count, sum(outcome.seconds), outcome.failed_group)
            is_passed_on = not is_inline(ref) and (self._keeps or outcome.size >= INLINE_LIMIT)
            self._finish(batch, positions, outcome, ref if is_passed_on else None)
            if outcome.changed:
                self._notes[changed_note(outcome.changed)] = None
        elif not is_cancelled:
            error = error or error_of(ref)
            assert error is not None
            lost_with = None if read_summary(error).function_name else unpack_error(error)
            index = lost_with.element if isinstance(lost_with, TaskTimeoutError) else None
            if positions := self._plan.on_lost(
                batch, None if index is None else batch.chunk.indices.index(index)
            ):
                batch.first = positions.start
                self._finish(batch, positions, Outcome([None], array("d", [float("nan")]), {0: error}))

    def _finish(
        self, batch: Batch[Chunk], positions: range, outcome: Outcome, ref: ObjectRef | None = None
    ) -> None:
        """Publish final results. A large outcome is passed on as its `ref`."""
        if not positions:
            return
        chunk = batch.chunk
        part = slice(positions.start, positions.stop)
        offset = positions.start - batch.first
        errors = {
            chunk.indices[batch.first + at]: error
            for at, error in outcome.errors.items()
            if batch.first + at in positions
        }
        self._plan.on_errors({index: kind_of(error) for index, error in errors.items()})
        self._new.append(Piece(chunk.indices[part], ref or outcome, offset, errors))
        if self._cache is not None and outcome.reads is not None:
            number = len(self._pieces) + len(self._new) - 1
            self._unsaved.append((number, self._new[-1], outcome, chunk, part))


def _text(chunk: Chunk, start: int, stop: int) -> str:
    """Describe some inputs of a chunk, for `Task.input`."""
    if chunk.source is None:
        return items_text(chunk.items[start:stop])
    return f"element {items_text(chunk.indices[start:stop])}"


def changed_note(name: str) -> str:
    what = name if " " in name else f"`{name}`"
    return (
        f"An element has changed {what}, but only in its worker. Your program and other workers do not see the change, "
        "and later elements in this worker do. Return what you need as the element's value."
    )
