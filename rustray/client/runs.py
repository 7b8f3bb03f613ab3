"""Adds up where the time of this client's tasks went, for `rustray.report`.

Each cell and each map is a run of its own. All other tasks belong to a burst, which ends with a pause, a notebook cell
or a report. Small tasks cost one call for each batch of answers.
"""

from __future__ import annotations

import copy
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Literal

from rustray.client import clock
from rustray.client.reactor import Reactor
from rustray.client.records import BLOCK, NUMBERS, Running, Target, Task
from rustray.metrics.functions import OTHER
from rustray.metrics.runs import NOTABLE_S, TINY_S, Costs, FunctionRun, Run, Step, Stopwatch
from rustray.model.ids import is_internal_code
from rustray.serialization import parameter_names
from rustray.wire.messages.tasks import Plain, TasksDone

PAUSE_S = 1.0
"""A burst ends after this time without an unfinished task."""
KEPT = 50
"""The maximum number of cells and maps, and of the functions of a burst."""


def stopwatch_of(task: Running) -> Stopwatch:
    if task.stopwatch is None:
        task.stopwatch = Stopwatch()
    return task.stopwatch


class Runs:
    """The recent runs of one session. Threads add to them without the lock, because a lost measurement does no harm."""

    def __init__(self, reactor: Reactor, running: Callable[[], Running | None]) -> None:
        self._reactor = reactor
        self._running = running
        self._burst: Run | None = None
        self._cut = 0.0  # if this is after the end of the burst, later tasks begin a new one
        self._answered = 0.0  # when the last answer has arrived
        self._separate: dict[bytes, Run] = {}  # the cells and maps, by the key of their target
        self._reported: tuple[float, bool] | None = None
        # For each function of the burst: the large objects of its last slow task, and the identities of its arguments.
        self._objects: dict[str, set[bytes]] = {}
        self._identities: dict[str, dict[int | str, int]] = {}

    # -- steps of the running task, or of the program --------------------------------------------------

    def spend(self, step: Step, began: float) -> None:
        """Count the monotonic time since `began`."""
        if (now := clock.now()) - began < NOTABLE_S:
            return
        if (task := self._running()) is not None:
            stopwatch_of(task).add(step, began, now)
        elif step != "waiting" and (run := self._open_burst()) is not None:
            setattr(run.own, step, getattr(run.own, step) + now - began)
            run.ended = now

    def use_disk(self, size: int) -> None:
        if (task := self._running()) is not None:
            stopwatch_of(task).costs.on_disk += size
        elif (run := self._open_burst()) is not None:
            run.own.on_disk += size

    # -- the tasks of this client ----------------------------------------------------------------------

    def begin(self, kind: Literal["cell", "map"], target: Target, packing: float) -> None:
        """The tasks of `target` are a run. The program has needed `packing` seconds to pickle their variables."""
        self.cut()
        function, now = FunctionRun(target.name, False, {}, Costs(), packing=packing), clock.now()
        run = Run(kind, now - packing, now, {target.name: function}, Costs())
        self._separate = dict([*self._separate.items(), (target.key, run)][-KEPT:])

    def cut(self) -> None:
        """End the burst, unless it has unfinished tasks."""
        if self._open_burst() is not None:
            self._cut = clock.now()

    def _open_burst(self) -> Run | None:
        return self._burst if self._burst is not None and self._cut <= self._burst.ended else None

    def _of(self, task: Task) -> tuple[Run, FunctionRun]:
        target, submitted = task.target, task.submitted
        run = self._separate.get(target.key) or self._burst
        if run is None or run is self._burst and submitted >= self._cut > run.ended:
            run = self._burst = Run("tasks", submitted, submitted, {}, Costs())
            self._objects, self._identities = {}, {}
        elif submitted < run.began:
            run.began = submitted
        name = target.name_of(task) if task.method else target.name
        function = run.functions.get(name)
        if function is None:
            name = name if len(run.functions) < KEPT else OTHER
            resources = getattr(target, "spec", {}).get("resources", {})
            function = run.functions.setdefault(name, FunctionRun(name, target.is_actor, resources, Costs()))
        return run, function

    def on_packed(
        self,
        task: Task,
        args: Sequence[object],
        kwargs: Mapping[str, object],
        signature: Callable[..., object],
    ) -> None:
        """The program has needed a notable time to pickle the arguments of a task."""
        if task.target.is_internal:
            return
        run, function = self._of(task)
        run.ended = clock.now()
        function.packing += run.ended - task.submitted
        if run is self._burst and task.pins:
            places: list[tuple[int | str, object]] = [*enumerate(args), *kwargs.items()]
            now = {place: id(value) for place, value in places if not _is_small(value)}
            before, self._identities[function.name] = self._identities.get(function.name, {}), now
            if self._shared_objects(task, function):
                _count_repeat(
                    function, signature, [place for place in now if before.get(place) == now[place]]
                )
            task.signature = None  # `on_costs` must not count it again

    def on_costs(self, task: Task, costs: Costs) -> None:
        """A worker has measured slow steps of a task."""
        if task.target.is_internal:
            return
        run, function = self._of(task)
        function.costs.add(costs)
        if run is self._burst and costs.unpickling and task.signature is not None:
            shared = self._shared_objects(task, function)
            places = [at for at, entry in task.deps if entry.id in shared and not isinstance(at, bytes)]
            _count_repeat(function, task.signature, places)

    def _shared_objects(self, task: Task, function: FunctionRun) -> set[bytes]:
        """Return the large objects in the arguments that the previous task has also used."""
        before = self._objects.get(function.name, set())
        now = self._objects[function.name] = {entry.id for entry in task.pins if entry.state == BLOCK}
        return before & now

    def on_done(
        self, first: Task, last: Task, done: TasksDone, now: float, workers: int, granted: float
    ) -> None:
        """Answers have arrived from one of `workers` busy workers. `granted` is 0 unless they are its first ones."""
        if first.target.is_internal:
            return
        run, function = self._of(first)
        count, seconds, was_idle = len(done.answers), done.seconds, first.submitted >= self._answered
        run.ended = self._answered = now
        function.seconds += seconds
        if workers > run.workers:
            run.workers = workers
        if granted:
            run.starting += max(0.0, now - seconds - max(granted, first.submitted))
        if run.kind == "map":
            return
        function.tasks += count
        if 0 < seconds < count * TINY_S:
            function.tiny += count
        if was_idle and count == 1 and self._reactor.is_waited_for:
            function.alone += 1
            function.alone_s += now - first.submitted
        if seconds > function.longest_s:  # a worker answers at once after a long task, so it is the last one
            costs = done.answers[-1].costs
            if (code := seconds - (costs.seconds if costs else 0.0)) > function.longest_s:
                function.longest, function.longest_s = _call_text(last, function.name), code

    def on_elements(self, target: Target, count: int, last: int, seconds: float) -> None:
        """Elements of a map have ended. A long element ends its batch, so only the `last` one is compared."""
        if (run := self._separate.get(target.key)) is not None:
            function = run.functions[target.name]
            function.tasks += count
            if seconds > function.longest_s:
                function.longest, function.longest_s = f"Element {last}", seconds

    # -- results ---------------------------------------------------------------------------------------

    def last(self) -> Run | None:
        """Return a copy of the run that has changed last, with times since the epoch. The caller has the lock."""
        run = copy.deepcopy(self._latest())
        if run is not None:
            offset = time.time() - clock.now()
            run.began, run.ended = run.began + offset, run.ended + offset
        return run

    def _latest(self) -> Run | None:
        runs = filter(None, (self._burst, *self._separate.values()))
        return max(runs, key=lambda run: run.ended, default=None)

    def tick(self, unfinished: Collection[str]) -> Run | None:
        """Take the names of functions with unfinished tasks. Return `last`, if it is new. The caller has the lock."""
        burst, run = self._open_burst(), self._latest()
        if (
            burst is not None
            and clock.now() - burst.ended > PAUSE_S
            and all(map(is_internal_code, unfinished))
        ):
            self.cut()
        if run is None:
            return None
        run.is_running = any(name in run.functions for name in unfinished)
        before, self._reported = self._reported, (run.ended, run.is_running)
        return None if before == self._reported else self.last()


def _is_small(value: object) -> bool:
    return type(value) in NUMBERS or isinstance(value, str | bytes) and len(value) < 1000


def _count_repeat(
    function: FunctionRun, signature: Callable[..., object], places: Sequence[int | str]
) -> None:
    function.repeats += bool(places)
    if places and len(places) != len(function.repeated):
        names: dict[int | str, str] = {at: at for at in places if isinstance(at, str)}
        names.update(enumerate(parameter_names(signature)))
        function.repeated = tuple(
            f"`{names[at]}`" if at in names else f"argument {int(at) + 1}" for at in places
        )


def _call_text(task: Task, name: str) -> str:
    if isinstance(task.args, Plain) and not task.deps:
        return f"{name}({', '.join(map(repr, task.args.values))[:100]})"
    return f"One task of {name}()"
