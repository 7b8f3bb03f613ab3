"""What the program, the owner of the tasks and the workers of a map send each other."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from pickle import PickleBuffer
from typing import TYPE_CHECKING, Any, NamedTuple

from rustray import serialization
from rustray.client.inputs import outline
from rustray.client.objects import ObjectRef
from rustray.client.records import INLINE_LIMIT, NUMBERS
from rustray.errors.short_values import short

if TYPE_CHECKING:
    from rustray.api.functions import ClassEnvironment
    from rustray.cache.fingerprints import Key
    from rustray.cache.observer import Reads
    from rustray.client.cancellation import Stopped
    from rustray.client.surroundings import Changes
    from rustray.maps.random_numbers import Seeded
    from rustray.maps.saved import Recorder
    from rustray.model.options import TaskOptions
    from rustray.workspaces.job import Ranks

MAX_TEXT = 1000
"""Longer texts are pickled, so that their size counts."""


class Item:
    """A pickled input or value. Numbers, short texts and tuples of these travel as they are."""

    __slots__ = ("buffers", "pickle", "refs")

    def __init__(self, pickle: bytes, buffers: Sequence[Any], refs: Sequence[Any]) -> None:
        self.pickle, self.buffers, self.refs = pickle, buffers, refs

    @property
    def size(self) -> int:
        return len(self.pickle) + sum(map(len, self.buffers))

    def __reduce__(self) -> tuple[object, ...]:
        buffers = [one if type(one) is bytes else PickleBuffer(one) for one in self.buffers]
        return Item, (self.pickle, buffers, self.refs)


def are_plain(values: Sequence[Any]) -> bool:
    """Return whether `encode` would return all these values as they are. This check is much faster."""
    kinds = {int} if type(values) is range else set(map(type, values))
    return kinds <= NUMBERS or kinds == {str} and max(map(len, values)) <= MAX_TEXT


def encode(value: Any, name: str) -> object:
    """Return a value as it travels. Only a large value still shares memory with the result. `name` is for errors."""
    kind = type(value)
    if kind in NUMBERS or kind is Item or kind is str and len(value) <= MAX_TEXT:
        return value
    if kind is tuple and len(value) < 100:
        for part in value:
            if type(part) not in NUMBERS and (type(part) is not str or len(part) > MAX_TEXT // 10):
                break
        else:
            return value
    item = Item(*serialization.serialize(value, name))
    if item.buffers and item.size < INLINE_LIMIT:
        item.buffers = [bytes(buffer) for buffer in item.buffers]
    return item


def decode(item: object) -> Any:
    """Return the value from `encode`. A ref stands for a large input in the object store."""
    if type(item) is Item:
        return serialization.deserialize(item.pickle, item.buffers)
    return item._table.read(item._entry) if type(item) is ObjectRef else item


def items_text(items: Sequence[object]) -> str:
    """Return the encoded inputs of a batch as `Task.input`."""
    first = items[0]
    first = outline(first.pickle) if isinstance(first, Item) else first
    return short(first) + (f" and {len(items) - 1:,} more" if len(items) > 1 else "")


def refs_in(items: Sequence[Any]) -> list[ObjectRef]:
    if not {Item, ObjectRef} & set(map(type, items)):
        return []
    groups = (
        item.refs if type(item) is Item else (item,) for item in items if type(item) in (Item, ObjectRef)
    )
    return [ref for group in groups for ref in group]


class Point(dict[str, Any]):
    """A point of `rustray.grid`. `rustray.map` passes its entries as keyword arguments."""


class Layout(NamedTuple):
    """How the results of a map are shown.

    Attributes
    ----------
    total: the number of elements, or None for an iterator.
    inputs: the names of the columns for an input. With several names, each input has as many parts.
    outputs: only for a cell, "value" and the variables of `-o`. An element gives a tuple of these, or () to be skipped.
    may_skip: whether the cell contains `continue`.
    keeps_errors: the option errors="keep".
    expected: see `Inputs.expected`.
    is_plain_cell: whether it is a cell without `--map`. Then the outputs are further results of its only task.
    """

    name: str
    total: int | None
    inputs: tuple[str, ...] = ("input",)
    outputs: tuple[str, ...] = ()
    may_skip: bool = False
    keeps_errors: bool = False
    expected: int | None = None
    is_plain_cell: bool = False


@dataclass(frozen=True)
class MapRequest:
    """A request to run a map. The inputs follow in chunks.

    Attributes
    ----------
    code: the pickled `batch.BatchRunner`.
    content: the key of its run times. environment, surroundings: see `api.functions.scheduling_class`.
    cache, host: where a cell server saves results while its kernel is away, and the machine of this cache.
    """

    id: str
    layout: Layout
    code: serialization.Packed
    options: TaskOptions
    content: bytes | None
    environment: ClassEnvironment
    surroundings: Changes
    cache: Recorder | None
    host: str
    observer: int = 0
    ranks: Ranks | None = None  # only for a run in a workspace


@dataclass
class Outcome:
    """What a worker returns for the first elements of a batch. The other elements have not started.

    Attributes
    ----------
    values: the encoded value of each element, or None if it has failed.
    errors: the packed errors, by position.
    has_raised: whether the last element has ended the task with its error, such as a time limit or an interrupt.
    changed: the name of a shared variable that the elements have changed, or "".
    drawn: the numbers of the generators from which an element has drawn, by its index.
    reads: the files of the elements, or None if they were not observed.
    is_plain: whether it is known that no value needs `decode`.
    """

    values: list[object] = field(default_factory=list)
    seconds: array[float] = field(default_factory=lambda: array("d"))
    errors: dict[int, bytes] = field(default_factory=dict)
    has_raised: bool = False
    changed: str = ""
    drawn: dict[int, Sequence[int]] = field(default_factory=dict)
    reads: Reads | None = None
    is_plain: bool = False


class Stall(NamedTuple):
    """Reports that the element at `position` of a batch takes long. No later element of this batch will start.

    `place` is the line that runs. `before` has the earlier elements, if they can be sent in this way.
    """

    position: int
    place: str
    before: Outcome | None


STALL = "map-stall"
"""The kind of a task's output that contains a pickled `Stall`, in base 64. Output is the only way out of a running task
on all backends."""


class Origin(Enum):
    COMPUTED = "computed"
    CACHE = "from the cache"
    EARLIER = "from earlier code"


class Piece(NamedTuple):
    """Finished elements. Their values begin at `offset` in the outcome. `errors` has the packed errors by index."""

    indices: Sequence[int]
    outcome: Outcome | ObjectRef[Outcome]
    offset: int
    errors: dict[int, bytes]
    origin: Origin = Origin.COMPUTED


@dataclass(eq=False)
class Chunk:
    """Consecutive inputs.

    Attributes
    ----------
    labels: for each of these inputs, what a new kernel shows for it, encoded.
    known: the elements that have a value already.
    indices, items: the other elements, and their encoded inputs.
    keys, addresses: only with the cache, see `saved.Recorder`.
    is_plain: whether no item needs `decode`.
    added: the variables for the code of own modules in the items.
    """

    labels: Sequence[object]
    known: list[Piece]
    indices: Sequence[int]
    items: Sequence[object]
    is_plain: bool
    added: Seeded | None = None
    keys: Sequence[Key] = ()
    addresses: dict[int, bytes] = field(default_factory=dict)


class Status(Enum):
    RUNNING = "running"
    DONE = "done"
    """All elements have ended, with a value or an error."""
    STOPPED = "stopped"
    GAVE_UP = "stopped early"
    TIMED_OUT = "timed out"
    LEFT = "left running"
    """The kernel restarts."""


class RunningElement(NamedTuple):
    element: int
    seconds: float
    place: str


@dataclass(frozen=True)
class Report:
    """The state of a map, and its newly finished elements.

    Attributes
    ----------
    running: the elements that run, or that ran at the stop.
    tasks: the ids of the oldest tasks, each with its long element or None.
    batches: the number of running tasks. window: the number of tasks that should exist.
    room: how many more inputs keep the workers busy.
    notes: sentences for the user.
    expected_s: the run time of earlier runs of a cell without `--map`.
    """

    status: Status = Status.RUNNING
    pieces: Sequence[Piece] = ()
    running: Sequence[RunningElement] = ()
    tasks: Sequence[tuple[str, int | None]] = ()
    batches: int = 0
    window: int = 1
    room: int = 1
    notes: Sequence[str] = ()
    stopped: Stopped | None = None
    expected_s: float | None = None
