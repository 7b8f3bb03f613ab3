"""Records of the client core: objects, tasks, the states of leases, and packed values."""

from __future__ import annotations

import inspect
import marshal
import threading
from collections.abc import Callable, Container, Iterable
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from enum import Enum
from time import monotonic
from typing import Any, NamedTuple, Protocol

from rustray import serialization
from rustray.metrics.histogram import Histogram
from rustray.model.ids import NO_NODE, NodeNumber
from rustray.wire.messages import Dispatcher
from rustray.wire.messages.specs import ActorSpec

PENDING, VALUE, BLOCK, ERROR = range(4)
"""The states of an `Entry`. Messages contain them as numbers."""

_waiters_lock = threading.Lock()
"""Held while a waiter is added or removed. `settle` does not need this lock."""


def wake_all(waiters: Iterable[Callable[[], object]]) -> None:
    """Call all `waiters`, even if some of them raise. Then raise the first error, with notes about the others."""
    first: Exception | None = None
    for wake in waiters:
        try:
            wake()
        except Exception as error:
            if first is None:
                first = error
            else:
                first.add_note(f"Another callback for the same object failed too: {error!r}")
    if first is not None:
        raise first


@dataclass(slots=True, eq=False, repr=False)
class Entry:
    """One object, as this process knows it. `owned` is True if this process has submitted the task or put the value."""

    id: bytes
    owned: bool
    task: Any = None  # the `Task` that creates a pending object
    count: int = 0
    """Number of `ObjectRef` instances, arguments of unfinished tasks, values that contain the object, and views."""
    state: int = PENDING
    payload: Any = None
    """The packed value or error. In the state BLOCK: (segment, offset, size) in shared memory, None if unknown."""
    held: int = 0  # holds that the node counts for this process; each one is released once
    known: bool = False
    """Whether the node knows the object, because its reference or its value has left this process."""
    passed: bool = False  # whether this process may have passed on the borrowed reference
    asked: bool = False  # whether this process has requested the value from the node and has no answer yet
    no_room: bytes | None = None
    """The packed error of the last request if the node had no room for the value."""
    node: NodeNumber = NO_NODE  # in the state BLOCK, the number of another node that has created the value
    reading: bool = False  # whether the node keeps the block in memory for this process
    views: int = 0  # live views into the block
    contains: tuple[Entry, ...] = ()
    """References inside the value. They are counted as long as this entry exists."""
    waiters: list[Callable[[], object]] | None = None
    size: int = 0  # bytes of a result that was created on another node

    @property
    def ready(self) -> bool:
        return self.state != PENDING

    def add_waiter(self, wake: Callable[[], object]) -> None:
        """Call `wake()` when the object is ready. The caller must check `ready` again after this call."""
        with _waiters_lock:
            if self.waiters is None:
                self.waiters = [wake]
            else:
                self.waiters.append(wake)

    def remove_waiter(self, wake: Callable[[], object]) -> None:
        """Undo `add_waiter`. Does nothing if `wake` was already called."""
        with _waiters_lock:
            waiters = self.waiters
            if waiters is not None and wake in waiters:
                waiters.remove(wake)

    def settle(self, state: int, payload: Any) -> None:
        self.payload = payload
        self.state = state
        waiters, self.waiters = self.waiters, None
        if waiters:
            wake_all(waiters)


Place = int | str | bytes
"""Where a call has a reference: the position or keyword of an argument, or the id under which it is in the pickle."""


class Repeat(NamedTuple):
    """What a task stores if it runs again because of a lost result. See `client.lineage`."""

    is_single: bool  # whether the function returns one result, and not a sequence of results
    positions: list[int]  # the results that are needed, in ascending order


@dataclass(slots=True, eq=False, repr=False)
class Task:
    """A call of a remote function or of an actor's method.

    Parameters
    ----------
    number: identifies the task at this client, and is part of the ids of its results.
    target: the `Target`: a scheduling class or an actor.
    function: key of the function's code, or name of the actor's method.
    args: the packed (args, kwargs), b"" for none, or (BLOCK, id) of an object that contains them. A list contains
        positional arguments that need no pickle: see `plain_size`.
    returns: the number of results, or `STREAM` or `GATHERED`.
    retries: how often the task may still be retried; -1 for no limit.
    retry_exceptions: False, True, or a tuple of exception types.
    thread: number of the thread that submitted the task: see `number_of`.
    """

    number: int
    target: Any
    function: Any
    args: Any
    returns: int
    retries: int
    retry_exceptions: Any
    thread: int = 0
    deps: tuple[tuple[Place, Entry], ...] = ()
    """The objects that must be ready before the task starts. They are the last of its `pins`."""
    pins: tuple[Entry, ...] = ()  # entries that the task keeps alive until it has ended
    entries: tuple[Entry, ...] = ()  # the results; none for a stream
    missing: int = 0  # number of arguments that are not ready
    weight: int = 256  # approximate size of its message in bytes
    sent_to: Any = None  # the lease or actor channel; None while the task is waiting in this process
    bound: NodeNumber = NO_NODE  # the number of the node to which its large arguments are being copied
    submitted: float = field(default_factory=monotonic)
    parent: tuple[int, int] | None = None
    """Lease and number of the task in this worker that submitted this one."""
    cancelled: bool = False
    stream: Any = None  # the `Stream` of a generator task
    repeat: Repeat | None = None

    @property
    def ended(self) -> bool:
        if self.stream is not None:
            return bool(self.stream.ended)
        # all() takes four times as long. Cancelling 100,000 tasks reads this property several times for each task.
        for entry in self.entries:
            if entry.state == PENDING:
                return False
        return True

    @property
    def is_running(self) -> bool:
        """Whether a worker runs the task now. The caller has the lock."""
        return self.sent_to is not None and self.target.is_running(self)

    def packed_arguments(self) -> bytes:
        """Return the arguments of an actor's constructor, for `ActorSpec`."""
        return marshal.dumps(self.message()[2:4])

    def message(self) -> tuple[Any, ...]:
        """Return the task as a worker receives it.

        The fields are number, function, args, deps, returns, and whether the task must not run twice. A retried stream
        omits the results that have already arrived. For a repeat, returns is (is_single, [(position, id), ...]).
        """
        deps = [(place, *_dep(place, entry)) for place, entry in self.deps] if self.deps else None
        returns: object = self.returns if self.stream is None else self.stream.wanted
        if self.repeat is not None:
            oids = [entry.id for entry in self.entries]
            returns = self.repeat.is_single, list(zip(self.repeat.positions, oids, strict=True))
        return self.number, self.function, self.args, deps, returns, self.retries == 0


def _dep(place: Place, entry: Entry) -> tuple[int, Any]:
    # The worker asks the node for everything that is not a small value. A block may be moved to disk, or be lost and
    # created again, at any time.
    return (VALUE, entry.payload) if entry.state == VALUE and type(place) is not bytes else (BLOCK, entry.id)


class LeaseState(Enum):
    OPEN = "the worker takes tasks"
    STALLED = "the present task takes long or is suspended: no further tasks until the worker answers"
    BLOCKED = "the present task waits for an object, and the worker has lent its slot"
    REVOKED = "the node wants the worker back as soon as the present task ends"
    CLOSED = "the lease was returned, or the worker has died"


OPEN, STALLED, BLOCKED, REVOKED, CLOSED = LeaseState

STREAM = -1
"""The call returns a generator of references. Each one is available when its value is ready."""
GATHERED = -2
"""The call returns one reference. Its value contains the references of all generated values."""


LIMIT = 1 << 40
"""See `Stream.wanted`."""


def limited(returns: int, ahead: int | None) -> int:
    """Return a number that stands for both the number of results and the limit `ahead` of a generator task.

    The generator waits while `ahead` values are not taken. -1 means no limit. Other tasks keep their number.
    """
    if ahead is None or returns >= 0 or returns == GATHERED:
        return returns
    return STREAM if ahead < 0 else GATHERED - ahead


def count_of(num_returns: Any, function: Any = None) -> int:
    """Return the number of results for the option `num_returns`. If it is None, the kind of `function` decides."""
    if num_returns is None:
        generates = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        return STREAM if generates else 1
    return {"streaming": STREAM, "dynamic": GATHERED}.get(num_returns) or int(num_returns)


@dataclass(slots=True, eq=False, repr=False)
class TaskMetrics:
    """The owner's counters for one function or actor method. See `metrics.functions.Owned`."""

    waits: Histogram = field(default_factory=Histogram)  # seconds from submission to start
    failed: int = 0
    cancelled: int = 0
    retried: int = 0

    def answered(self, first: Task, count: int, elapsed: float, now: float) -> None:
        """Add `count` results that came together. The tasks ran for `elapsed` seconds in total.

        Workers collect results for a millisecond, so the waiting time of the first task is about right for all.
        """
        self.waits.add(max(0.0, now - elapsed - first.submitted), count)

    def take(self) -> tuple[Any, ...] | None:
        """Return (waits, waited, failed, cancelled, retried) since the last call, or None if nothing has happened."""
        if not (self.waits.count or self.failed or self.cancelled or self.retried):
            return None
        taken = (*self.waits.take(), self.failed, self.cancelled, self.retried)
        self.failed = self.cancelled = self.retried = 0
        return taken


class Target(Protocol):
    """The scheduling class or actor that runs tasks."""

    name: str
    kind: str  # "function" or "actor"
    ordered: bool  # whether tasks run in the order of submission, so that they wait for the arguments of earlier tasks
    is_internal: bool  # whether this is code of RustRay itself, whose tasks are not counted

    def why_not_repeat(self, lost: Container[Entry]) -> str:
        """Return why no task can run here to compute the `lost` objects again, or "" if it can."""

    def enqueue(self, task: Task) -> None: ...
    def retry(self, task: Task) -> None: ...
    def resume(self, task: Task) -> None: ...
    def report_taken(self, task: Task, count: int) -> None: ...
    def interrupt(self, task: Task, force: bool, recursive: bool) -> None: ...
    def is_running(self, task: Task) -> bool: ...
    def name_of(self, task: Task) -> str: ...
    def find(self, number: int) -> Task | None: ...
    def describe(self, task: Task) -> dict[str, Any]: ...
    def metrics_of(self, task: Task) -> TaskMetrics: ...


INLINE_LIMIT = 100 * 1024
"""Values of this size in bytes or more are stored in shared memory. Ray has the same limit."""
UNKNOWN_BYTES = 1 << 20
"""Assumed size of a large object whose size this process does not know."""
Packed = bytes | tuple[bytes, tuple[bytes, ...]]
"""A pickle, or a pickle with its out-of-band buffers."""


def inline(packed: serialization.Packed) -> Packed:
    if packed.buffers:
        return packed.pickle, tuple(bytes(buffer) for buffer in packed.buffers)
    return packed.pickle


NUMBERS = frozenset({int, float, bool, type(None)})
"""The types of the most frequent small values. They are pickled directly."""
MAX_PLAIN = 256
"""Maximum length of a plain text, and maximum number of plain arguments."""


def plain_size(values: tuple[Any, ...]) -> int:
    """Return the approximate bytes of `values` in a message, or -1 if they must be pickled.

    Messages can contain numbers and short texts themselves. These values cannot change while their task waits.
    """
    size = 0
    for value in values:
        kind = type(value)
        if kind is str:
            if len(value) > MAX_PLAIN:
                return -1
            size += len(value)
        elif kind not in NUMBERS or kind is int and value.bit_length() > 64:
            return -1
        size += 8
    return size if len(values) <= MAX_PLAIN else -1


def packed_size(packed: serialization.Packed) -> int:
    size = len(packed.pickle)
    for buffer in packed.buffers:
        size += buffer.nbytes
    return size


# The parts of a session that differ between drivers and workers.


class OutputReceiver:
    """Receives the output of tasks. This base class discards it."""

    def take(
        self, task: Task | None, kind: str, text: str, number: int, pid: int, name: str | None = None
    ) -> None:
        """Receive printed text ("stdout", "stderr") or a Jupyter message as JSON.

        `name` is the name of the function if the task is unknown.
        """

    def tick(self) -> None:
        """Called about ten times a second."""


@dataclass(eq=False, slots=True)
class WorkerHooks:
    """The functions and the state that a worker process adds to its session. A driver has the defaults.

    The functions are passed to the constructor. The worker updates the last four fields while it runs.
    """

    running: Callable[[], Any] = lambda: None
    """Returns the task that the calling thread runs, a `worker.channel.Running`, or None."""
    interrupted: Callable[[], Any] = lambda: None
    """Returns the task that was interrupted last, because it was cancelled, or None."""
    function_name: Callable[[], str | None] = lambda: None
    """Returns the module and the name of the running function, such as "module.Class.method"."""
    lend: Callable[[], AbstractContextManager[None]] | None = None
    """Lends the worker's slot to other tasks while the running task waits."""
    publish: Callable[[str, dict[str, Any]], None] | None = None
    """Shows a Jupyter message in the cell of the running task. Called with type and content."""
    on_background: Callable[[], None] = lambda: None  # the background thread starts to poll
    handlers: Dispatcher[[]] = field(default_factory=Dispatcher)  # for messages from the node
    on_exit_actor: Callable[[], None] = lambda: None  # the hosted actor has called `exit_actor`
    hosted_actor: tuple[bytes, ActorSpec] | None = None  # id and specification
    placement_group: tuple[bytes, bool] | None = None  # its id, and whether it captures child tasks
    cancelled_calls: set[tuple[int, int]] = field(default_factory=set)
    """Calls of the hosted actor that were cancelled while they ran, by client and number."""
