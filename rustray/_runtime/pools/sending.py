"""Pickles functions and chunks in the program."""

from __future__ import annotations

import functools
import multiprocessing
import uuid
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from rustray._base.errors import SerializationError
from rustray._base.model.options import TaskOptions
from rustray._base.system.modules import imported
from rustray._integrations.registry import integration
from rustray._integrations.settings import call_settings
from rustray._pickling import serialization
from rustray._pickling.serialization.changes import Watch
from rustray._pickling.serialization.hooks import noted_code
from rustray._pickling.serialization.namespaces import SharingPickler
from rustray._pickling.serialization.pickler import ByValuePickler, OnArrival, dumps
from rustray._runtime.api.functions import RemoteFunction
from rustray._runtime.client.records import INLINE_LIMIT
from rustray._runtime.client.session import auto_init
from rustray._runtime.maps.records import Item
from rustray._runtime.pools.running import Call, Chunk, Frozen, Function, run_task, use_authkey

MAX_CHANGES = 2
_WITHOUT_IDENTITY = (str, bytes, tuple, type, Enum, FunctionType, BuiltinFunctionType, ModuleType)
"""Two pickles may both contain such an object. Its mutable parts count separately."""


class _Pickle:
    """A pickled value. `definitions` is the code of local modules in it. Raises SerializationError."""

    def __init__(self, value: object, name: str, new_pickler: Callable[..., ByValuePickler]) -> None:
        def keep_pickler(*args: Any, **options: Any) -> ByValuePickler:
            self._pickler = new_pickler(*args, **options)
            return self._pickler

        with noted_code as self.definitions:
            self._packed = serialization.serialize_with(partial(dumps, pickler=keep_pickler), value, name)

    def freeze(self) -> Frozen:
        item = Item(*self._packed)
        if item.size >= INLINE_LIMIT:
            return auto_init().tasks.arguments.put(item)
        item.buffers = list(map(bytes, item.buffers))
        return item

    @functools.cached_property
    def _mutable_ids(self) -> set[int]:
        ignored = (*_WITHOUT_IDENTITY, getattr(imported("numpy"), "dtype", ()))
        memo = self._pickler.memo.copy()
        ids = {key for key, (_number, value) in memo.items() if not issubclass(type(value), ignored)}
        return ids | self._pickler.scope_ids()

    def shares_objects_with(self, larger: _Pickle) -> bool:
        return bool(self._mutable_ids) and not self._mutable_ids.isdisjoint(larger._mutable_ids)


@dataclass(eq=False)
class SentFunction:
    """The way in which the chunks of a function get it. By default, each chunk has it in its own pickle.

    Attributes
    ----------
    task
        Runs the chunks, or None for actors.
    is_in_task
        Whether the function is in the snapshot of `task`. Then each chunk has seeds for the `generators`.
    pickled, frozen
        The function, if it has its own pickle.
    watch
        Shows whether later chunks can use this object too.
    changes
        How many comparisons in a row have found a change. From `MAX_CHANGES`, each chunk pickles the function.
    """

    function: Function
    task: RemoteFunction | None
    is_in_task: bool = False
    generators: Sequence[object] = ()
    pickled: _Pickle | None = None
    frozen: Frozen | None = None
    watch: Watch | None = None
    changes: int = 0


class PackedChunk(NamedTuple):
    chunk: Chunk
    sent: SentFunction
    size: int


class Sender:
    """Pickles the chunks of one pool. It remembers a function only while something refers to one of its chunks.

    Parameters
    ----------
    task_options
        The options of the tasks, or None for actors.
    is_like_loky
        Pickle a plain function as any other value, and give no note about changed variables. Otherwise, a plain
        function of a task follows the rules of remote functions.
    """

    def __init__(self, task_options: Mapping[str, Any] | None, *, is_like_loky: bool = False) -> None:
        self._task_options = task_options
        self._is_like_loky = is_like_loky
        self._id = uuid.uuid4().hex
        self._new_pickler: Callable[..., ByValuePickler] = ByValuePickler
        if task_options is None:
            self._new_pickler = partial(SharingPickler, {})
        self._functions: WeakValueDictionary[object, SentFunction] = WeakValueDictionary()
        self._tasks: WeakValueDictionary[object, RemoteFunction] = WeakValueDictionary()

    def send(self, function: Function) -> SentFunction:
        """Pickle a function as it is now, for the chunks of one map. Raises SerializationError."""
        if self._is_for_task(function):
            task = self._new_task(name_of(function), function)
            taken, watch = task._fix()
            return SentFunction(function, task, is_in_task=True, generators=taken.generators, watch=watch)
        sent = self.with_each_chunk(function)
        sent.pickled = _Pickle(function, f"function {name_of(function)}", self._new_pickler)
        sent.frozen = sent.pickled.freeze()
        return sent

    def current(self, function: Function, *, expects_more: bool = False) -> SentFunction:
        """Do the same as `send` for a single chunk. Use the function of earlier chunks, unless it has changed."""
        # A remote function does not notice that the settings of its context have changed.
        key = identity_of(function), call_settings.current()
        earlier = self._functions.get(key)
        changes = 0
        if earlier is not None and earlier.changes >= MAX_CHANGES and not earlier.is_in_task:
            return earlier
        if earlier is not None and earlier.watch is not None:
            if earlier.watch.change() is None:
                earlier.changes = 0
                return earlier
            changes = earlier.changes + 1
        # Many programs create a new partial for each call, and some objects change when they are pickled.
        is_reusable = (expects_more or earlier is not None) and changes < MAX_CHANGES
        if is_reusable or self._is_for_task(function):
            sent = self.send(function)
            sent.watch = sent.watch or Watch(function)
        else:
            sent = self.with_each_chunk(function)
        sent.changes = changes
        self._functions[key] = sent
        return sent

    def with_each_chunk(self, function: Function) -> SentFunction:
        """Send nothing in advance. The calls of a chunk may then have different functions."""
        if self._task_options is None:
            return SentFunction(function, task=None)
        key = name_of(function), call_settings.current()
        task = self._tasks.get(key)
        if task is None:
            task = self._tasks[key] = self._new_task(name_of(function), function=None)
            task._fix()
        return SentFunction(function, task)

    def pack(self, sent: SentFunction, calls: Sequence[Call], scope: bytes | None = None) -> PackedChunk:
        """Pickle calls of `sent.function`. `scope` is described at `Chunk`. Raises SerializationError."""
        name = name_of(sent.function)
        if imported("dask.array.core"):
            integration("dask").check_call_of_executor(*calls[0][:2])
        function = sent.frozen
        pickled = self._pickle(calls, name, with_functions=function is None and not sent.is_in_task)
        if sent.pickled is not None:
            if pickled.shares_objects_with(sent.pickled):
                function = None
                pickled = self._pickle(calls, name, with_functions=True)
            pickled.definitions |= sent.pickled.definitions
        context = None
        if pickled.definitions or sent.generators:
            context = auto_init().code.context(sent.generators, pickled.definitions)
        search_key = ""
        if not self._is_like_loky:
            search_key = f"{self._id} {name}"
        chunk = Chunk(pickled.freeze(), function, context, _authkey(), scope, search_key)
        return PackedChunk(chunk, sent, len(calls))

    def pack_call(
        self, function: Function, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> PackedChunk:
        return self.pack(self.current(function), [(function, args, kwargs)])

    def _pickle(self, calls: Iterable[Call], name: str, *, with_functions: bool) -> _Pickle:
        # With tuples, only the user's own objects are mutable.
        rows = tuple(
            (function if with_functions else None, tuple(args), tuple(kwargs.items()))
            for function, args, kwargs in calls
        )
        try:
            return _Pickle(rows, f"the call of {name}()", self._new_pickler)
        except SerializationError as error:
            unclear = error
        # These errors name the variable or the parameter.
        for function, args, kwargs in calls:
            if with_functions:
                serialization.serialize(function, f"function {name}")
            serialization.serialize_call(tuple(args), kwargs, function, name)
        raise unclear

    def _is_for_task(self, function: Function) -> bool:
        return type(function) is FunctionType and self._task_options is not None and not self._is_like_loky

    def _new_task(self, name: str, function: Function | None) -> RemoteFunction:
        assert self._task_options is not None
        options = TaskOptions.build({"name": name, **self._task_options, "num_returns": 1})
        if function is None:
            return RemoteFunction(run_task, options)
        # The key must arrive before the proxies among the variables of the function.
        key: Any = None
        if (authkey := _authkey()) is not None:
            key = OnArrival(use_authkey, authkey)
        return RemoteFunction(partial(run_task, authkey=key, function=function), options)


def name_of(function: object) -> str:
    while type(function) is partial:
        function = function.func
    return str(getattr(function, "__name__", type(function).__name__))


def identity_of(function: object) -> object:
    """Each access to a method creates another object."""
    if type(function) is MethodType:
        return id(function.__self__), id(function.__func__)
    return id(function)


def _authkey() -> bytes | None:
    if imported("multiprocessing.managers"):
        return bytes(multiprocessing.current_process().authkey)
    return None
