"""Splits the time of a run into its parts, and finds the causes of a slow run. These are pure functions.

Each rule needs a pattern in the tasks, and not only a long time. So a slow or busy machine does not cause advice.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from rustray.metrics.runs import Costs, FunctionRun, Run
from rustray.text import byte_size, duration

SHARE = 0.25
"""A cause must take at least this share of a run."""
TINY_TASKS = 1000
HANDLING_S = 1e-3
"""RustRay needs far less for a task. Further idle time has another cause, such as a slow program."""
SOME_TASKS = 4
"""Fewer tasks show no pattern."""
STRAGGLER_S, STRAGGLER_FACTOR = 1.0, 5.0
"""A straggler takes at least this time, and this multiple of the mean time of the other tasks."""
SPILLED_BYTES = 1 << 20


class Advice(NamedTuple):
    """`rule` is "tiny tasks", "repeated argument", "straggler", "spilling" or "get in a loop"."""

    rule: str
    text: str


class Split(NamedTuple):
    """The seconds of a run, as the mean over its workers. Their sum is the duration of the run."""

    waiting: float
    starting: float
    imports: float
    pickling: float
    transfer: float
    code: float


def workers_of(run: Run) -> int:
    """Return how many tasks ran at once. Workers of different functions are only known from their total time."""
    busy = sum(function.seconds for function in run.functions.values())
    return max(run.workers, math.ceil(busy / ((run.ended - run.began) or 1.0)))


def split(run: Run) -> Split:
    """Split the duration. The program's own work counts only as far as workers had nothing to do."""
    share, costs, functions = 1 / workers_of(run), Costs(), run.functions.values()
    for function in functions:
        costs.add(function.costs, share)
    busy = share * sum(function.seconds for function in functions)
    idle = max(0.0, run.ended - run.began - busy)
    pickling = min(idle, run.own.unpickling + sum(function.packing for function in functions))
    transfer = min(idle - pickling, run.own.transfer)
    starting = min(idle - pickling - transfer, share * run.starting)
    return Split(
        waiting=idle - pickling - transfer - starting + costs.waiting,
        starting=starting,
        imports=costs.imports,
        pickling=pickling + costs.pickling + costs.unpickling,
        transfer=transfer + costs.transfer,
        code=max(0.0, busy - costs.seconds),
    )


def advise(run: Run, resources: Mapping[str, float]) -> list[Advice]:
    """Return the causes of lost time, with their fixes. `resources` are the totals of the cluster."""
    parts, functions = split(run), run.functions.values()
    advice = [one for function in functions for one in _of_function(function, run, parts, resources)]
    if (on_disk := run.own.on_disk + sum(function.costs.on_disk for function in functions)) >= SPILLED_BYTES:
        text = (
            f"{byte_size(on_disk)} were written to disk or read from it, because the object store was full. Delete "
            "refs that you no longer need, or start the cluster with more object_store_memory."
        )
        advice.append(Advice("spilling", text))
    return advice


def _of_function(
    function: FunctionRun, run: Run, parts: Split, resources: Mapping[str, float]
) -> Iterator[Advice]:
    count, total = function.tasks, run.ended - run.began
    if count < SOME_TASKS:
        return
    tasks = f"{count:,} {'calls' if function.is_actor else 'tasks'} of {function.name}()"
    idle = parts.waiting - sum(each.costs.waiting for each in run.functions.values()) / workers_of(run)
    code = max(0.0, function.seconds - function.costs.seconds)

    def of_total(seconds: float) -> str:
        return f"{duration(seconds)} of {duration(total)}"

    fits_twice = all(resources.get(name, 0.0) >= 2 * amount for name, amount in function.resources.items())
    if (
        function.alone >= 0.75 * count
        and function.alone_s >= SHARE * total
        and not function.is_actor
        and fits_twice
    ):
        yield Advice(
            "get in a loop",
            f"{tasks} ran one at a time, for {of_total(function.alone_s)}, because the program waited for each result. "
            "If they are independent, submit all of them first, and then call rustray.get(refs) once.",
        )
    elif function.tiny >= max(TINY_TASKS, sum(each.tasks for each in run.functions.values()) / 2):
        handling = min(idle, function.tiny * HANDLING_S)
        if handling >= SHARE * total and function.longest_s < STRAGGLER_S:
            fix = (
                "Pass a list of inputs to each call"
                if function.is_actor
                else "Use rustray.map, which sends batches"
            )
            yield Advice(
                "tiny tasks",
                f"{of_total(handling)} went into handling {tasks}, which ran for only "
                f"{duration(code / count)} each. {fix}.",
            )

    unpickling = function.costs.unpickling / workers_of(run)
    lost = min(parts.pickling, unpickling + function.packing)
    if function.repeats >= count / 2 and lost >= SHARE * total:
        step = "unpickling" if 2 * unpickling >= lost else "pickling"
        fix = (
            "Give it to the actor once"
            if function.is_actor
            else "Use rustray.map, which loads it once per worker, and pass it with functools.partial"
        )
        names = " and ".join(function.repeated)
        yield Advice(
            "repeated argument", f"{of_total(lost)} went into {step} {names} for each of {tasks}. {fix}."
        )

    typical = max(0.0, code - function.longest_s) / (count - 1)
    is_long = function.longest_s >= max(STRAGGLER_S, STRAGGLER_FACTOR * typical, 2 * idle / 3)
    if is_long and idle >= SHARE * total and run.workers > 1:
        yield Advice(
            "straggler",
            f"{function.longest} took {duration(function.longest_s)} and the others {duration(typical)} each, so "
            f"workers were idle for {of_total(idle)}. Start it first, or split it into smaller parts.",
        )
