"""Gives tasks on an engine the working directory, environment variables and settings of their submitter.

The rules are the same as for a node on another machine, but a worker gets no copy of the working directory. It enters
the directory only if it can prove that it shares it with the submitter.
"""

from __future__ import annotations

import contextlib
import functools
import os
import threading
import time
import uuid
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from rustray._base.errors import RuntimeEnvSetupError
from rustray._base.runtime_env.variables import OF_MACHINE, for_other_machines
from rustray._base.system.processes import variables_at_start
from rustray._base.wire.messages.specs import Changes, ClassSpec
from rustray._pickling.integrations.settings.task_settings import task_settings
from rustray._runtime.client.process_context import folder_number, working_directory
from rustray._runtime.engines.records import Environment
from rustray._runtime.project import folders

LONG_WAIT_S = 3.0
_OF_ENGINES = ("RAY_", "DASK_")
"""The engines set such variables for their own client, which must not configure a worker."""


@dataclass
class Environments:
    """Creates the environments for the tasks that this process submits.

    Attributes
    ----------
    start
        In the driver, the environment at `init`. In a worker, the environment of the last task.
    runtime_env
        See `Engine.runtime_env`. Its directory and its variables take precedence.
    """

    start: Environment = field(default_factory=Environment)
    runtime_env: Mapping[str, Any] = field(default_factory=dict)
    _proofs: dict[tuple[str, int], str] = field(default_factory=dict)

    @classmethod
    def of_driver(cls, runtime_env: Mapping[str, Any]) -> Environments:
        variables = for_other_machines(os.environ, variables_at_start())
        folder = "" if runtime_env.get("working_dir") else working_directory()
        return cls(Environment(folder, variables=tuple(variables.items())), runtime_env)

    def create(self, changes: Changes, spec: ClassSpec) -> Environment:
        start = self.start
        fixed = set(self.runtime_env.get("env_vars", ()))
        if own := spec.get("runtime_env"):
            fixed.update(own["env_vars"])
        variables = tuple(
            (name, value)
            for name, value in sorted(dict([*start.variables, *changes.variables]).items())
            if not (name in fixed or OF_MACHINE.fullmatch(name) or name.startswith(_OF_ENGINES))
        )
        if not start.folder:
            return Environment(variables=variables, settings=changes.settings)
        folder = changes.folder or start.folder
        return Environment(folder, self._proof(folder), variables, changes.settings)

    def _proof(self, folder: str) -> str:
        if folder == self.start.folder and self.start.proof:
            return self.start.proof
        identity = folder, folder_number()
        if identity not in self._proofs:
            self._proofs[identity] = folders.prove(folder, uuid.uuid4().hex)
        return self._proofs[identity]


@functools.lru_cache(maxsize=64)
def is_shared(environment: Environment) -> bool:
    """In a worker, return whether relative paths mean the same as in the submitter."""
    return bool(environment.folder) and folders.is_shared(environment.folder, environment.proof)


class WorkerEnvironment:
    """The environment of a worker process. A `task` is the lease of its channel.

    1. A Dask worker has several threads, but one environment. So tasks with different environments take turns.
    2. A task that waits for other tasks is paused, and holds up nobody.
    3. When no task is left, the environment is as before, because the worker also runs the user's own Dask tasks.
    """

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._wanted: dict[int, Environment] = {}
        self._running: set[int] = set()
        self._queue: list[int] = []
        self._applied: Environment | None = Environment()
        self._own_folder: str | None = None
        self._own_variables: dict[str, str | None] = {}

    def add(self, task: int, environment: Environment) -> None:
        """Add a paused task."""
        # Two drivers have different proofs for the same folder.
        folder = environment.folder if is_shared(environment) else ""
        with self._changed:
            self._wanted[task] = Environment(
                folder, variables=environment.variables, settings=environment.settings
            )

    def resume(self, task: int, on_long_wait: Callable[[], object]) -> None:
        """In the thread of a task, wait for its turn, and apply its environment. Raises RuntimeEnvSetupError."""

        def has_turn() -> bool:
            ahead = [*self._running, *self._queue[: self._queue.index(task)]]
            return task not in self._wanted or all(
                self._wanted.get(other, wanted) == wanted for other in ahead
            )

        with self._changed:
            wanted = self._wanted.get(task, Environment())
            self._queue.append(task)
            try:
                if not self._changed.wait_for(has_turn, LONG_WAIT_S):
                    on_long_wait()
                    self._changed.wait_for(has_turn)
            finally:
                self._queue.remove(task)
                self._changed.notify_all()
            if task not in self._wanted:
                return  # a thread of the task has outlived it
            self._running.add(task)
            try:
                self._use(wanted)
            except Exception as error:
                raise RuntimeEnvSetupError(
                    f"A worker on {os.uname().nodename} cannot use the working directory or the settings of the "
                    f"program: {error!r}. Keep the directory, and install the same versions of your libraries there."
                ) from None

    def pause(self, task: int) -> bool:
        """Return whether the task has had its turn."""
        with self._changed:
            was_running = task in self._running
            self._running.discard(task)
            self._changed.notify_all()
            return was_running

    def remove(self, task: int) -> None:
        with self._changed:
            self.pause(task)
            self._wanted.pop(task, None)
            self.use_if_free()

    def use_if_free(self) -> None:
        """If no task has its turn, apply the environment of the newest paused task. It may run without `resume`."""
        with self._changed:
            wanted = next(reversed(self._wanted.values()), Environment())
            if not self._running and wanted != self._applied:
                with contextlib.suppress(Exception):  # `resume` raises it in the task that it belongs to
                    self._use(wanted)

    def _use(self, environment: Environment) -> None:
        if environment != self._applied:
            self._applied = None  # it stays after an error
            self._apply(environment)
            self._applied = environment
        task_settings.enter(
            environment.settings
        )  # always, because some libraries have settings for each thread

    def _apply(self, environment: Environment) -> None:
        wanted = self._own_variables | dict(environment.variables)
        self._own_variables = {
            name: self._own_variables.get(name, os.environ.get(name))
            for name, _value in environment.variables
        }
        for name, value in wanted.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        if "TZ" in wanted:
            time.tzset()
        if environment.folder:
            self._own_folder = self._own_folder or working_directory()
            os.chdir(environment.folder)
        elif (folder := self._own_folder) is not None:
            self._own_folder = None
            os.chdir(folder)
