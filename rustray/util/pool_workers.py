"""Runs the calls of `Executor`, `Pool` and joblib, as tasks or in actors.

A thread pool of the standard library queues the calls, and each of its threads waits for one call on the cluster. A
call is pickled before it enters the queue, so later changes of its values have no effect.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import operator
import queue
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from types import FunctionType
from typing import Any

from rustray._base import errors
from rustray._base.model.options import ActorOptions, TaskOptions
from rustray._base.system.buffers import pickle_buffer
from rustray._base.system.modules import imported
from rustray._pickling import serialization
from rustray._pickling.integrations.registry import integration
from rustray._pickling.integrations.settings import call_settings
from rustray._pickling.serialization.changes import Watch
from rustray._pickling.serialization.hooks import noted_code
from rustray._pickling.serialization.namespaces import Receiver, SharingPickler
from rustray._pickling.serialization.pickler import ByValuePickler, OnArrival, dumps
from rustray._runtime.api.actors import ActorHandle
from rustray._runtime.api.core import cancel, cluster_resources, get, kill, remote
from rustray._runtime.api.functions import RemoteFunction
from rustray._runtime.client.objects import ObjectRef
from rustray._runtime.client.session import auto_init, is_connected
from rustray._runtime.client.snapshots import use_context

STORED_BYTES = 100 << 10  # larger calls wait in the object store, which can move them to disk
MAX_FUNCTIONS = 128  # number of functions that are pickled only once for many calls


def capacity(options: TaskOptions | ActorOptions) -> int:
    """Return how many tasks or actors with these options fit into the cluster, or its CPUs if they reserve nothing."""
    total = cluster_resources()
    counts = [total[name] / amount for name, amount in options.resource_request().items() if name in total]
    return max(1, int(min(counts, default=total.get("CPU", 1))))


def _freeze(value: object, name: str, pickler: Any = ByValuePickler) -> object:
    """Return an argument for a task. It arrives as a function that returns `value` as it is now."""
    session = auto_init()
    with noted_code as definitions:
        pickled, buffers, refs = serialization.serialize_with(partial(dumps, pickler=pickler), value, name)
    context = session.code.context((), definitions) if definitions else None
    # Proxies of a Manager need the key that a child process would inherit.
    authkey = (
        bytes(multiprocessing.current_process().authkey) if imported("multiprocessing.managers") else None
    )
    if len(pickled) + sum(map(len, buffers)) >= STORED_BYTES:
        load = partial(_load, pickled, list(map(pickle_buffer, buffers)), refs, context, authkey)
        return session.tasks.arguments.put(load)
    return partial(_load, pickled, list(map(bytes, buffers)), refs, context, authkey)


def _load(
    pickled: bytes,
    buffers: Sequence[Any],
    _kept_refs: object,
    context: serialization.Packed | None,
    authkey: bytes | None,
) -> object:
    if context is not None:
        use_context(context.pickle)
    if authkey is not None:
        _use_authkey(authkey)
    try:
        return serialization.deserialize(pickled, buffers)
    except errors.DeserializationError as error:
        if authkey is not None and isinstance(error.__cause__, OSError):
            error.add_note(
                "A multiprocessing.Manager must be running on this machine. Otherwise, use an actor."
            )
        raise


class TaskWorkers:
    """Runs each call as a task."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._options = options
        self._functions: dict[object, tuple[Watch, RemoteFunction]] = {}
        self._lock = threading.RLock()  # `interrupt` must see each call that starts
        self._running: set[ObjectRef] = set()
        self._stops = 0  # a call does not start if this number has changed while it waited

    def pack(
        self, function: Callable[..., object], args: Sequence[object], kwargs: object
    ) -> Callable[[], Any]:
        """Return a function that runs the call on the cluster and returns its result. Raises SerializationError."""
        if imported("dask.array.core"):
            integration("dask").check_call_of_executor(function, args)
        return partial(self._run, self._stops, self._pack(function, args, kwargs))

    def _pack(self, function: Callable[..., object], args: Sequence[object], kwargs: object) -> Any:
        name = str(getattr(function, "__name__", type(function).__name__))
        key: object = function
        if not isinstance(function, FunctionType):
            # A method or a callable object may change between two calls. So it is sent with each call.
            key, function, args = name, operator.call, (function, *args)
        key = key, call_settings.current()  # a remote function does not notice a change of the snapshot
        entry = self._functions.get(key)
        if entry is None or entry[0].change() is not None:
            task = remote(**{"name": name, **self._options, "num_returns": 1})(
                partial(_call, _authkey(), function)
            )
            entry = self._functions[key] = task._fix(), task
        return partial(entry[1].remote, _freeze((args, kwargs), f"the arguments of {name}()"))

    def _run(self, stops: int, start: Callable[[], ObjectRef]) -> object:
        with self._lock:
            if stops != self._stops:
                raise errors.TaskCancelledError("The call did not start, because its pool was stopped.")
            self._running.add(ref := start())
        try:
            return get(ref)
        except (errors.TaskCancelledError, errors.SessionError) as error:
            # The stop button and `rustray.shutdown` see only the running calls. The waiting calls must end, too.
            if stops == self._stops and not isinstance(error, errors.TaskError):
                self._stops = stops + 1
            raise
        finally:
            self._running.discard(ref)
            if not self._running or len(self._functions) > MAX_FUNCTIONS:
                self._functions.clear()

    def interrupt(self, force: bool = False) -> None:
        """End the running and the waiting calls."""
        with self._lock:
            self._stops += 1
        for ref in list(self._running):
            with contextlib.suppress(errors.UnsupportedError, errors.SessionError):  # Dask cannot stop a task
                cancel(ref, force=force)


def _authkey() -> object:
    """Return a value that gives its receiver the key for the proxies of a Manager that follow it in the pickle."""
    if "multiprocessing.managers" not in sys.modules:
        return None
    return OnArrival(_use_authkey, bytes(multiprocessing.current_process().authkey))


def _use_authkey(authkey: bytes) -> None:
    multiprocessing.current_process().authkey = authkey


def _call(_key: object, function: Any, values: Callable[[], Any]) -> object:
    args, kwargs = values()
    return function(*args, **kwargs)


class ActorWorkers(TaskWorkers):
    """Runs the calls in `count` actors. An actor is replaced if it dies, and after `max_calls` calls."""

    def __init__(
        self,
        options: Mapping[str, Any],
        count: int,
        initializer: Callable[..., object] | None,
        initargs: Sequence[object],
        max_calls: int | None,
    ) -> None:
        super().__init__(options)
        if initializer is not None and not callable(initializer):
            raise TypeError(f"initializer must be a callable, not {initializer!r}.")
        self._class = remote(**{"scheduling_strategy": "SPREAD", **options})(PoolProcess)
        self._pickler = partial(SharingPickler, {})
        self._initializer = _freeze(
            (initializer or tuple, initargs if initializer else (), {}), "the initializer", self._pickler
        )
        self._max_calls = max_calls
        self._context = call_settings.snapshot()  # an actor that replaces another one gets the same settings
        self._idle = queue.SimpleQueue[tuple[ActorHandle, int]]()  # with their numbers of calls
        self._is_ended = False
        self.started: dict[ActorHandle, ObjectRef] = {}  # each actor, with the result of its initializer
        for _ in range(count):
            try:
                self._add_actor()
            except errors.UnsupportedError:  # Dask has no "SPREAD", and chooses the nodes itself
                self._class = remote(**{"num_cpus": 0, **options})(PoolProcess)
                self._add_actor()

    def _add_actor(self) -> None:
        actor = self._context.run(self._class.remote)
        idle = self._idle
        self.started[actor] = actor.run.remote(self._initializer, True)  # noqa: FBT003
        # An actor takes no call before it has started, because its resources may never be free.
        self.started[actor].future().add_done_callback(lambda _future: idle.put((actor, 0)))

    def _pack(self, function: Callable[..., object], args: Sequence[object], kwargs: object) -> Any:
        return _freeze((function, args, kwargs), "the call", self._pickler)

    def _run(self, stops: int, call: object) -> object:
        actor, calls = self._idle.get()
        is_alive = True
        try:
            try:
                get(self.started[actor])
            except errors.TaskError as error:
                raise BrokenProcessPool(f"The initializer has failed: {error}") from error
            calls += 1
            return super()._run(stops, partial(actor.run.remote, call))
        except (errors.ActorError, errors.OutOfMemoryError) as error:
            is_alive = isinstance(error, errors.TaskError)  # the call has raised it
            raise
        finally:
            with self._lock:
                if self._is_ended or not is_connected() or (is_alive and calls != self._max_calls):
                    self._idle.put((actor, calls))
                else:
                    del self.started[actor]
                    kill(actor)
                    self._add_actor()

    def interrupt(self, force: bool = False) -> None:
        """End the actors and their calls."""
        with self._lock, contextlib.suppress(errors.SessionError):  # they have ended with the session
            actors = [] if self._is_ended else list(self.started)
            self._is_ended = True
            for actor in actors:
                kill(actor)


class PoolProcess:
    """The actor."""

    def __init__(self) -> None:
        self._receiver = Receiver()

    def run(self, call: Callable[[], Any], is_initializer: bool = False) -> object:
        function, args, kwargs = self._receiver.load(call, is_initializer)
        result = function(*args, **kwargs)
        return None if is_initializer else result
