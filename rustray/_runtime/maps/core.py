"""The state machine of one map: `step(event, now)` returns actions. It has no I/O and no clock.

```
 RUNNING ── all elements have ended ─────────────────────────────────────▶ ENDED
    └────── a stop, or the map gives up ──▶ STOPPING ── TasksStopped ──────▲
```

1. An element is delivered at most once. If the map ends as DONE, each element was delivered.
2. Batches start only while the map is RUNNING.
3. Answers still count while the map is STOPPING, so a stop keeps finished work. An interrupted element has not failed.
4. After the end, all events are ignored. A task that could not be stopped may answer at any time.

`plan.Plan` decides which elements form a batch. `job.MapJob` carries out the actions.
"""

from __future__ import annotations

import math
from array import array
from enum import Enum, auto
from typing import TYPE_CHECKING, assert_never

from rustray._base.text.code import kind_of
from rustray._runtime.maps import events
from rustray._runtime.maps.plan import Batch, Plan
from rustray._runtime.maps.records import Chunk, Outcome, Piece, Status

if TYPE_CHECKING:
    from rustray._runtime.client.objects import ObjectRef

ABANDONED = "The kernel ended before it had read all inputs."


class Phase(Enum):
    RUNNING = auto()
    STOPPING = auto()
    ENDED = auto()


TRANSITIONS: dict[Phase, set[Phase]] = {
    Phase.RUNNING: {Phase.STOPPING, Phase.ENDED},
    Phase.STOPPING: {Phase.ENDED},
    Phase.ENDED: set(),
}

PRECEDENCE = (
    Status.RUNNING,
    Status.STOPPED,
    Status.GAVE_UP,
    Status.DONE,
    Status.NOT_LOADED,
    Status.TIMED_OUT,
)
"""If a map has several reasons to end, the last of these is its status."""


class Supply(Enum):
    """Whether further inputs can arrive."""

    OPEN = auto()
    COMPLETE = auto()
    ABANDONED = auto()


class MapCore:
    """Decides what one map does next. `status` is final when `phase` is ENDED."""

    def __init__(self, plan: Plan[Chunk]) -> None:
        self.plan = plan
        self.phase = Phase.RUNNING
        self.supply = Supply.OPEN
        self.status = Status.RUNNING
        self._actions: list[events.Action] = []

    def step(self, event: events.Event, now: float) -> list[events.Action]:
        """Handle an event at the monotonic time `now`."""
        if self.phase is Phase.ENDED:
            return []
        match event:
            case events.Tick():
                self._on_tick(event.workers, now)
            case events.BatchAnswered():
                self._on_answered(event)
            case events.BatchStalled():
                self._on_stalled(event)
            case events.BatchLost():
                self._on_lost(event)
            case events.SetupFailed():
                self._on_setup_failed(event)
            case events.InputsAdded():
                self._on_inputs(event.chunk)
            case events.InputsAbandoned():
                self._on_abandoned()
            case events.StopRequested():
                self._stop(event.status)
            case events.TasksStopped():
                self._end()
            case _:
                assert_never(event)
        actions = self._actions
        self._actions = []
        return actions

    # -- phases ----------------------------------------------------------------------------------------

    def _move(self, phase: Phase) -> None:
        if phase not in TRANSITIONS[self.phase]:
            raise AssertionError(f"A map cannot move from {self.phase.name} to {phase.name}.")
        self.phase = phase

    def _add_reason(self, status: Status) -> None:
        self.status = max(self.status, status, key=PRECEDENCE.index)

    def _stop(self, status: Status) -> None:
        self._add_reason(status)
        if self.phase is Phase.RUNNING:
            self._move(Phase.STOPPING)
            self._actions.append(events.StopTasks(self.plan.unfinished))

    def _end(self) -> None:
        # The last answers may have arrived during a stop.
        if self.supply is Supply.COMPLETE and self.plan.is_empty:
            self._add_reason(Status.DONE)
        else:
            self._add_reason(Status.STOPPED)
        self._move(Phase.ENDED)
        self.plan.clear()

    # -- events ----------------------------------------------------------------------------------------

    def _on_tick(self, workers: int, now: float) -> None:
        if self.phase is not Phase.RUNNING:
            return
        plan = self.plan
        if plan.gives_up:
            self._stop(Status.GAVE_UP)
            return
        plan.on_workers(workers, now)
        while (batch := plan.next_batch(workers)) is not None:
            self._actions.append(events.Submit(batch, is_trial=plan.may_give_up))
        if plan.is_empty and self.supply is not Supply.OPEN:
            self._end()

    def _on_inputs(self, chunk: Chunk) -> None:
        if chunk.is_last and self.supply is Supply.OPEN:
            self.supply = Supply.COMPLETE
        self.plan.add(chunk, len(chunk.indices))
        for piece in chunk.known:
            self.plan.on_success()
            self._actions.append(events.DeliverKnown(piece))

    def _on_abandoned(self) -> None:
        if self.supply is Supply.OPEN:
            self.supply = Supply.ABANDONED
            self._actions.append(events.Note(ABANDONED))

    def _on_stalled(self, event: events.BatchStalled) -> None:
        # On an engine, a notice can arrive after the answer of its task.
        if event.batch not in self.plan.batches:
            return
        positions = self.plan.on_stall(event.batch, event.finished, has_results=event.before is not None)
        if event.before is not None:
            self._deliver(event.batch, positions, event.before)

    def _on_answered(self, event: events.BatchAnswered) -> None:
        outcome = event.outcome
        finished = len(outcome.values)
        if outcome.has_raised:
            # All workers fail to load in the same way, so only the first error is shown.
            is_repeated = outcome.has_failed_to_load and self.status is Status.NOT_LOADED
            if event.is_cancelled or is_repeated or outcome.failed_group:
                finished -= 1
            elif event.error is not None:
                outcome.errors[finished - 1] = event.error
        if finished > len(outcome.errors):
            self.plan.on_success()
        positions = self.plan.on_outcome(event.batch, finished, sum(outcome.seconds), outcome.failed_group)
        self._deliver(event.batch, positions, outcome, event.ref)
        if outcome.changed:
            self._actions.append(events.Note(changed_note(outcome.changed)))
        if outcome.has_failed_to_load:
            self._stop(Status.NOT_LOADED)
        elif event.is_cancelled:
            self._stop(Status.STOPPED)

    def _on_lost(self, event: events.BatchLost) -> None:
        batch = event.batch
        overdue = None
        if event.overdue is not None:
            overdue = batch.chunk.indices.index(event.overdue)
        self._fail(batch, self.plan.on_lost(batch, overdue), event.error)

    def _on_setup_failed(self, event: events.SetupFailed) -> None:
        # One element shows the error. The others count as stopped.
        if self.status is not Status.NOT_LOADED:
            batch = event.batch
            positions = self.plan.on_outcome(batch, finished=batch.start - batch.first + 1, seconds=0.0)
            self._fail(batch, positions, event.error)
            self._stop(Status.NOT_LOADED)

    # -- results ---------------------------------------------------------------------------------------

    def _fail(self, batch: Batch[Chunk], positions: range, error: bytes) -> None:
        """End elements for which no worker has returned an outcome."""
        count = len(positions)
        outcome = Outcome(
            values=[None] * count,
            seconds=array("d", [math.nan]) * count,
            errors=dict.fromkeys(range(count), error),
        )
        batch.first = positions.start
        self._deliver(batch, positions, outcome)

    def _deliver(
        self, batch: Batch[Chunk], positions: range, outcome: Outcome, ref: ObjectRef[Outcome] | None = None
    ) -> None:
        """End the elements at these positions of the chunk. The outcome begins at the position `batch.first`."""
        if not positions:
            return
        chunk = batch.chunk
        errors = {
            chunk.indices[batch.first + offset]: error
            for offset, error in outcome.errors.items()
            if batch.first + offset in positions
        }
        if errors:
            self.plan.on_errors({index: kind_of(error) for index, error in errors.items()})
        part = slice(positions.start, positions.stop)
        piece = Piece(
            chunk.indices[part], ref or outcome, offset=positions.start - batch.first, errors=errors
        )
        self._actions.append(events.Deliver(piece, outcome, chunk, part))


def changed_note(name: str) -> str:
    """`name` is the name of a variable, or a description of several words."""
    what = name if " " in name else f"`{name}`"
    return (
        f"An element has changed {what}, but only in its worker. Your program and other workers do not see the change, "
        "and later elements in this worker do. Return what you need as the element's value."
    )
