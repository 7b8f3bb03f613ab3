"""The measurements of a run: a cell, a map, or a burst of tasks. `text.advice` explains them.

Workers measure the slow steps of a task (`Stopwatch`), and the owner adds them up (`client.runs`). Durations are in
seconds.
"""

from collections import deque
from typing import Literal

from rustray.model.structs import Struct

Step = Literal["imports", "unpickling", "pickling", "transfer", "waiting"]
NOTABLE_S = 1e-4
"""Shorter steps count as the user's code. So small tasks send no measurements."""
NOTABLE_BYTES = 1024
"""Smaller arguments are not timed."""


class Costs(Struct, array_like=True):
    """The time of each `Step`, and the bytes that were written to or read from spilled objects."""

    imports: float = 0.0
    unpickling: float = 0.0
    pickling: float = 0.0
    transfer: float = 0.0
    waiting: float = 0.0
    on_disk: int = 0

    @property
    def seconds(self) -> float:
        return self.imports + self.unpickling + self.pickling + self.transfer + self.waiting

    def add(self, other: "Costs", share: float = 1.0) -> None:
        self.imports += share * other.imports
        self.unpickling += share * other.unpickling
        self.pickling += share * other.pickling
        self.transfer += share * other.transfer
        self.waiting += share * other.waiting
        self.on_disk += other.on_disk


class Stopwatch:
    """Adds up the steps of one task. A step does not include the steps inside it, such as an import in a pickle."""

    def __init__(self) -> None:
        self.costs = Costs()
        self._recent: deque[tuple[float, float]] = deque(maxlen=100)  # the end and the duration of steps

    def add(self, step: Step, began: float, now: float) -> None:
        seconds = max(0.0, now - began - sum(own for end, own in tuple(self._recent) if end > began))
        self._recent.append((now, seconds))
        setattr(self.costs, step, getattr(self.costs, step) + seconds)

    def total(self, spent: float) -> Costs:
        """Return the costs of a task that took `spent` seconds. Imports are sampled, so their time can be too long."""
        costs = Costs()
        costs.add(self.costs, min(1.0, spent / (self.costs.seconds or 1.0)))
        return costs


class FunctionRun(Struct):
    """The finished tasks of one function or method. `seconds` is their time in workers, including their `costs`."""

    name: str
    is_actor: bool
    resources: dict[str, float]
    costs: Costs
    tasks: int = 0  # for a map, its elements
    seconds: float = 0.0
    packing: float = 0.0  # the time in which the program pickled their arguments
    tiny: int = 0  # tasks below `TINY_S`
    alone: int = 0  # tasks for which the program waited before it submitted another one
    alone_s: float = 0.0
    longest: str = ""  # the task or element with the most time in the user's code
    longest_s: float = 0.0
    repeats: int = 0  # tasks with the same large arguments as an earlier task
    repeated: tuple[str, ...] = ()  # the names of these arguments


TINY_S = 2e-4
"""RustRay needs about a tenth of this time to start and end a task."""


class Run(Struct):
    """`began` and `ended` are monotonic times in the owner, and seconds since the epoch in all other processes."""

    kind: Literal["tasks", "cell", "map"]
    began: float
    ended: float
    functions: dict[str, FunctionRun]
    own: Costs  # of the program, while it reads the results
    workers: int = 1  # the most workers that ran one function at once
    starting: float = 0.0  # the sum of the times from the grant of a lease to its first task
    is_running: bool = False
