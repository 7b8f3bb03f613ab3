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
from collections.abc import Mapping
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
    """The environment of a worker process. It is as before when no task runs, because the worker has other users."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._entered: list[Environment] = []
        self._own_folder: str | None = None
        self._own_variables: dict[str, str | None] = {}

    def enter(self, environment: Environment) -> None:
        """Call this in the thread of the task. Call `leave` later, also if this raises RuntimeEnvSetupError."""
        with self._lock:
            is_applied = self._entered[-1:] == [environment]
            self._entered.append(environment)
            try:
                if not is_applied:
                    self._apply(environment)
                task_settings.enter(environment.settings)  # some libraries have settings for each thread
            except Exception as error:
                raise RuntimeEnvSetupError(
                    f"A worker on {os.uname().nodename} cannot use the working directory or the settings of the "
                    f"program: {error!r}. Keep the directory, and install the same versions of your libraries there."
                ) from None

    def leave(self, environment: Environment) -> None:
        with self._lock:
            applied = self._entered[-1]
            self._entered.remove(environment)
            remaining = self._entered[-1] if self._entered else Environment()
            if remaining != applied:
                with contextlib.suppress(OSError):  # the folder was deleted
                    self._apply(remaining)
                task_settings.enter(remaining.settings)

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
        if is_shared(environment):
            self._own_folder = self._own_folder or working_directory()
            os.chdir(environment.folder)
        elif (folder := self._own_folder) is not None:
            self._own_folder = None
            os.chdir(folder)
