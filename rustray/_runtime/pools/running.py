"""Runs chunks in a worker."""

from __future__ import annotations

import contextlib
import functools
import multiprocessing
import pickle
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from time import perf_counter, thread_time
from typing import Any, NamedTuple

from rustray._base.errors import DeserializationError
from rustray._integrations.multiprocessing import name_process
from rustray._pickling.serialization import Packed
from rustray._pickling.serialization.changes import Watch
from rustray._pickling.serialization.namespaces import Receiver
from rustray._runtime.api.core import get
from rustray._runtime.client import snapshots
from rustray._runtime.client.clock import SLOW_SHARE
from rustray._runtime.client.objects import ObjectRef
from rustray._runtime.client.records import INLINE_LIMIT
from rustray._runtime.client.session import current
from rustray._runtime.maps.records import COPIED_BYTES, Elements, Item, Outcome, decode
from rustray._runtime.maps.worker.batch import ElementLoop
from rustray._runtime.worker.channel import running
from rustray._runtime.worker.executor import arguments_text

Function = Callable[..., Any]
Call = tuple[Function, Sequence[object], Mapping[str, object]]
Frozen = Item | ObjectRef[Item]
"""A pickled value. A large one waits in the object store, which can move it to disk."""
HASH_SPEEDUP = 50
"""Hashing the bytes of an array is about this many times as fast as unpickling Python objects."""


class Chunk(NamedTuple):
    """What a worker receives.

    Attributes
    ----------
    calls
        The function, the arguments and the items of the keyword arguments of each call. The function is None if it was
        sent once: as `function`, or else as the code of the task.
    context
        See `client.snapshots`.
    authkey
        Proxies of a Manager need the key that a child process would inherit.
    scope
        The pickle of a function that returns a context manager for the calls.
    search_key
        Identifies the pool and the function. With "", the worker does not search for changed variables.
    """

    calls: Frozen
    function: Frozen | None = None
    context: Packed | None = None
    authkey: bytes | None = None
    scope: bytes | None = None
    search_key: str = ""


class Answer(NamedTuple):
    """The result of a chunk.

    Attributes
    ----------
    seconds
        The time that grows with the number of calls. Loading the function does not count.
    changed
        The name of a variable that the calls have changed, or "".
    """

    values: list[Any]
    seconds: float
    changed: str


def use_authkey(authkey: bytes) -> None:
    multiprocessing.current_process().authkey = authkey


def run_task(
    work: Chunk | Elements, *, authkey: None = None, function: Function | None = None
) -> Answer | Outcome:
    """Run a chunk, or a batch of chunks. If a partial gives the keywords, unpickling `authkey` has set the key."""
    if isinstance(work, Chunk):
        return _run_chunk(work, function)

    def run_element(position: int) -> object:
        fresh = function
        if position:
            code = snapshots.code_for_next_call()
            if function is not None:
                fresh = code.keywords["function"]
        answer = _run_chunk(work.items[position], fresh)
        outcome.changed = outcome.changed or answer.changed
        # A single number needs no pickle.
        if len(answer.values) == 1:
            return answer.values[0]
        return answer.values

    task = running.get()
    assert task is not None
    loop = ElementLoop(task.name, task, None, work)
    outcome = loop.outcome
    if (error := loop.run(run_element, range(len(work.items)))) is not None:
        raise error
    return outcome


class PoolProcess:
    """The actor. `name` and `number` are for `multiprocessing.current_process()`."""

    def __init__(self, name: str, number: int) -> None:
        self._receiver = Receiver()
        if current().backend.is_native:  # the processes of an engine are not ours
            name_process(name, number)

    def start(self, initializer: Chunk) -> None:
        _run_chunk(initializer, None, self._receiver, is_initializer=True)

    def run(self, chunk: Chunk) -> Answer:
        return _run_chunk(chunk, None, self._receiver)


def _run_chunk(
    chunk: Chunk, common: Function | None, receiver: Receiver | None = None, *, is_initializer: bool = False
) -> Answer:
    task = running.get()
    assert task is not None
    task.arguments = ""
    if receiver is None:
        calls, began = _load(chunk, common, owned=())
        owned: Sequence[object] = snapshots.running_generators()
    else:
        owned = list(receiver.owned().values())
        calls, began = receiver.load(partial(_load, chunk, common, owned), is_initializer)
    scope = contextlib.nullcontext
    if chunk.scope is not None:
        scope = pickle.loads(chunk.scope)
    search = _search_of(chunk.search_key)
    watch = None
    if chunk.search_key and perf_counter() >= search.due:
        with search.timed():
            watch = Watch(calls[0][0], owned, is_plain=True, in_worker=True)
    values = []
    with scope():
        for function, args, kwargs in calls:
            try:
                values.append(function(*args, **kwargs))
            except Exception:
                task.arguments = arguments_text(function, args, kwargs) or "…"
                raise
    changed = None
    if watch is not None:
        with search.timed():
            changed = watch.change()
    return Answer(values, perf_counter() - began, changed or "")


def _load(chunk: Chunk, common: Function | None, owned: Sequence[object]) -> tuple[list[Call], float]:
    """Return the calls, and the `perf_counter` at which their common function was ready."""
    if chunk.context is not None:
        snapshots.use_context(chunk.context.pickle)
    if chunk.authkey is not None:
        use_authkey(chunk.authkey)
    try:
        if isinstance(chunk.function, ObjectRef):
            common = _load_large_function(chunk.function, owned)
        elif chunk.function is not None:
            common = decode(chunk.function)
        began = perf_counter()
        item = chunk.calls
        if isinstance(item, ObjectRef):
            item = get(item)
        calls = decode(item)
    except DeserializationError as error:
        if chunk.authkey is not None and isinstance(error.__cause__, OSError):
            error.add_note(
                "A multiprocessing.Manager must be running on this machine. Otherwise, use an actor."
            )
        raise
    if common is not None:
        return [(common, args, dict(keywords)) for _none, args, keywords in calls], began
    return [(function, args, dict(keywords)) for function, args, keywords in calls], began


class _Kept(NamedTuple):
    """The last large function of a thread. `value` is an `Item`, or the function itself if it has a `watch`."""

    id: bytes
    value: Any
    watch: Watch | None = None


def _load_large_function(ref: ObjectRef[Item], owned: Sequence[object]) -> Any:
    """Return an unchanged copy, in the fastest way."""
    thread = threading.get_ident()
    kept: _Kept | None = snapshots.kept_for_lease.get(thread)
    if kept is not None and kept.id == ref.binary():
        if kept.watch is None:
            return decode(kept.value)
        if kept.watch.change() is None:
            return kept.value
    del kept  # free the old variables before the new ones need memory
    snapshots.kept_for_lease.pop(thread, None)
    item = get(ref)
    # An engine has no leases.
    may_keep = current().backend.is_native
    is_slow_to_load = len(item.pickle) >= max(INLINE_LIMIT, item.size / HASH_SPEEDUP)
    if may_keep and not is_slow_to_load and item.size < COPIED_BYTES:
        item = Item(bytes(item.pickle), list(map(bytes, item.buffers)), item.refs)
        snapshots.kept_for_lease[thread] = _Kept(ref.binary(), item)
    function = decode(item)
    if may_keep and is_slow_to_load:
        snapshots.kept_for_lease[thread] = _Kept(ref.binary(), function, Watch(function, owned))
    return function


@dataclass
class _Search:
    """The search for changed variables is only for a note. So it takes at most one part in `SLOW_SHARE` of the time."""

    due: float = 0.0

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        began = thread_time()
        yield
        self.due = max(self.due, perf_counter()) + SLOW_SHARE * (thread_time() - began)


@functools.lru_cache(128)
def _search_of(_key: str) -> _Search:
    return _Search()
