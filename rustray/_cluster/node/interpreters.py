"""Lets the workers on a driver's machine run the driver's Python interpreter.

A cluster often starts with JupyterLab's Python, while a kernel belongs to a project's environment. The kernel's
`sys.path` is not enough for its workers. Installations differ in their built-in modules, shared libraries and `.pth`
files. So such a job gets its own zygote, which forks its workers and its warm zygotes.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket

from rustray._base.model.ids import ClientNumber
from rustray._base.wire.builds import INSTALLATION, changed_files
from rustray._base.wire.messages import Message
from rustray._base.wire.messages.node_zygote import Fork, Preload
from rustray._base.wire.messages.specs import Environment
from rustray._cluster.node import zygote
from rustray._cluster.node.spawner import SHORTAGES, Spawner, WorkerEvents

REAP_PAUSE_S = 0.1


def has_other_interpreter(environment: Environment) -> bool:
    """Return whether the driver of a job is on this machine, with another Python installation than this node."""
    if "is_elsewhere" in environment or "interpreter" not in environment:
        return False
    return environment["interpreter"]["installation"] != INSTALLATION


class Spawners:
    """Passes each request to the `Spawner` of the right interpreter. `pid` and `sock` belong to the node's zygote."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, events: WorkerEvents, pid: int, sock: socket.socket
    ) -> None:
        self._loop = loop
        self._events = events
        self._main = Spawner(loop, events)
        self._main.connect(pid, sock)
        self._by_job: dict[str, JobSpawner] = {}

    def _spawner_for(self, environment: Environment) -> Spawner:
        if not has_other_interpreter(environment):
            return self._main
        job = environment["env"][zygote.JOB_VARIABLE]
        if job not in self._by_job:
            self._by_job[job] = JobSpawner(self._loop, self._events, environment)
        self._by_job[job].ensure_zygote()
        return self._by_job[job]

    def fork(self, fork: Fork, fd: int, adoption: int | None = None) -> None:
        self._spawner_for(fork.environment).fork(fork, fd, adoption)

    def preload(self, preload: Preload, fd: int) -> None:
        self._spawner_for(preload.environment).preload(preload, fd)

    def on_started(self, worker: ClientNumber) -> None:
        for spawner in (self._main, *self._by_job.values()):
            if spawner.is_starting(worker):
                spawner.on_started(worker)

    def end_job(self, job: str) -> None:
        """End what is left of a job without workers."""
        if job in self._by_job:
            # The spawner may be reporting the end of its last worker at this moment.
            self._loop.call_soon(self._by_job.pop(job).close)
        else:
            self._main.end_job(job)

    def end_all_jobs(self) -> None:
        while self._by_job:
            _job, spawner = self._by_job.popitem()
            spawner.close()

    def close(self) -> None:
        self.end_all_jobs()
        self._main.close()


class JobSpawner(Spawner):
    """Starts the workers of one job with its interpreter. If that cannot run, the workers fail instead of waiting."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, events: WorkerEvents, environment: Environment
    ) -> None:
        super().__init__(loop, events)
        self._environment = environment
        self._has_answered = False

    def ensure_zygote(self) -> None:
        """Start the zygote, unless it is running or the next attempt is already planned."""
        if self._zygote is None and self._timer is None:
            self._start_zygote()

    def _start_zygote(self) -> None:
        self._has_answered = False
        if changed := changed_files("cluster"):  # the zygote would load another build
            self._fail_soon(changed)
            return
        try:
            self.connect(*zygote.start_for_job(self._environment))
        except OSError as error:
            if error.errno in SHORTAGES:
                self._delay(f"{error.strerror} ({SHORTAGES[error.errno]})")
            else:
                self._fail_soon(f"{error.strerror}. Restart the program or kernel in a working environment.")

    def _on_messages(self, messages: list[Message]) -> None:
        if messages:
            self._has_answered = True
        super()._on_messages(messages)

    def _replace_zygote(self, end: str) -> None:
        if self._has_answered:
            super()._replace_zygote(end)
        else:
            self._fail_soon(f"It {end}. 'rustray logs' shows its output.")

    def _fail_soon(self, problem: str) -> None:
        # A worker gets its lease after `fork` has returned, and only then has a client that can receive the error.
        self._timer = self._loop.call_later(0, self._fail, problem)

    def _fail(self, problem: str) -> None:
        self._timer = None
        python = self._environment["interpreter"]["executable"]
        for worker in list(self._requests):
            self._drop(worker)
            self._events.on_setup_failed(
                worker, f"the node cannot start {python}, your program's Python. {problem}"
            )
            self._events.on_exited(worker, 1)
        if self._reason:
            self._recover()

    def close(self) -> None:
        super().close()
        if self._reason:
            self._recover()

    def _reap_zygote(self) -> None:
        """Do not wait, because the node continues to serve other jobs."""
        with contextlib.suppress(ChildProcessError):  # `end_children` has reaped it
            pid, _status = os.waitpid(self._zygote_pid, os.WNOHANG)
            if not pid:
                self._loop.call_later(REAP_PAUSE_S, self._reap_zygote)
