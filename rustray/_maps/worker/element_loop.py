"""Runs the elements of one batch in a worker, until its deadline. Maps and pools both use this loop."""

import math
import os
import pickle
import threading
from array import array
from collections.abc import Callable, Sequence
from functools import partial
from time import perf_counter
from typing import Any

from rustray._base.errors import RuntimeEnvSetupError
from rustray._base.errors.error_packing import pack_error, pack_system_error
from rustray._base.model.atoms import NUMBERS
from rustray._base.system import cuda, interrupts
from rustray._base.wire.messages.tasks import CallBegun, Stall
from rustray._client.records import INLINE_LIMIT, Running
from rustray._client.session import current
from rustray._fingerprints.files.observer import BatchFiles
from rustray._maps.curves.sender import ELEMENT_S, CurveSender
from rustray._maps.kinds import BatchSampler
from rustray._maps.limits import line_pause_s
from rustray._maps.loops.inner_loops import LoopSampler
from rustray._maps.plan import BATCH_BYTES, CHECKED_FACTOR, SLACK_CHECKS
from rustray._maps.records import Elements, Outcome
from rustray._maps.worker.groups import HAS_DRAWN, rows_of, wrong_result
from rustray._maps.worker.references import is_private
from rustray._pickling.pickler import Series
from rustray._values.encoding import COPIED_BYTES, Item, encode, items_text
from rustray._worker.failures import kept_failures
from rustray._worker.time_limits import frame_of, line_at

STALL_S = 0.2
"""An element that runs for this many seconds is reported, so that other workers can take the elements behind it."""
TINY_S = 1e-4
GROUP = 256
"""Reading the clock takes longer than a tiny call. If the first `GROUP` elements of a batch take less than `TINY_S`
seconds on average, the clock is read only once for every `GROUP` elements. This is unrelated to `batch_size`."""


class ElementLoop:
    """The loop that runs the elements of one batch, and collects their results in `outcome`.

    It starts no further element after its deadline, and the owner queues the remaining ones again. Setting the deadline
    to 0 therefore ends the batch after the current element.

    Meanwhile, another thread calls `_tick` regularly, to report an element that takes long.
    """

    def __init__(
        self, name: str, task: Running, files: BatchFiles | None, elements: Elements, check_s: float = 0.0
    ) -> None:
        # A report of a long element ends its batch, which costs a further check.
        self._stall_s = max(STALL_S, CHECKED_FACTOR * check_s)
        self._files = files
        self._elements = elements
        self._is_trial = elements.is_trial
        self.is_seeded = False
        self.ends_at_error = False
        self.sampler: BatchSampler | None = None
        self.is_encoded = False  # whether the call encodes its values itself
        self.is_first = False  # the first batch of its map in this worker
        self.has_curves = False  # whether a long element sends them
        self.allows_values: Callable[[], bool] = lambda: True
        self._name = name
        self._task = task
        self._thread = threading.get_ident()
        self._lock = threading.Lock()  # keeps `_tick` from reporting after the end of `run`
        blind_s = (CHECKED_FACTOR + SLACK_CHECKS) * check_s
        self._deadline = perf_counter() + (blind_s if elements.seconds == math.inf else elements.seconds)
        self._seen = 0
        self._seen_at = perf_counter()
        self._due = perf_counter() + self._stall_s
        self._has_reported = False
        self._inner_loops: LoopSampler | None = None  # of the present element
        self._curves: CurveSender | None = None  # of the last element, since a long one ends its batch
        self._begun_at = math.inf
        self._timed_until = 0.0
        self._file_errors: dict[int, str] = {}  # by position: the first error about a file that was not sent
        self.outcome = Outcome(copy=task.copy)

    def run(self, call: Callable[[Any], object], items: Sequence[object]) -> BaseException | None:
        """Run the elements, and fill `outcome`. Return the error that ends the task, if there is one."""
        outcome = self.outcome
        values = outcome.values
        ticks = current().on_tick
        what = f"the result of {self._name}()"
        task = self._task
        self._items = items
        self._task.input = items_text(items)
        task.on_file_error = self._on_file_error
        ticks.append(self._tick)
        self._timed_until = perf_counter()
        try:
            if self._elements.batch_size:
                self._run_groups(call, self._elements.batch_size, what)
            else:
                self._run_each(call, what)
        except BaseException as error:  # the caller raises it again
            if len(values) < len(items):
                values.append(None)
                outcome.has_raised = True
            return error
        finally:
            with self._lock:
                self._due = float("inf")
                ticks.remove(self._tick)
                self._send_inner_loops()
                if self._curves is not None:
                    self._curves.close()
                    self._curves = None  # the frames of a failure keep this object
            self._leave_elements()
            self._record_time(self._timed_until)
            outcome.is_plain = {Item, dict, list}.isdisjoint(map(type, values))
        return None

    @interrupts.interruptible  # `call` may be compiled, and a function around it would slow down tiny elements
    def _run_each(self, call: Callable[[Any], object], what: str) -> None:
        """Do the work of `run` without `batch_size`."""
        items, task, outcome = self._items, self._task, self.outcome
        values = outcome.values
        dumps = Series.of_results().dumps
        untimed = 0
        began = last = self._timed_until
        for item in items:
            try:
                value = call(item)
                if task.is_cancelled or self._file_errors:
                    self._refuse_value()
                if type(value) not in NUMBERS:
                    if not self.is_encoded:
                        value = encode(value, what, dumps)
                    if type(value) is Item:
                        self._add_item(value)
            except Exception as error:
                # The task of one element fails, so that `retry_exceptions` and the dashboard see the error.
                if len(items) == 1 or has_failed_to_load(error):
                    raise
                if self.ends_at_error or (self._is_trial and not values) or cuda.is_broken():
                    self._deadline = 0.0
                outcome.errors[len(outcome.values)] = self._pack(error)
                value = None
            values.append(value)
            if untimed and self._deadline:
                untimed -= 1
                continue
            last = self._timed_until = self._record_time(last)
            if last > self._deadline or (self.is_first and self._has_used_files()):
                break
            if len(values) >= GROUP and last - began < TINY_S * len(values):
                untimed = GROUP - 1

    def _on_file_error(self, text: str) -> None:
        self._file_errors.setdefault(len(self.outcome.values), text)

    def _leave_elements(self) -> None:
        if self._task.is_in_order:  # the worker may find text of compiled code only at the end of the task
            self._task.only_element = self._elements.indices[max(0, len(self.outcome.values) - 1)]
        self._task.find_element = self._task.on_file_error = None

    def report_begun(self, after_s: float) -> None:
        """Notify the owner's rate limit after `after_s` seconds that the call has begun, if it still runs."""
        self._begun_at = perf_counter() + after_s

    def _refuse_value(self) -> None:
        """Raise a stop or an error about a missing file again if the user's code has caught it, as `except:` does.

        The value that the code has then returned must not be used as a result.
        """
        if self._task.is_cancelled and self._files is not None:
            # A cell without `--map` may end early in this way.
            raise KeyboardInterrupt("the work was cancelled")
        if text := self._file_errors.get(len(self.outcome.values)):
            raise RuntimeEnvSetupError(f"Your code has caught this error, so its result is not used: {text}")

    def element(self) -> int | None:
        """Return the index of the element that runs, or None for a group of several."""
        first = min(len(self.outcome.values), len(self._elements.indices) - 1)
        group = self._elements.indices[first : first + (self._elements.batch_size or 1)]
        return group[0] if len(group) == 1 else None

    def _run_groups(self, call: Callable[[Any], object], size: int, what: str) -> None:
        """Do the work of `run` with `batch_size`. A failed call ends the task."""
        outcome = self.outcome
        encode_row = partial(encode, name=what, dumps=Series.of_results().dumps)
        for first in range(0, len(self._items), size):
            group = self._items[first : first + size]
            count = len(group)
            began = perf_counter()
            try:
                result = interrupts.call_interruptibly(call, group)
                self._refuse_value()
                error = wrong_result(self._name, result, group)
                values = [None] * count if error else list(map(encode_row, rows_of(result, count)))
            except BaseException as raised:
                if count > 1 and not has_failed_to_load(raised):
                    outcome.failed_group = count
                raise
            # The next call may need the memory of a GPU.
            del result
            if error is not None:
                outcome.errors |= dict.fromkeys(range(first, first + count), self._pack(error))
            if self._files is not None:
                has_drawn = self.is_seeded or self._elements.indices[first] in outcome.drawn
                self._files.end_group(range(first, first + count), HAS_DRAWN if has_drawn else "")
            for value in values:
                if type(value) is Item:
                    self._add_item(value)
            outcome.seconds += array("d", [(perf_counter() - began) / count]) * count
            # This comes last, because `_tick` may report these elements at any time.
            outcome.values += values
            if error is not None or perf_counter() > self._deadline:
                break
            if self.is_first and self._has_used_files():
                break

    def _has_used_files(self) -> bool:
        """Return whether an element of this batch has used a file. A worker's first batch ends then.

        The element may have loaded the file into a variable. That is only noticed after the batch, and then all files
        of the batch count for all elements. If the user repaired one of these files, resume would doubt the whole run.
        """
        return self._files is not None and bool(self._files.elements)

    def _add_item(self, item: Item) -> None:
        size = item.size
        self.outcome.size += size
        # The next element may overwrite the memory of a value that was not copied.
        is_exposed = size >= COPIED_BYTES and not all(map(is_private, item.buffers))
        if is_exposed or self.outcome.size >= BATCH_BYTES:
            self._deadline = 0.0

    def _record_time(self, since: float) -> float:
        """Divide the time among the elements that have ended since then. Return the present time."""
        now = perf_counter()
        seconds = self.outcome.seconds
        count = len(self.outcome.values) - len(seconds)
        if count == 1:
            seconds.append(now - since)
        elif count and self._has_reported:  # the last of these elements has taken long
            seconds.extend([0.0] * (count - 1) + [now - since])
        elif count:
            seconds += array("d", [(now - since) / count]) * count
        return now

    def _pack(self, error: Exception) -> bytes:
        clock = self._task.clock
        if clock is not None and clock.error is error:
            self._deadline = 0.0  # an interrupted worker runs no further element
            return pack_system_error(clock.error)
        current().project.explain(error)
        current().hooks.on_error(error, self._task)
        keep = partial(kept_failures.add, self._task)
        return pack_error(error, self._name, pid=os.getpid(), arguments=self._task.arguments, keep=keep)

    def _tick(self) -> None:
        """Send the notices that are due: that the call has begun, and that the current element takes long.

        A long element also ends the batch, because the owner gives the elements behind it to other workers.
        """
        with self._lock:
            now = perf_counter()
            count = len(self.outcome.values)
            if now >= self._begun_at:
                self._begun_at = math.inf
                self._task.notify(CallBegun())
                self._task.channel.flush()
            if now > self._deadline:
                self._deadline = 0.0  # the loop notices this even while it does not read the clock
            if count != self._seen and self._due != float("inf"):
                self._seen = count
                self._seen_at = now
                self._due = now + self._stall_s
                self._inner_loops = self._inner_loops if self._has_reported else None
            if self._elements.is_in_order:
                self._inner_loops = self._inner_loops or LoopSampler(now)
                self._inner_loops.sample(now, frame_of(self._thread))
            if self.has_curves and self._has_reported and self._due != math.inf:
                self._send_curves(now)
            if now < self._due:
                return
            self._deadline = 0.0
            self._due = now + line_pause_s(now - self._seen_at)
            count = len(self.outcome.values)  # read after the deadline was set, so no later element starts
            line = line_at(frame_of(self._thread))
            before = None
            if count and not self._has_reported and self.allows_values():
                before = self._finished(count)
            self._has_reported = True
            if len(self._items) > 1:
                self._task.input = items_text(self._items[count : count + 1] or self._items)
            self._task.notify(Stall(count, line, before))
            self._send_inner_loops()
            self._task.channel.flush()

    def _send_curves(self, now: float) -> None:
        if self._curves is None and now - self._seen_at >= ELEMENT_S:
            element = self.element()
            if element is not None:  # the lists of a group belong to no single input
                self._curves = CurveSender(self._task, self._thread, {}, first_s=0.0, element=element)
        if self._curves is not None:
            self._curves.tick()

    def _send_inner_loops(self) -> None:
        if self._inner_loops and self._has_reported:
            self._task.notify(self._inner_loops.take(perf_counter()))

    def _finished(self, count: int) -> bytes | None:
        """Return the pickled outcome of the first `count` elements, or None if they need the object store."""
        outcome = self.outcome
        values = outcome.values[:count]
        if outcome.size >= INLINE_LIMIT or any(type(value) is Item and value.refs for value in values):
            return None
        seconds = outcome.seconds + array("d", [0.0]) * GROUP  # the last elements may not be timed yet
        reads = self._files.report(range(count)) if self._files else None
        finished = Outcome(
            values,
            seconds[:count],
            dict(outcome.errors),
            drawn=outcome.drawn.copy(),
            reads=reads,
            size=outcome.size,
            copy=outcome.copy,
        )
        if self.sampler is not None:
            finished.preview = self.sampler.peek(finished, self._elements.indices)
        return pickle.dumps(finished, 5)


def has_failed_to_load(error: BaseException) -> bool:
    """Return whether the factory of `rustray.per_worker` has raised this error."""
    return "_has_failed_to_load" in vars(error)
