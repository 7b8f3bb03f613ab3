"""The functions that users call: `remote`, `get`, `put`, `wait`, `cancel`, `kill` and others.

Names, defaults and behaviour are the same as in Ray Core. So a program for Ray only has to change its import.
"""

# mypy: disable-error-code="overload-overlap"

from __future__ import annotations

import inspect
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Never, Unpack, overload

import rustray._pickling as serialization
from rustray._api import named_values
from rustray._api.actors import ActorClass, ActorHandle, ActorProxy, look_up
from rustray._api.functions import RemoteFunction
from rustray._base.errors import OptionError, RustRayError
from rustray._base.errors.short_values import short
from rustray._base.model import ids, option_checks
from rustray._base.model.option_checks import type_text
from rustray._base.model.options import ActorOptions, NumReturns, TaskOptions
from rustray._base.model.rows import GoneNodeRow, NodeRow
from rustray._base.wire.messages.client_node import CancelObject
from rustray._base.wire.messages.queries import CopyToNodes, FindActor, GetResources, ListGoneNodes, ListNodes
from rustray._base.wire.security import split_address
from rustray._client.cancellation import Stop, Stopped, finish_stop, unfinished_tasks
from rustray._client.objects import ObjectRef, is_owned, task_of
from rustray._client.records import BLOCK, VALUE, Task
from rustray._client.session import Session, auto_init, current
from rustray._client.streams import ObjectRefGenerator
from rustray._console.output import TaskLog, output_of
from rustray._integrations.autoreload import update_on_reload

if TYPE_CHECKING:
    from rustray._api import signatures as typed


@overload
def remote(cls: typed.Cls, /) -> typed.Class[typed.Cls]: ...
@overload
def remote[**P](function: Callable[P, Never], /) -> typed.Function[P, ObjectRef[Any]]: ...
@overload
def remote[**P, T](
    function: Callable[P, Iterator[T] | AsyncIterator[T]], /
) -> typed.Function[P, ObjectRefGenerator[T]]: ...
@overload
def remote[**P, T](function: Callable[P, T], /) -> typed.Function[P, ObjectRef[T]]: ...
@overload
def remote(**options: Unpack[typed.RemoteKeywords]) -> typed.Decorator: ...
@overload
def remote(
    *, num_returns: typed.Several, **options: Unpack[typed.TaskKeywords]
) -> typed.FixedDecorator[typed.Refs]: ...
@overload
def remote(
    *, num_returns: NumReturns, **options: Unpack[typed.TaskKeywords]
) -> typed.FixedDecorator[Any]: ...
def remote(*args: object, **options: object) -> object:
    """Make a remote function or an actor class.

    Use it as a decorator, with or without options. ``f.remote(...)`` runs the function on the cluster and returns an
    `ObjectRef` at once. ``f.options(...)`` changes options for single calls.

    Other Parameters
    ----------------
    num_cpus, num_gpus
        CPUs and GPUs to reserve, such as 2 or 0.5. By default 1 CPU for a task, and none for an actor.
    resources
        Custom resources to reserve, such as {"license": 1}.
    memory
        Memory to reserve, in bytes or as a size such as "8GB". Without it, RustRay measures the memory.
    runtime_env
        Environment variables, files and packages: see `rustray.runtime_env.RuntimeEnv`.
    scheduling_strategy
        "DEFAULT", "SPREAD" or a strategy from `rustray.util.scheduling_strategies`.
    label_selector
        Labels that the node must have, such as {"zone": "a"} or {"zone": "!a"}.
    fallback_strategy
        Further choices if no node has these labels, such as [{"label_selector": {"zone": "b"}}].
    accelerator_type
        Use only nodes with this model of GPU: see `rustray.util.accelerators`.
    max_concurrency
        The number of tasks of a function that may run at a time. For an actor, the number of calls at a time: 1 by
        default, or 1000 for a class with async methods.
    priority
        From -10 to 10. Tasks with a higher priority run first.
    name
        The name in lists and messages. For an actor, also the name for `get_actor`.
    num_returns
        For functions: number of refs that a call returns. A generator function returns a generator of refs.
    max_retries
        For functions: how often a task is retried if its worker dies; 3 by default, -1 for no limit.
    retry_exceptions
        For functions: also retry the task if it raises an exception: True, or a list of exception types.
    timeout
        For functions: seconds that each task may run. Then it is stopped, and `get` raises TaskTimeoutError.
    max_calls
        For functions: end the worker after this many calls, to free memory that a library has leaked.
    preemptible
        For functions: whether this task may be suspended, and may share its CPUs with quick tasks; True by default.
    replicas
        For functions: the number of nodes that keep a large result. So the task need not run again if a node is lost.
    max_restarts, max_task_retries
        For actors: how often the actor restarts, and how often a call is retried, if the process of the actor dies; 0
        by default, -1 for no limit.
    max_pending_calls
        For actors: number of unanswered calls after which another call raises PendingCallsLimitExceeded.
    concurrency_groups
        For actors: number of calls at a time for groups of methods, such as {"io": 4}.
    allow_out_of_order_execution
        For actors: whether later calls can run before a call that waits for its arguments.
    lifetime
        For actors: "detached" keeps the actor when this program ends.
    namespace, get_if_exists
        For actors: where the name is valid, and whether to return an existing actor with this name.

    Raises
    ------
    OptionError
        The function, the class or an option is not allowed.

    Examples
    --------
    >>> @rustray.remote(num_cpus=2)
    ... def square(x):
    ...     return x * x
    >>> rustray.get(square.remote(3))  # 9
    """
    if len(args) == 1 and not options:
        return _make_remote(args[0], {})
    if args or not options:
        raise OptionError(
            "@rustray.remote takes only keyword options. Write @rustray.remote or @rustray.remote(num_cpus=2)."
        )
    return lambda target: _make_remote(target, options)


def _make_remote(target: object, options: dict[str, object]) -> RemoteFunction | ActorClass:
    if inspect.isclass(target):
        if issubclass(target, ActorClass):
            raise OptionError("This class is already an actor class. Use @rustray.remote only once.")
        update_on_reload(ActorClass)
        return ActorClass(target, ActorOptions.build(options))
    if isinstance(target, RemoteFunction | ActorClass):
        raise OptionError(f"{target!r} is already remote. Use .options(...) to change its options.")
    if inspect.iscoroutinefunction(target):
        raise OptionError(
            f"async def {target.__name__}() cannot be a task. Call asyncio.run({target.__name__}()) in a normal "
            "function, or make it a method of an actor. rustray.map also accepts it, without @rustray.remote."
        )
    if not callable(target):
        raise OptionError(f"@rustray.remote is for functions and classes, not for {type_text(target)}.")
    update_on_reload(RemoteFunction)
    return RemoteFunction(target, TaskOptions.build(options))


@overload
def get[T](refs: ObjectRef[T], *, timeout: float | None = None) -> T: ...
@overload
def get[T](refs: Sequence[ObjectRef[T]], *, timeout: float | None = None) -> list[T]: ...
@overload
def get[T](refs: ObjectRefGenerator[T], *, timeout: float | None = None) -> ObjectRefGenerator[T]: ...
@overload
def get(
    refs: str, *, version: int | str | None = None, namespace: str | None = None, timeout: float | None = None
) -> Any: ...
def get(
    refs: object,
    *,
    version: int | str | None = None,
    namespace: str | None = None,
    timeout: float | None = None,
) -> object:
    """Wait for results and return them.

    Parameters
    ----------
    refs
        An `ObjectRef`, a list of them, or the name of a value from ``put(value, name=...)``.
    version, namespace
        For a name, the number or the alias of the version, and the namespace given to `put`.
    timeout
        Maximum number of seconds to wait. None or a negative number means no limit, as in Ray.

    Returns
    -------
    object
        The value, or the list of values in the same order. Large arrays are shared with other processes until you write
        to them. Changes are visible only in this process.

    Raises
    ------
    GetTimeoutError
        A value is not ready after `timeout` seconds.
    TaskError
        The task has raised an exception. The error is also an instance of the type of that exception.
    ObjectNotFoundError
        There is no value with this name or version.

    Examples
    --------
    >>> values = rustray.get([square.remote(x) for x in range(10)], timeout=60)
    """
    session = current()
    if type(refs) is ObjectRef:
        # This is the most frequent call, so it reads the entry itself. The functions for that would slow it down.
        entry = refs._entry
        if refs._table is not session.objects:
            raise refs._table.stale_error("get()")
        if entry.state == VALUE and not session.project.is_receiving:
            return session.reader.value_of(entry)
        if (
            entry.state == BLOCK
            and not session.project.is_receiving
            and (parts := session.reader.block_parts(entry)) is not None
        ):
            session.objects.settle_drops()
            return session.reader.read(*parts)
        return _values(session, (refs,), timeout)[0]
    if isinstance(refs, ObjectRefGenerator):
        return refs  # as in Ray; its items are refs
    # `MapResults`, which this package cannot import. If they are a list of refs, they count as any other list.
    if hasattr(type(refs), "as_completed") and not (
        isinstance(refs, list) and refs and type(refs[0]) is ObjectRef
    ):
        return refs._get(timeout)  # type: ignore[attr-defined]
    if not isinstance(refs, list | tuple):
        if isinstance(refs, str):
            return named_values.get(refs, version, timeout, namespace)
        raise OptionError(
            f"get() takes an ObjectRef or a list of them, not {type_text(refs)}: {short(refs)}."
        )
    _check_refs(refs, session, "get")
    return _values(session, refs, timeout)


def _values(session: Session, refs: Sequence[ObjectRef], timeout: float | None) -> list[object]:
    if timeout is not None and timeout < 0:
        timeout = None
    try:
        values = session.reader.get(refs, timeout)
    except RustRayError as error:
        session.project.wait(timeout)
        # The text of the error contains the traceback of the task. The frames of RustRay itself would only hide it.
        raise error.with_traceback(None) from error.__cause__
    if session.project.is_receiving:
        session.project.wait(timeout)
    return values


def _check_refs(refs: Sequence[object], session: Session, call: str) -> None:
    for ref in refs:
        if type(ref) is not ObjectRef:
            raise TypeError(f"{call}() takes ObjectRefs, but one of them is {type_text(ref)}: {short(ref)}.")
        if ref._table is not session.objects:
            raise ref._table.stale_error(f"{call}()")


def put[T](
    value: T,
    *,
    name: str | None = None,
    namespace: str | None = None,
    keep: int | None = None,
    expect: int | None = None,
    durable: bool | None = None,
    replicas: int | None = None,
) -> ObjectRef[T]:
    """Store a value in the cluster once, so that many tasks can use it.

    Tasks on the same machine read large arrays from shared memory without a copy.

    Parameters
    ----------
    name
        Keep the value under this name when this program ends. ``get(name)`` returns it in any program of the cluster.
        Each new value is the next version of the name: 1, 2, 3 and so on. An unchanged value adds no new version.
    namespace
        Names in different namespaces are independent. By default all programs of the cluster share their names.
    keep
        The number of versions to keep from now on; 10 for a new name.
    expect
        Store the value only if this version is the newest. With 0, store it only if the name does not exist.
    durable
        Also write the value to disk before `put` returns. It outlives the cluster: see docs/named-values.md.
    replicas
        The number of nodes that keep a copy. A named value exists as long as one of these nodes is running. By default,
        `durable` and `replicas` are the same as for the newest version of this name.

    Returns
    -------
    ObjectRef[T]
        An `ObjectRef`. Pass it as an argument to remote functions, or read the value with `get`.

    Raises
    ------
    SerializationError
        The value cannot be pickled.
    ObjectStoreFullError
        Memory and disk are full. The message lists how much the processes hold.
    ConflictError
        The version that `expect` names is not the newest.

    Examples
    --------
    >>> data = rustray.put(large_array)
    >>> results = [analyze.remote(data, step) for step in range(10)]
    """
    if type(value) is ObjectRef:
        raise TypeError("put() takes a value, not an ObjectRef. Pass the ObjectRef itself to tasks.")
    if name is not None:
        return named_values.put(
            value=value,
            name=name,
            namespace=namespace,
            keep=keep,
            expect=expect,
            durable=durable,
            replicas=replicas,
        )
    if durable or keep is not None or expect is not None or namespace is not None:
        raise OptionError(
            "put(): durable=, keep=, expect= and namespace= need name=, for example put(value, name='model')."
        )
    session = auto_init()
    session.check_open()
    if replicas is None or (replicas := option_checks.count(least=1)("replicas", replicas)) == 1:
        return session.writer.put(value)
    ref = session.writer.put_pickled(
        serialization.serialize(value, "the value given to put()"), in_store=True
    )
    nodes = [ids.node_of(session.client)]
    session.requests.query_until_answered(CopyToNodes(ref.binary(), nodes, replicas, [], keep=False))
    session.objects.replicate(ref, replicas)  # replaces lost copies
    return ref


@overload
def wait[T](
    refs: Sequence[ObjectRef[T]],
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> tuple[list[ObjectRef[T]], list[ObjectRef[T]]]: ...
@overload
def wait(
    refs: Sequence[ObjectRef | ObjectRefGenerator],
    *,
    num_returns: int = 1,
    timeout: float | None = None,
    fetch_local: bool = True,
) -> tuple[list[Any], list[Any]]: ...
def wait(
    refs: Sequence[Any], *, num_returns: int = 1, timeout: float | None = None, fetch_local: bool = True
) -> tuple[list[Any], list[Any]]:
    """Wait until some results are ready.

    Parameters
    ----------
    refs
        A list of `ObjectRef`s. It may also contain generators of tasks. A generator is ready when `next` does not
        block.
    num_returns
        Number of results to wait for.
    timeout
        Maximum number of seconds to wait. With 0, return at once.
    fetch_local
        Has no effect. Ray has this parameter.

    Returns
    -------
    tuple[list, list]
        The lists `ready` and `not_ready`, in the order of `refs`. After a timeout, `ready` may have fewer than
        `num_returns`.

    Raises
    ------
    ValueError
        `num_returns` is not between 1 and the number of refs, or a ref occurs twice.

    Examples
    --------
    >>> while refs:
    ...     ready, refs = rustray.wait(refs)
    ...     print(rustray.get(ready[0]))
    """
    session = current()
    if isinstance(refs, ObjectRef) or not isinstance(refs, list | tuple):
        raise TypeError(f"wait() takes a list of ObjectRefs, not {type_text(refs)}.")
    if timeout is not None and timeout < 0:
        raise ValueError(
            f"timeout={timeout!r} is not allowed in wait(). Use a number of seconds >= 0, or None."
        )
    if not isinstance(num_returns, int) or not num_returns > 0:
        raise ValueError(f"num_returns={num_returns!r} is not allowed in wait(). Use a whole number >= 1.")
    if not refs:
        return [], []
    if num_returns > len(refs):
        raise ValueError(f"num_returns={num_returns} is not allowed in wait() for {len(refs)} refs.")
    lists = session.reader.wait(refs, num_returns, timeout, lambda new: _check_waitable(new, session))
    session.project.wait(timeout)
    return lists


def _check_waitable(refs: Sequence[object], session: Session) -> None:
    for ref in refs:
        if isinstance(ref, ObjectRefGenerator) and ref.stream.objects is not session.objects:
            raise ref.stream.objects.stale_error("wait()")
    _check_refs([ref for ref in refs if not isinstance(ref, ObjectRefGenerator)], session, "wait")


def cancel(ref: Any, *, force: bool = False, recursive: bool = True) -> None:
    """Cancel a task.

    A waiting task does not start. A running task gets a KeyboardInterrupt. In both cases, `get` of its results raises
    TaskCancelledError. Nothing happens if the task has already finished.

    Parameters
    ----------
    ref
        The `ObjectRef` or generator that the task returned, the task's id from `ref.task_id()`, or a list of these. An
        id is only valid in the process that has submitted the task.
    force
        Kill the worker process instead of interrupting the task.
    recursive
        Also cancel the tasks that this task has submitted.

    Raises
    ------
    ValueError
        The id belongs to another process, or `force` is used for an actor's method.

    Examples
    --------
    >>> ref = train.remote()
    >>> rustray.cancel(ref)
    """
    if isinstance(ref, list | tuple):
        for item in ref:
            cancel(item, force=force, recursive=recursive)
        return None
    session = current()
    force = bool(force)
    recursive = bool(recursive)
    if isinstance(ref, str):
        task = task_with_id(session, ref)
    elif isinstance(ref, ObjectRefGenerator):
        task = ref.task
    else:
        _check_refs((ref,), session, "cancel")
        task = task_of(ref)
        if not is_owned(ref):
            if (other := session.objects.submitter_of(ref)) is not None:
                return other.cancel(ref, force, recursive)
            session.send(CancelObject(ref.binary(), force, recursive))
    if task is not None:
        if force and task.target.is_actor:
            raise ValueError(
                "cancel(force=True) is not for methods of an actor. Use kill(actor) to end the actor."
            )
        session.tasks.cancel(task, force, recursive)


def task_with_id(session: Session, task_id: str) -> Task | None:
    """Return the task with this id, or None if it has ended. Raise ValueError for a task of another process."""
    try:
        oid = bytes.fromhex(task_id).ljust(ids.OBJECT_ID_BYTES, b"\0")
    except ValueError:
        oid = b""
    if len(oid) != ids.OBJECT_ID_BYTES or ids.owner_of(oid) != session.client:
        raise ValueError(
            f"cancel() works only in the process that has submitted the task. This process has no task {task_id!r}."
        )
    return next((task for task in unfinished_tasks(session) if task.number == ids.number_of(oid)), None)


def cancel_all() -> Stopped:
    """Cancel all tasks and actor calls that this process has submitted.

    Tasks that are still running after one second are killed. Running calls of actors are interrupted, as by
    the stop button. Actors are not killed; use `kill` for that.

    Returns
    -------
    Stopped
        The numbers of tasks that were dropped, interrupted and killed. ``print`` shows them as text.
    """
    session = current()
    tasks = [task for task in unfinished_tasks(session) if not ids.is_internal_code(task.target.name)]
    return finish_stop(Stop(session, tasks), time.monotonic())


def logs(ref: ObjectRef) -> TaskLog:
    """Return the output of a task so far: printed text and displays.

    The process that submitted the task keeps the last million characters. It drops the logs of its oldest tasks first.
    For a `%%remote -b` cell, this is the output of the whole cell.

    Raises
    ------
    OptionError
        Another process has submitted the task.

    Examples
    --------
    >>> print(rustray.logs(ref))
    """
    session = current()
    _check_refs([ref], session, "logs")
    oid = ref.binary()
    if ids.owner_of(oid) != session.client:
        if (other := session.objects.submitter_of(ref)) is not None:
            log = other.log(ref)
            assert isinstance(log, TaskLog)
            return log
        raise OptionError(
            "rustray.logs() works only in the process that has submitted the task. This ref came from another process."
        )
    return output_of(session).logs.of(ids.number_of(oid))


def kill(actor: ActorProxy, *, no_restart: bool = True) -> None:
    """Kill an actor at once. Its running and waiting calls fail.

    Parameters
    ----------
    no_restart
        If False, the actor restarts as often as its option `max_restarts` allows.

    Raises
    ------
    ValueError
        `actor` is not an actor handle. Use `cancel` for tasks.
    """
    if not isinstance(actor, ActorHandle):
        raise ValueError(f"kill() takes an actor handle, not {type_text(actor)}. Use cancel() for tasks.")
    actor._session.check_open()
    actor._session.actors.kill(actor._channel, bool(no_restart))


def get_actor(name: str, namespace: str | None = None) -> ActorHandle:
    """Return a handle of the running actor with this name. The handle does not keep the actor alive.

    Parameters
    ----------
    namespace
        The namespace of the actor; by default the namespace of this job.

    Raises
    ------
    ActorNotFoundError
        No running actor has this name. It is also a ValueError.

    Examples
    --------
    >>> Counter.options(name="counter", lifetime="detached").remote()
    >>> counter = rustray.get_actor("counter")
    """
    session = auto_init()
    name = option_checks.text("name", name)
    namespace = option_checks.text_or_none("namespace", namespace or None) or session.info["namespace"]
    found = look_up(session, lambda: session.requests.query(FindActor(name, namespace)))
    assert found is not None
    return ActorHandle.of(session, found._entry.id, found._handle, weak=True)


def nodes() -> list[dict[str, Any]]:
    """Return the nodes of the cluster, followed by the nodes that have left it recently.

    Each node is a dict with the keys of Ray:

    - "NodeID": the name of the node.
    - "Alive": whether the node is in the cluster.
    - "NodeManagerHostname" and "NodeName": the name of its machine.
    - "NodeManagerAddress" and "NodeManagerPort": its network address; "127.0.0.1" and 0 if it accepts no other nodes.
    - "Resources": its resources, such as {"CPU": 8.0}; memory is in bytes.
    - "Labels": its labels.
    - "DeathReasonMessage": why it has left the cluster, or "".
    - "Available" (not in Ray): the free part of its resources.
    """
    query = auto_init().requests.query
    return [*map(_node, query(ListNodes())), *map(_node, query(ListGoneNodes()))]


def _node(row: NodeRow | GoneNodeRow) -> dict[str, object]:
    alive = row["alive"]
    host, port = split_address(row["address"]) if row.get("address") else ("127.0.0.1", 0)
    return {
        "NodeID": row["name"],
        "Alive": alive,
        "NodeManagerAddress": host,
        "NodeManagerHostname": row.get("hostname", ""),
        "NodeManagerPort": port,
        "NodeName": row.get("hostname", ""),
        "Resources": row.get("resources", {}),
        "Labels": row["labels"],
        "Available": row.get("available", {}),
        "DeathReasonMessage": row.get("cause", ""),
        "alive": alive,
    }


def cluster_resources() -> dict[str, float]:
    """Return the total resources of the cluster, such as {"CPU": 16.0}. Memory is in bytes."""
    return auto_init().requests.query(GetResources()).total


def available_resources() -> dict[str, float]:
    """Return the free resources of the cluster, such as {"CPU": 3.0}. Memory is in bytes."""
    free: dict[str, float] = auto_init().requests.query(GetResources()).available
    return {name: amount for name, amount in free.items() if amount > 0}
