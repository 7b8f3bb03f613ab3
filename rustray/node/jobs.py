"""The jobs and the scheduling classes that a node knows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from rustray.errors import RustRayError
from rustray.node.clients import Clients, Setting, WorkerProcess
from rustray.node.worker_pool import WorkerPool
from rustray.wire.frames import Message


@dataclass(slots=True)
class Job:
    """A job with workers on this node. The node keeps an ended job while its detached actors are alive."""

    number: int
    driver: int
    # Environment of the workers: "env", "cwd", "sys_path" and "runtime_env" of the driver, "driver" (its client
    # number), and "session", which all clients of the job receive.
    place: dict[str, Any]
    ended: bool = False


@dataclass(eq=False)
class Jobs:
    """Starts workers for new jobs, and ends the workers of finished jobs.

    Parameters
    ----------
    prestart: number of workers that start with a new job, before its first task.
    welcome: welcome(client, job, place) sends a driver the number of its job.
    """

    _clients: Clients
    _classes: TaskClasses
    _pool: WorkerPool
    _prestart: int
    _welcome: Callable[[int, int, dict[str, Any]], None]
    _head: Callable[[Message], None]
    by_number: dict[int, Job] = field(default_factory=dict, init=False)
    _detached: dict[bytes, int] = field(default_factory=dict, init=False)
    """Detached actors and their jobs."""

    def on_started(self, client: int, number: int, session: dict[str, Any]) -> None:
        driver = self._clients.connected.get(client)
        if driver is None:
            self._head(("job_end", number))
            return
        if driver.job == number:
            return  # the head has sent the message again
        driver.job = number
        place = {key: driver.info.get(key) for key in ("env", "cwd", "sys_path", "runtime_env", "warnings")}
        place |= {"session": session, "driver": client}
        self.by_number[number] = Job(number, client, place)
        self._welcome(client, number, place)
        if driver.info.get("prestart", True):
            for _worker in range(self._prestart):
                setting = Setting(number, b"", 1, ())
                self._pool.put_idle(self._pool.start(setting, place))

    def on_job(self, number: int, driver: int, place: dict[str, Any], ended: bool) -> None:
        self.by_number.setdefault(number, Job(number, driver, {**place, "driver": driver}, ended))

    def on_driver_gone(self, number: int) -> None:
        self._head(("job_end", number))
        self.on_ended(number)

    def on_ended(self, number: int) -> None:
        """The job has ended. Its workers end too, except the workers that its detached actors need."""
        job = self.by_number.get(number)
        if job is None or job.ended:
            return
        job.ended = True
        for worker in list(self._pool.workers.values()):
            if worker.setting.job == number and not self._serves_detached(worker):
                self._end_worker(worker)
        self.forget_if_over(number)

    def _is_over(self, number: int) -> bool:
        return self.by_number[number].ended and number not in self._detached.values()

    def reuse(self, worker: WorkerProcess) -> None:
        if self._is_over(worker.setting.job):
            self._end_worker(worker)  # it was still running for a client of another node
        else:
            self._pool.put_idle(worker)

    def _end_worker(self, worker: WorkerProcess) -> None:
        self._pool.terminate(worker, "job", "was stopped because its job has ended")

    def forget_if_over(self, number: int) -> None:
        if number in self.by_number and self._is_over(number):
            if not any(worker.setting.job == number for worker in self._pool.workers.values()):
                del self.by_number[number]
                self._classes.forget_job(number)
                self._pool.end_job(number)

    # -- detached actors -------------------------------------------------------------------------------

    @property
    def has_detached_actors(self) -> bool:
        """Whether a detached actor of a client of this node is alive."""
        return bool(self._detached)

    def keep_for(self, actor: bytes, number: int) -> None:
        """Keep the job for a detached actor. A restart of the actor needs the job's environment."""
        self._detached[actor] = number

    def on_actor_over(self, actor: bytes) -> None:
        number = self._detached.pop(actor, None)
        if number is not None:
            self.forget_if_over(number)

    def _serves_detached(self, worker: WorkerProcess) -> bool:
        if worker.actor is not None:
            return worker.actor in self._detached
        for number in worker.leases.values():
            client = self._clients.connected.get(number)
            if client is None:
                if not self._clients.is_ours(number) and self.by_number[worker.setting.job].driver != number:
                    return True  # the node of this client returns the lease when the client ends
            elif client.worker is not None and client.worker.actor in self._detached:
                return True
        return False


class TaskClass(NamedTuple):
    """A scheduling class. `spec` is declared in `wire.schema.CLASS`."""

    job: int
    spec: dict[str, Any]


@dataclass(eq=False)
class TaskClasses:
    """The scheduling classes of this node's clients and of its leases.

    The node notifies the head when its clients no longer use a class. The head notifies all nodes when no
    client of the cluster uses the class.
    """

    _clients: Clients
    _head: Callable[[Message], None]
    by_key: dict[bytes, TaskClass] = field(default_factory=dict, init=False)
    _used: dict[int, set[bytes]] = field(default_factory=dict, init=False)
    """The classes that each client of this node uses."""
    _users: Counter[bytes] = field(default_factory=Counter, init=False)
    _refused: dict[bytes, str] = field(default_factory=dict, init=False)
    """Why a class was refused. Demand for such a class is infeasible."""

    def on_class(self, client: int, key: bytes, spec: dict[str, Any]) -> None:
        self._refused.pop(key, None)
        job = self._clients.connected[client].job
        used = self._used.setdefault(client, set())
        if key not in used:
            used.add(key)
            self._users[key] += 1
        self.add(key, job, spec)
        self._head(("class", key, job, spec, client))

    def add(self, key: bytes, job: int, spec: dict[str, Any]) -> None:
        """Keep a class. The head sends it before the first lease."""
        self.by_key[key] = TaskClass(job, spec)

    def on_unused(self, client: int, keys: Iterable[bytes]) -> None:
        """A client no longer uses these classes. If it needs a class later, it sends the class again."""
        used = self._used.get(client, set())
        self._release([key for key in keys if key in used])
        used.difference_update(keys)

    def on_client_gone(self, client: int) -> None:
        self._release(self._used.pop(client, ()))

    def _release(self, keys: Iterable[bytes]) -> None:
        unused = []
        for key in keys:
            self._users[key] -= 1
            if not self._users[key]:
                del self._users[key]
                unused.append(key)
        if unused:
            self._head(("unused", unused))

    def refuse(self, client: int, error: RustRayError, key: bytes, *_spec: Any) -> None:
        """The node or the head refused a class. Its tasks fail with `error`."""
        self._refused[key] = str(error)
        local = self._clients.connected.get(client)
        if local is not None and local.demands.pop(key, 0):
            self._clients.send(client, ("infeasible", key, str(error)))

    def on_unused_everywhere(self, keys: Sequence[bytes]) -> None:
        """No client of the cluster used these classes when the head sent this message."""
        unused = [key for key in keys if key not in self._users]
        jobs = {self.by_key.pop(key).job for key in unused if key in self.by_key}
        for key in unused:
            self._refused.pop(key, None)
        for client in self._clients.connected.values():
            if client.worker is not None and client.worker.actor is None and client.job in jobs:
                self._clients.send(client.client, ("forget", unused))

    def report(self, leased: set[bytes]) -> list[tuple[bytes, int, dict[str, Any], bool]]:
        """Return (key, job, spec, whether a client of this node uses it) for each class, for a new head.

        Classes without a client or a lease here are forgotten, because the new head may not know about them.
        """
        self.by_key = {key: cls for key, cls in self.by_key.items() if key in leased or key in self._users}
        return [(key, cls.job, cls.spec, key in self._users) for key, cls in self.by_key.items()]

    def on_demand(self, client: int, key: bytes, count: int, near: dict[int, int] | None = None) -> None:
        if key not in self._refused:
            demands = self._clients.connected[client].demands
            if count:
                demands[key] = count
            else:
                demands.pop(key, None)
            self._head(("demand", key, client, count, near))
        elif count:
            self._clients.send(client, ("infeasible", key, self._refused[key]))

    def forget_job(self, job: int) -> None:
        for key in [key for key, cls in self.by_key.items() if cls.job == job]:
            del self.by_key[key]
            self._refused.pop(key, None)
