"""The events that `core.MapCore` takes, and the actions that it returns."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from rustray._runtime.client.objects import ObjectRef
    from rustray._runtime.maps.plan import Batch, OutOfMemory
    from rustray._runtime.maps.records import Chunk, Outcome, Piece, Status

# -- events ------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class InputsAdded:
    chunk: Chunk


@dataclass(slots=True)
class InputsAbandoned:
    """The driver has ended, so no further input arrives."""


@dataclass(slots=True)
class Tick:
    """All earlier events are handled, and this many workers have a batch. Only a tick starts batches."""

    workers: int


@dataclass(slots=True)
class BatchBegun:
    """The worker has made the call. Only a map with a rate limit gets this event."""

    batch: Batch[Chunk]


@dataclass(slots=True)
class BatchStalled:
    """The element after the first `finished` ones takes long. `before` has their results, if they could be sent."""

    batch: Batch[Chunk]
    finished: int
    before: Outcome | None


@dataclass(slots=True)
class BatchAnswered:
    """The worker has returned an outcome.

    Attributes
    ----------
    error
        The packed error of the task: see `Outcome.has_raised`.
    is_cancelled
        Whether this error is an interrupt.
    ref
        The ref of an outcome that should stay in the object store.
    is_retryable
        Whether `retry_exceptions` includes the error.
    """

    batch: Batch[Chunk]
    outcome: Outcome
    error: bytes | None = None
    is_cancelled: bool = False
    ref: ObjectRef[Outcome] | None = None
    is_retryable: bool = False


@dataclass(slots=True)
class BatchLost:
    """The task has failed without an outcome.

    Attributes
    ----------
    overdue
        The index of an element that has ignored its time limit.
    is_crash
        Whether the worker has died, and not because of this call's time limit.
    is_retryable
        Whether `retry_exceptions` includes the error.
    out_of_memory
        Set if the batch has one element, and its worker was killed because the memory was full.
    is_infeasible
        Whether no node can run the batch.
    """

    batch: Batch[Chunk]
    error: bytes
    overdue: int | None = None
    is_crash: bool = True
    is_retryable: bool = False
    out_of_memory: OutOfMemory | None = None
    is_infeasible: bool = False


@dataclass(slots=True)
class ThreadsEnded:
    """The threads of an ended call have ended too: see `Outcome.has_threads`."""


@dataclass(slots=True)
class SetupFailed:
    """The worker could not prepare for the batch. All other batches would fail in the same way."""

    batch: Batch[Chunk]
    error: bytes


@dataclass(slots=True)
class StopRequested:
    """The map must end with this status. A cancelled task also causes this event, for example after `cancel_all`."""

    status: Status


@dataclass(slots=True)
class Aborted:
    """RustRay's own code has raised an exception. Elements may be missing, so the map cannot be DONE."""

    error: Exception


@dataclass(slots=True)
class TasksStopped:
    """`StopTasks` is done. The answers that have arrived meanwhile come before this event."""


Event = (
    InputsAdded
    | InputsAbandoned
    | Tick
    | BatchStalled
    | BatchAnswered
    | BatchBegun
    | BatchLost
    | ThreadsEnded
    | Aborted
    | SetupFailed
    | StopRequested
    | TasksStopped
)

# -- actions -----------------------------------------------------------------------------------------------


@dataclass(slots=True)
class Submit:
    """Start the task of a batch. With `is_trial`, it ends at its first error, as no element has a value yet."""

    batch: Batch[Chunk]
    is_trial: bool


@dataclass(slots=True)
class Deliver:
    """Elements have ended. `chunk` has their inputs."""

    piece: Piece
    outcome: Outcome
    chunk: Chunk


@dataclass(slots=True)
class DeliverKnown:
    """Elements have ended without a task, because they have a saved value."""

    piece: Piece


@dataclass(slots=True)
class Note:
    """Show a sentence to the user, once."""

    text: str


@dataclass(slots=True)
class StopTasks:
    """Stop all tasks, and then send `TasksStopped`. This many elements have not ended."""

    unfinished: int


Action = Submit | Deliver | DeliverKnown | Note | StopTasks
