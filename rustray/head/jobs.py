"""Jobs, the scheduling classes of their tasks, and the run times of functions."""

from __future__ import annotations

import logging
import marshal
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from rustray.errors import RustRayError, error_packing
from rustray.head import commands, records
from rustray.head.commits import NodeLink, Part, Shared, refusal
from rustray.model.options import job_options
from rustray.scheduler import events

log = logging.getLogger(__name__)

DRIVER_INFO = ("env", "cwd", "sys_path", "runtime_env", "warnings")
"""The fields that the workers of a job need from its driver."""


class Jobs(Part):
    """The jobs of one cluster.

    `on_actor_killed`: called with each actor that died because its job ended.
    """

    def __init__(
        self, shared: Shared, classes: TaskClasses, on_actor_killed: Callable[[bytes], None]
    ) -> None:
        super().__init__(shared)
        self._classes = classes
        self._on_actor_killed = on_actor_killed
        self._ended: set[int] = set()
        """Ended jobs that the scheduler still has, because a detached actor may submit tasks."""

    def restore(self) -> None:
        """Add the jobs of the replicated state to the scheduler of a new leader."""
        for job in self._state.jobs.values():
            if job.end is not None:
                self._ended.add(job.id)
            if job.driver_info:
                try:
                    self._add(job.id, job.options)
                except Exception:  # options of another version
                    log.exception(
                        "job %d continues with default options: cannot read %r", job.id, job.options
                    )
                    self._add(job.id, {})

    def _add(self, job: int, options: dict[str, Any]) -> None:
        self._step(events.JobAdded(job, **options))

    def on_job_start(self, node: str, client: int, info: dict[str, Any]) -> None:
        options = job_options(**(info.get("options") or {}))  # raises before anything is committed
        command = commands.start_job(
            client,
            info.get("name", ""),
            info.get("namespace") or "",
            marshal.dumps({key: info.get(key) for key in DRIVER_INFO}),
            options,
            self._wall(),
        )
        self._nodes.by_name[node].clients.add(client)

        def started(result: dict[str, Any]) -> None:
            if "error" in result:
                raise refusal("This program cannot join the cluster", result)
            job = result["job"]
            link = self._nodes.by_name.get(node)
            if link is None:
                return  # the node was lost, and its jobs end
            self._add(job, options)
            link.jobs.add(job)
            link.send(("job_started", client, job, {"namespace": result["namespace"], "driver": client}))

        self._commits.submit(command, started, retry_on=("busy",))

    def refuse(self, node: str, error: RustRayError, client: int, *_info: Any) -> None:
        self._nodes.to_node(node, ("job_refused", client, error_packing.pack_system_error(error)))

    def introduce(self, link: NodeLink, job: int) -> bool:
        """Send the job to a node that does not know it yet. Return False if the job is over."""
        record = self._state.jobs[job]
        if not record.driver_info:
            return False
        if job not in link.jobs:
            link.jobs.add(job)
            session = {"namespace": record.namespace, "driver": record.client}
            info = {**marshal.loads(record.driver_info), "session": session}
            link.send(("job", job, record.client, info, record.end is not None))
        return True

    def end(self, job: int, cause: str = "its driver has ended") -> None:
        """End a job and its actors, except detached ones."""

        def ended(result: dict[str, Any]) -> None:
            for actor in result.get("killed", ()):
                self._on_actor_killed(actor)
            self._ended.add(job)
            for link in self._nodes.by_name.values():
                if job in link.jobs:
                    link.jobs.discard(job)
                    link.send(("job_ended", job))
            self.forget(job)

        self._commits.submit(commands.end_job(job, self._wall(), cause), ended)

    def forget(self, job: int) -> None:
        """Remove an ended job and its classes from the scheduler, unless one of its actors is alive."""
        living = (actor for actor in self._state.actors.values() if actor.state != records.DEAD)
        if job in self._ended and all(actor.job != job for actor in living):
            self._ended.discard(job)
            self._step(events.JobEnded(job))
            removed = [key for key, each in self._classes.items() if each.job == job]
            self._classes.remove(removed)
            for link in self._nodes.by_name.values():
                link.classes.difference_update(removed)


Spec = dict[str, Any]
"""The description of a scheduling class (`wire.schema.CLASS`)."""


@dataclass(slots=True)
class TaskClass:
    """A scheduling class of tasks. `users` are the nodes whose clients use it."""

    job: int
    spec: Spec
    users: set[str] = field(default_factory=set)


class TaskClasses(dict[bytes, TaskClass]):
    """All scheduling classes of tasks. `unused` has the classes without a client."""

    def __init__(self) -> None:
        super().__init__()
        self.unused: dict[bytes, None] = {}

    def remove(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            self.pop(key, None)
            self.unused.pop(key, None)

    def spec_of(self, key: bytes) -> Spec | None:
        return self[key].spec if key in self else None

    def use(self, key: bytes, node: str) -> None:
        """A client on this node uses the class."""
        if key in self:
            self[key].users.add(node)
            self.unused.pop(key, None)

    def stop_using(self, keys: Iterable[bytes], node: str) -> None:
        """The clients on this node no longer use these classes."""
        for key in keys:
            users = self[key].users if key in self else set()
            if node in users:
                users.discard(node)
                if not users:
                    self.unused[key] = None

    def used_on(self, node: str) -> list[bytes]:
        return [key for key, each in self.items() if node in each.users]


# -- run times -----------------------------------------------------------------------------------------------
# Clients report run times at most a few times a second. Nodes report the memory of busy workers.
# The scheduler uses the estimates for the next tasks of the same function.

MAX_FUNCTIONS = 2_000
"""If there are more functions, functions without recent reports are forgotten."""
FUNCTIONS_SHOWN = 10
MIN_WEIGHT = 0.1
"""The minimum weight of a new task in the mean. So the mean follows changes."""
MEMORY_DECAY = 0.1
"""The memory estimate rises immediately. After each lower report, it falls by this share of the difference."""
MAX_SECONDS, MAX_BYTES = 1e9, 1 << 60


@dataclass(slots=True)
class Estimate:
    """The mean run time of `count` tasks of one function in seconds, and the memory of a worker in bytes.

    Before the first measurement, they are None and 0.
    """

    run_s: float | None = None
    memory: int = 0
    count: int = 0

    def add_tasks(self, count: int, run_s: float) -> None:
        weight = max(count / (self.count + count), 1 - (1 - MIN_WEIGHT) ** count)
        self.run_s = (1 - weight) * (self.run_s or 0.0) + weight * run_s
        self.count += count

    def add_memory(self, size: int) -> None:
        self.memory = max(size, int(self.memory + MEMORY_DECAY * (size - self.memory)))


class RunTimes(Part):
    """The measurements of all functions. A function is identified by a hash of its code (`api.functions`)."""

    def __init__(self, shared: Shared, classes: TaskClasses) -> None:
        super().__init__(shared)
        self._classes = classes
        self._functions: dict[bytes, Estimate] = {}
        """In the order of their latest reports."""

    def estimate(self, spec: dict[str, Any] | None) -> Estimate | None:
        """Return the estimate for tasks of the scheduling class with this spec, or None if its function never ran."""
        return self._functions.get(spec.get("function", b"")) if spec is not None else None

    def on_run_times(self, _node: str, rows: Iterable[tuple[bytes, int, float]]) -> None:
        """A client has measured tasks: (class, number of tasks, total seconds). Invalid rows are ignored."""
        for key, count, seconds in rows:
            if count > 0 and 0 <= seconds <= MAX_SECONDS * count and (function := self._function_of(key)):
                function.add_tasks(count, seconds / count)
                self._update_scheduler(key)

    def on_worker_memory(self, _node: str, rows: Iterable[tuple[bytes, int]]) -> None:
        """The memory of workers has changed: (class that the worker runs, bytes). Invalid rows are ignored."""
        for key, size in rows:
            if 0 < size <= MAX_BYTES and (function := self._function_of(key)):
                function.add_memory(size)
                self._update_scheduler(key)

    def _function_of(self, key: bytes) -> Estimate | None:
        spec = self._classes.spec_of(key)
        if spec is None or not spec.get("function"):
            return None
        function = self._functions.pop(spec["function"], None) or Estimate()
        self._functions[spec["function"]] = function
        if len(self._functions) > MAX_FUNCTIONS:
            del self._functions[next(iter(self._functions))]
        return function

    def _update_scheduler(self, key: bytes) -> None:
        estimate = self.estimate(self._classes.spec_of(key))
        assert estimate is not None
        self._step(events.EstimateChanged(key, estimate.run_s, estimate.memory))

    def functions(self) -> list[dict[str, Any]]:
        """Return the functions of running jobs for `rustray.status`. The function that ran last comes first."""
        specs = {
            spec["function"]: spec
            for spec in (each.spec for each in self._classes.values())
            if spec.get("function")
        }
        latest = [function for function in reversed(self._functions) if function in specs]
        return [
            {"name": specs[function]["name"], "run_s": estimate.run_s, "memory": estimate.memory}
            for function in latest[:FUNCTIONS_SHOWN]
            if (estimate := self.estimate(specs[function])) is not None
        ]

    def expected(self, keys: Iterable[bytes]) -> dict[bytes, float]:
        """Return the mean run time in seconds of each of these classes whose function has run before."""
        estimates = {key: self.estimate(self._classes.spec_of(key)) for key in keys}
        return {
            key: each.run_s for key, each in estimates.items() if each is not None and each.run_s is not None
        }
