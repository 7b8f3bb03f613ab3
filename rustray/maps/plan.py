"""Decides which elements of a map go into which batch. It has no I/O and no clock.

1. A batch has about `BATCH_S` of work. Its worker ends it early if the elements are slower, and the rest waits again.
2. If one element takes long, the elements behind it go to other workers at once.
3. If a batch is lost with its worker, it runs again in parts. So an element is only blamed for a crash if it ran alone.
4. If the first elements all fail in the same way, the map gives up.

Each element is waiting, in exactly one batch, or ended. It runs again only if its batch was lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Generic, TypeVar

BATCH_S = 0.05
"""A task costs 0.1 ms on RustRay's clusters and 5 ms on engines. A crash repeats at most twice this much work."""
SMALLEST_S = 0.002
"""The last elements are not divided into batches with less work than this."""
MAX_BATCH = 65_536
PARTS = 256
"""A lost batch is divided into this many parts, so two divisions find the element."""
FIRST_ELEMENTS = 10

C = TypeVar("C")


@dataclass(eq=False)
class Batch(Generic[C]):
    """The positions `start` to `stop` of a chunk, which have not ended. Waiting elements have the same form.

    Attributes
    ----------
    largest: the limit for batches of these elements.
    first: the position of the first element that the worker has received.
    is_alone: whether the worker has received only one element.
    stalled: the position of the element that takes long, if the worker has reported one.
    """

    chunk: C
    start: int
    stop: int
    largest: int
    first: int = 0
    is_alone: bool = False
    stalled: int | None = None


class Plan(Generic[C]):
    """The elements of one map that have not ended. Methods return the positions whose results are now final.

    Attributes
    ----------
    waiting: the number of elements that are in no batch.
    """

    def __init__(self, may_batch: bool, may_give_up: bool) -> None:
        self._largest = MAX_BATCH if may_batch else 1
        self._may_give_up = may_give_up
        self._queue: deque[Batch[C]] = deque()
        self._size = self._smallest = 1
        self._first_errors: dict[int, object] = {}
        self.batches: set[Batch[C]] = set()
        self.waiting = 0

    def add(self, chunk: C, count: int) -> None:
        if count:
            self._queue.append(Batch(chunk, 0, count, self._largest))
            self.waiting += count

    @staticmethod
    def window(workers: int) -> int:
        """Return how many batches may exist. They are more than the workers, so that the cluster can add workers."""
        return 2 * max(workers, 1) + 2

    def room(self, workers: int) -> int:
        return max(0, self.window(workers) * self._size - self.waiting)

    def next_batch(self, workers: int) -> Batch[C] | None:
        """Return a batch to submit, if there should be another one. `workers` is the number of busy workers."""
        if not self._queue or len(self.batches) >= self.window(workers):
            return None
        rest = self._queue[0]
        share = -(-self.waiting // max(2, workers))  # at the end, all workers should still have work
        count = min(self._size, max(share, self._smallest), rest.largest, rest.stop - rest.start)
        batch = Batch(rest.chunk, rest.start, rest.start + count, rest.largest, rest.start, count == 1)
        rest.start += count
        if rest.start == rest.stop:
            self._queue.popleft()
        self.waiting -= count
        self.batches.add(batch)
        return batch

    def on_stall(self, batch: Batch[C], finished: int, has_results: bool) -> range:
        """The element after the `finished` ones takes long. `has_results`: the results of those have arrived."""
        start, position = batch.start, min(batch.first + finished, batch.stop - 1)
        batch.stalled = position
        self._return(batch, position + 1, batch.largest)
        if has_results:
            batch.start = position
        return range(start, batch.start)

    def on_outcome(self, batch: Batch[C], finished: int, seconds: float) -> range:
        """The worker has run the first `finished` elements in `seconds`."""
        self.batches.remove(batch)
        self._return(batch, max(batch.start, batch.first + finished), batch.largest)
        if finished and not self._may_give_up:
            rate = finished / max(seconds, 1e-9)
            self._size = max(1, min(self._largest, int(BATCH_S * rate)))
            self._smallest = int(SMALLEST_S * rate)
        return range(batch.start, batch.stop)

    def on_lost(self, batch: Batch[C], overdue: int | None = None) -> range:
        """The task has failed without results. Return the elements that get its error.

        `overdue` is the position of an element that has ignored its time limit. A second run would take as long again.
        """
        self.batches.remove(batch)
        if batch.is_alone:
            return range(batch.start, batch.stop)
        if overdue is not None and batch.start <= overdue < batch.stop:
            self._return(batch, overdue + 1, batch.largest)
            batch.stop = overdue
            self._return(batch, batch.start, batch.largest)
            return range(overdue, overdue + 1)
        self._return(batch, batch.start, -(-(batch.stop - batch.start) // PARTS))
        return range(0)

    def _return(self, batch: Batch[C], position: int, largest: int) -> None:
        """Let the elements from `position` on wait again, before all others."""
        if position < batch.stop:
            self._queue.appendleft(Batch(batch.chunk, position, batch.stop, largest))
            self.waiting += batch.stop - position
            batch.stop = position

    def on_success(self) -> None:
        """An element has a value. Until then, each batch has one element."""
        self._may_give_up = False

    def on_errors(self, kinds: Mapping[int, object]) -> None:
        """Elements have failed. `kinds` has the kind of each error, by the index of its element."""
        self._first_errors |= {index: kind for index, kind in kinds.items() if index < FIRST_ELEMENTS}
        self._may_give_up &= len(set(self._first_errors.values())) <= 1

    @property
    def gives_up(self) -> bool:
        is_hopeless = self._may_give_up and len(self._first_errors) == FIRST_ELEMENTS
        return is_hopeless and bool(self.waiting or self.batches)
