"""`@rustray.remote` on a function: its options, its environment, and the hash of its code."""

from __future__ import annotations

import functools
import hashlib
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from types import CodeType
from typing import Any, NamedTuple

from rustray import runtime_env as runtime_envs
from rustray import serialization
from rustray.client import session as this_process
from rustray.client import surroundings
from rustray.client.functions import Code, signature_of
from rustray.client.imports import import_key
from rustray.client.objects import ObjectRef
from rustray.client.records import ConcurrencyLimit, Target, num_returns_of, returns_of
from rustray.client.session import Session
from rustray.client.snapshots import Watched
from rustray.client.surroundings import UNCHANGED, Changes
from rustray.errors import OptionError
from rustray.integrations.settings import call_settings
from rustray.model.options import ActorOptions, TaskOptions
from rustray.model.strategies import PlacementGroupSchedulingStrategy, constraint_of
from rustray.runtime_env.variables import for_other_machines
from rustray.serialization.changes import Watch
from rustray.serialization.snapshot import Taken
from rustray.system.files import module_path
from rustray.system.processes import file_system_view, variables_at_start
from rustray.wire.messages.specs import ClassSpec, Environment, InGroup, JobSpec, PlacingSpec
from rustray.wire.security import TOKEN_VARIABLE

KEY_BYTES = 16


class _PickledFunction(NamedTuple):
    """The code that a function shares with its copies from `options()`."""

    session: Session
    max_calls: int | None
    code: Watched


def _no_change() -> None:
    return None


class RemoteFunction:
    """A function that runs on the cluster.

    ``f.remote(...)`` submits a task. ``f.options(num_cpus=2).remote(...)`` changes options for this task. To run the
    function in this process, for example in a debugger, call ``f._function(...)``.
    """

    def __new__(cls, _function: Callable[..., object], options: TaskOptions) -> RemoteFunction:
        return super().__new__(_ReplicatingFunction if options.replicas > 1 else cls)

    def __init__(self, function: Callable[..., Any], options: TaskOptions) -> None:
        functools.update_wrapper(self, function)
        self._function = function
        self._options = options
        qualname = str(getattr(function, "__qualname__", repr(function)))
        self._name: str = options.name or qualname.rpartition("<locals>.")[2]
        returns = num_returns_of(options.num_returns, function)
        self._returns = returns_of(returns, options._generator_backpressure_num_objects)
        if options.cache:
            raise OptionError(
                f"{self._name}(): cache=True is an option of maps, not of single tasks. Remove it here, and use "
                "rustray.map(..., cache=True)."
            )
        self._session: Session | None = None
        self._placement_group: tuple[bytes, bool] | None = None
        self._target: tuple[call_settings.Watch, Target | None] = call_settings.EXPIRED, None
        """The settings of libraries and their class. Threads have their own settings, so this is one value."""
        self._origin: RemoteFunction | None = None  # the function whose `options()` has created this one
        self._pickled: _PickledFunction | None = None  # only the origin has it
        self._fixed: Taken | None = None  # see `_fix`
        self._change: Callable[[], str | None] = _no_change
        self._code: Taken | None = (
            None  # only if its calls need more than their arguments: see `Arguments.pack`
        )
        self._surroundings = -1  # their revision in `_target`
        self._limit: ConcurrencyLimit | None = None
        self._signature, self._least, self._most = signature_of(function)

    def __call__(self, *args: object, **kwargs: object) -> Any:
        raise TypeError(
            f"{self._name}() is a remote function. Call {self._name}.remote(...), and rustray.get() for the result. To "
            f"run it in this process, call {self._name}._function(...)."
        )

    def options(self, **changes: object) -> RemoteFunction:
        """Return the same function with other options.

        The options are listed at `rustray.remote`.

        Example
        -------
        f.options(num_cpus=4, max_retries=0).remote(x)
        """
        changed = RemoteFunction(self._function, self._options.updated(changes))
        changed._origin = self._origin or self
        return changed

    def remote(self, *args: Any, **kwargs: Any) -> Any:
        """Submit a task and return at once.

        An argument that is an `ObjectRef` is replaced by its value before the task starts.

        Returns
        -------
        An `ObjectRef` for `rustray.get`. The option `num_returns` changes this to a list of refs or a generator.

        Raises
        ------
        TypeError: the arguments do not match the function.
        SerializationError: an argument cannot be pickled.

        Example
        -------
        total = add.remote(square.remote(3), 1)
        rustray.get(total)  # 10
        """
        if kwargs or not self._least <= len(args) <= self._most:
            self._check_arguments(args, kwargs)
        session = this_process._current
        (count, mark, seen), target = self._target
        if (
            session is None
            or session is not self._session
            or session.hooks.placement_group != self._placement_group
            or self._surroundings != surroundings.revision
            or count != len(sys.modules)
            or mark() != seen
            or self._change() is not None
        ):
            session, target = self._prepare()
        options = self._options
        return session.tasks.submit(
            target,  # type: ignore[arg-type]
            "",
            args,
            kwargs,
            self._returns,
            options.max_retries,
            options.retry_exceptions,
            self._function,
            None,
            options.timeout,
            self._limit,
            0,
            self._code,
        )

    def _check_arguments(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        if self._signature is not None:
            try:
                self._signature.bind(*args, **kwargs)
            except TypeError as error:
                raise TypeError(
                    f"{self._name}.remote(): {error}. The parameters are {self._signature}."
                ) from None

    def _prepare(self) -> tuple[Session, Target]:
        """Register the function with the session. This is repeated when something that its tasks use changes."""
        session = this_process.auto_init()
        session.check_open()
        revision = surroundings.revision
        code = self._fixed
        if code is None:
            code, watch = self._snapshot(session)
            self._change = watch.change
        settings = call_settings.watch()
        limit = self._options.max_concurrency
        content = code_hash(self._function)
        target = scheduling_class(
            session, code.packed, self._name, self._options, content, limit=limit, recipes=code.recipes
        )
        self._limit = session.tasks.limit_of(self._function, limit)
        self._target = settings, target
        self._code = code if code.generators or code.classes else None
        self._session = session
        self._placement_group = session.hooks.placement_group
        self._surroundings = revision
        session.code.on_expiry(self)
        return session, target

    def _snapshot(self, session: Session) -> Watched:
        origin = self._origin or self
        calls = self._options.max_calls
        pickled = origin._pickled
        if pickled is None or pickled[:2] != (session, calls) or pickled.code.watch.change() is not None:
            taken = session.code.pack(self._function, f"function {self._name}", calls)
            pickled = origin._pickled = _PickledFunction(
                session, calls, session.code.watch(self._function, taken)
            )
            session.code.on_expiry(origin)
        return pickled.code

    def _fix(self) -> Watch:
        """Let all later calls use the present variables. Return what shows that the program has changed them."""
        self._fixed, watch = self._snapshot(this_process.auto_init())
        return watch

    def expire_code(self) -> None:
        self._session = None
        self._pickled = None
        self._code = None
        self._change = _no_change

    def __reduce__(self) -> tuple[object, ...]:
        return RemoteFunction, (self._function, self._options)

    def __repr__(self) -> str:
        return f"RemoteFunction({', '.join((self._name, *self._options.changed()))})"


class _ReplicatingFunction(RemoteFunction):
    """A function with the option `replicas`. It is a separate class, so that other functions stay fast."""

    def remote(self, *args: object, **kwargs: object) -> Any:
        result = super().remote(*args, **kwargs)
        for ref in result if isinstance(result, list) else [result]:
            if isinstance(ref, ObjectRef):
                this_process.current().objects.replicate(ref, self._options.replicas)
        return result


def scheduling_class(
    session: Session,
    code: serialization.Packed,
    name: str,
    options: TaskOptions,
    content: bytes | None = None,
    environment: ClassEnvironment | None = None,
    place: Changes | None = None,
    is_batch: bool = False,
    limit: int | None = None,
    recipes: Sequence[bytes] = (),
) -> Target:
    """Return the scheduling class of a function's tasks, for `Tasks.submit`.

    `content` is the key under which the function's run times are kept: see `code_hash`. By default it is the hash of
    the pickle. `environment` is a result of `class_environment`, and `place` has the changed working directory and
    variables. By default, both come from this process. `is_batch` is described at `Code`. `limit` is the number of
    tasks with this `content` that may run at once in the whole job. `recipes` is described at `Taken`.
    """
    session.backend.check_options(options)
    key = hashlib.sha1(code.pickle, usedforsecurity=False).digest()[:KEY_BYTES]
    if code.refs:
        session.sharing.share(code.refs)
    resources = options.resource_request()
    env, env_key = environment or class_environment(session, options.runtime_env)
    places = placement_fields(session, options)
    place = place or changed_surroundings(session)
    folder = surroundings.folder_number()  # a worker enters the folder only at the start of a lease
    named = repr((session.info["job"], sorted(resources.items()), places, place, folder, limit)).encode()
    class_key = hashlib.sha1(key + env_key + named, usedforsecurity=False).digest()[:KEY_BYTES]
    spec: ClassSpec = {
        "name": name,
        "function": content or key,
        "limit": limit,
        "resources": resources,
        "runtime_env": env,
        "env_key": env_key,
        "import_key": import_key(place),
        "recipes": list(recipes),
        **places,
    }
    return session.backend.function(
        class_key, Code(key, code.pickle, name, tuple(code.refs), place, is_batch), spec
    )


def placement_fields(session: Session, options: TaskOptions | ActorOptions) -> PlacingSpec:
    """Return the fields of a specification that describe the placement and the urgency of tasks or an actor.

    Fields with default values are omitted.
    """
    strategy = options.scheduling_strategy
    spec: PlacingSpec = {}
    constraint = constraint_of(strategy, options.label_selector, options.fallback_strategy)
    if isinstance(strategy, PlacementGroupSchedulingStrategy):
        strategy.check_fits(options.resource_request())
        if strategy.placement_group is not None:
            group = strategy.placement_group.id.binary()
            spec["group"] = InGroup(group, strategy.placement_group_capture_child_tasks)
    elif strategy is None and not constraint:
        if session.hooks.placement_group is not None and session.hooks.placement_group.captures_children:
            constraint = {"group": session.hooks.placement_group.id}
            spec["group"] = session.hooks.placement_group
    if constraint:
        spec["constraint"] = constraint
    if options.priority:
        spec["priority"] = options.priority
    if isinstance(options, TaskOptions):
        if not options.preemptible:
            spec["preemptible"] = False
        if options.max_retries:
            spec["retriable"] = True
    return spec


def driver_environment() -> JobSpec:
    """Return the environment variables, working directory, module path and warning filters for the workers.

    The token of the cluster is omitted, because tasks could read it.
    """
    folder = os.getcwd()
    path = [os.path.abspath(entry) if os.path.exists(entry or folder) else entry for entry in module_path()]
    variables = {name: value for name, value in os.environ.items() if name != TOKEN_VARIABLE}
    environment: Environment = {
        "env": for_other_machines(variables, variables_at_start()),
        "cwd": folder,
        "sys_path": path,
        "runtime_env": None,
        "warnings": runtime_envs.warning_filters(),
        "view": file_system_view(),
    }
    return {"environment": environment, "variables": variables}


def changed_surroundings(session: Session) -> Changes:
    """Return how the working directory, the variables and the settings differ from those of a new worker."""
    changes = UNCHANGED if session.surroundings is None else session.surroundings.changes()
    settings = call_settings.current()
    return changes._replace(settings=settings) if settings else changes


ClassEnvironment = tuple[runtime_envs.PreparedEnv | None, bytes]
"""A prepared runtime environment and its key. (None, b"") is the environment of the job."""


def class_environment(
    session: Session, env: Mapping[str, object] | None, is_detached: bool = False, is_internal: bool = False
) -> ClassEnvironment:
    """Return the environment of a task or actor. Those that a worker submits inherit the worker's environment.

    `is_detached`: the work continues without this program. `is_internal`: it needs none of the program's files.
    """
    info = session.info
    folders, updates = ([], 0) if is_internal or session.is_worker else session.code.modules.for_workers()
    key = info.get("env_key", b"")
    merged: runtime_envs.PreparedEnv | None = info["runtime_env"] if key else None
    if env or folders or updates:
        prepared = runtime_envs.prepare(runtime_envs.RuntimeEnv(env), info["folder"])
        merged = runtime_envs.merge(info.get("runtime_env") or {}, prepared)
        merged = merged or {"env_vars": {}, "cwd": "", "sys_path": []}
        merged = {**merged, "sys_path": [*merged["sys_path"], *folders]}
        key = runtime_envs.key(merged, updates)
    if session.project.program is not None and not is_internal:
        session.project.program.prepare(merged, is_detached)
    return merged, key


def code_hash(function: Callable[..., object]) -> bytes | None:
    """Return the key under which the run times of a function are kept. None for compiled code.

    The key stays the same when a notebook cell runs again. The hash of a pickle would change, because a pickle
    contains file names and line numbers.
    """
    code = getattr(function, "__code__", None)
    if not isinstance(code, CodeType):
        return None
    content = repr((function.__module__, function.__qualname__, code.co_code, code.co_names))
    return hashlib.sha1(content.encode(errors="surrogateescape"), usedforsecurity=False).digest()[:KEY_BYTES]
