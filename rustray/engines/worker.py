"""Runs RustRay's tasks and actors in a worker process of another engine.

Short tasks return their output together with the result. Longer tasks send it ten times a second.
"""

from __future__ import annotations

import builtins
import itertools
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import lru_cache
from types import SimpleNamespace
from typing import Any, NoReturn, cast

from rustray import serialization
from rustray.client.records import BLOCK, ERROR, VALUE, WorkerHooks, inline
from rustray.client.session import set_current
from rustray.client.tasks import MULTIPLE
from rustray.console.output import Output
from rustray.engines import Engine
from rustray.engines.objects import EngineObjects, ResultBlocks, Sources
from rustray.engines.session import EngineSession
from rustray.errors import ActorDiedError, error_packing
from rustray.model.ids import ClientNumber
from rustray.serialization.hooks import opened_files
from rustray.wire.messages.client_node import ActorConstructed, ActorFailed
from rustray.wire.messages.queries import ReadLine
from rustray.wire.messages.specs import ActorSpec
from rustray.worker.actor import ActorHost
from rustray.worker.channel import IDLE_SHARE, Running, running
from rustray.worker.executor import Executor, Exit
from rustray.worker.interruption import Interruption
from rustray.worker.metrics import RunMetrics
from rustray.worker.output import TaskOutput

Status = tuple[Any, Sources, list[Any], int, tuple[float, float, str, int]]
"""What a finished task returns to its submitter:

- its answer: see `worker.executor`
- the sources of the references in the answer
- its last events
- the number of messages with earlier events
- its run: the start in seconds since the epoch, the duration in seconds, the host and the process id.
"""

SEND_EVERY_S = 0.1
_HOST_NAME = socket.gethostname()


class EngineChannel:
    """The connection from a running task to its submitter. It has the attributes of `worker.channel.Channel`.

    `origin` is (address, number, nested). Output goes to the process at `address`, as output of its task `number`.
    `nested` is true if the running task is not that task, but is nested in it.
    """

    connection = SimpleNamespace(congested=False, closed=False)
    page = SimpleNamespace(begin=lambda _number: None)
    resources: Mapping[str, float] = {}
    group = None

    def __init__(
        self, engine: Engine, objects: EngineObjects, lease: int, client: ClientNumber, origin: Any
    ) -> None:
        self._engine = engine
        self._objects = objects
        self.lease = lease
        self.client = client
        self.origin = origin
        self.thread = 0  # the thread of a task; 0 for actors
        self.taken: dict[int, int] = {}
        self.result: Future[Any] = Future()
        self._spent = 0.0
        self._lock = threading.Lock()
        self._events: list[tuple[str, Any, int]] = []
        self._began = time.time()
        self._sent_at = time.monotonic()
        self._sent = 0

    def must_wait(self, _number: int, _count: int, _ahead: int) -> bool:
        return False

    def log(self, kind: str, text: str, _number: int, pid: int = 0) -> None:
        with self._lock:
            self._events.append((kind, text, pid or os.getpid()))

    def send(self, message: Any) -> None:
        """Send a value of a generator: ("yield", number, index, state, payload, contains)."""
        _op, _number, index, state, payload, contains = message
        if state == BLOCK:
            payload = self._engine.put(payload)
        with self._objects.lock:
            sources = self._objects.sources_of(self._objects.entries[oid] for oid in contains)
        with self._lock:
            self._events.append(("yield", (index, state, payload, contains, sources), os.getpid()))
        if time.monotonic() - self._sent_at > SEND_EVERY_S / 10:
            self.send_events()

    def flush(self) -> None:
        """Do nothing. `EngineWorker` sends the events regularly."""

    def tick(self) -> None:
        if not self._sent and not self.origin[2]:
            with self._lock:
                self._events.insert(0, ("begin", "", os.getpid()))
        self.send_events()

    def send_events(self) -> None:
        with self._lock:  # held while sending, so that the messages keep their order
            events, self._events = self._events, []
            if events and self.origin[0] is not None:
                self._sent += 1
                self._sent_at = time.monotonic()
                address, number, nested = self.origin
                self._engine.send_events(address, (number, nested, events))

    def answer(self, answer: Any, spent: float) -> None:
        """Make the answer of the task available as `result`."""
        self._spent = spent
        self.result.set_result(answer)

    def status(self, answer: Any) -> Status:
        with self._lock:
            events, self._events = self._events, []
        results = answer[2] if answer[1] == MULTIPLE else [answer[1:]]
        contains = [oid for result in results if len(result) > 2 for oid in result[2]]
        with self._objects.lock:
            sources = self._objects.sources_of(self._objects.entries[oid] for oid in contains)
        if len(answer) == 4 and not answer[3]:
            answer = answer[:3]
        run = self._began, self._spent, _HOST_NAME, os.getpid()
        return answer[:4], sources, events, 0 if self.origin[2] else self._sent, run


class _NoMetrics(RunMetrics):
    """Measures nothing, because no node collects the metrics. The process keeps the title that its engine has set."""

    def begin(self, name: str) -> None:
        self.name = name

    def end(self, *_run: Any) -> None: ...


class _EngineExecutor(Executor):
    def _publish(
        self, packed: Any, location: Any, client: ClientNumber, *_object: Any, **_options: Any
    ) -> Any:
        contains = [entry.id for entry in self._sharing.share(packed.refs)] if packed.refs else []
        return (VALUE, inline(packed), contains) if location is None else (BLOCK, location, [])


class EngineWorker:
    """The parts of RustRay in a worker process. They are created for its first task."""

    def __init__(self, engine: Engine, namespace: str) -> None:
        self.engine = engine
        self._channels: dict[int, EngineChannel] = {}
        self._leases = itertools.count(1)
        self._last_tick: tuple[set[int], float, float] = set(), 0.0, 0.0
        """The leases of the running tasks at the last `_tick`, the time, and the CPU time of this process."""
        # If several tasks run at once, a line in the log cannot be assigned to one of them.
        log: Any = None if engine.runs_one_task else _NoLog()
        self.output = TaskOutput(self._main_task, self._channels, log)  # type: ignore[arg-type]
        hooks = self.hooks = WorkerHooks(running=running.get, lend=engine.lend, publish=self.output.publish)
        info = {"namespace": namespace, "job": 0, "node": engine.name, "folder": "", "runtime_env": None}
        session = self.session = EngineSession(engine, info, Output(self.output.forward), hooks)
        self.interruption = Interruption(threading.RLock(), session.objects.lock)
        blocks: Any = ResultBlocks(engine, session.objects)
        self.executor = _EngineExecutor(
            session.link,
            session.objects,
            session.sharing,
            blocks,
            session.reader,
            hooks,
            self.interruption,
            session.requests,
        )
        self.executor.metrics = _NoMetrics(session.send)
        session.on_tick.append(self._tick)
        set_current(session)
        session.start()
        self.output.install()
        # Without this, input() would read the standard input of the worker, which is closed or empty.
        builtins.input = lambda prompt="": session.requests.ask_driver(None, ReadLine(str(prompt), ""))

    def _main_task(self) -> Running | None:
        return self.interruption.current

    def _tick(self) -> None:
        self.output.tick(time.monotonic())
        for channel in list(self._channels.values()):
            channel.tick()
        self._release_slots()

    def _release_slots(self) -> None:
        """Let other tasks run while tasks wait without `Engine.lend`, for example for a future or in asyncio.

        `worker.channel.SlotLending` recognises these waits in the same way.
        """
        before, since, used_before = self._last_tick
        now, used = time.monotonic(), time.process_time()
        self._last_tick = set(self._channels), now, used
        waiting = [channel for lease, channel in list(self._channels.items()) if lease in before]
        idle = used - used_before < IDLE_SHARE * (now - since)
        if waiting and idle and (refs := self.session.calls.unfinished()):
            for channel in waiting:
                self.engine.release(channel.thread, refs)

    # -- tasks -----------------------------------------------------------------------------------------

    def channel(self, payload: Any) -> EngineChannel:
        """Open the channel of a received task, and store the sources of its references."""
        client, self.session.info["namespace"], origin, _name, _message, sources = payload[:6]
        self.session.objects.add_sources(sources)
        channel = EngineChannel(self.engine, self.session.objects, next(self._leases), client, origin)
        self._channels[channel.lease] = channel
        return channel

    def close(self, channel: EngineChannel, answer: Any) -> tuple[Any, ...]:
        """Return the status of a task, followed by its large results."""
        self._channels.pop(channel.lease, None)
        values = []
        if answer[1] == MULTIPLE:
            values = [payload if state == BLOCK else None for state, payload, _contains in answer[2]]
            results = [(state, None if state == BLOCK else payload, ids) for state, payload, ids in answer[2]]
            answer = (*answer[:2], results, *answer[3:])
        elif answer[1] == BLOCK:
            values = [answer[2]]
            answer = (*answer[:2], None, *answer[3:])
        return channel.status(answer), *values

    def run(self, code: bytes, payload: Any, ready: Sequence[Any]) -> tuple[Any, ...]:
        """Run a task. `ready` has the status of each pending argument, and then large values that have arrived."""
        name, message, sources, pending = payload[3:]
        objects = self.session.objects
        channel = self.channel(payload)
        channel.thread = threading.get_ident()
        for oid, status in zip(pending, ready, strict=False):
            answer = status[0]
            if answer[1] == ERROR:  # as on RustRay's own nodes, the task fails with the error of its argument
                return self.close(channel, (message[0], ERROR, answer[2]))
            _state, _answer, index, value = sources[oid]
            with objects.lock:
                self.session.sharing.entry_of(oid)
                objects.on_status(oid, status, index, value)
        task = Running(channel, message[0], name)
        if self.engine.runs_one_task:
            self.interruption.current = task
        self.run_task(channel, message, task, lambda _function: _load(code))
        opened_files.release()
        return self.close(channel, channel.result.result())

    def run_task(
        self, channel: Any, message: Any, task: Running, find: Callable[[Any], Callable[..., Any]]
    ) -> None:
        """Run a task or a call, as `Worker._run_task` does on RustRay's own nodes."""
        token = running.set(task)

        def invoke(_task: Running, function: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
            try:
                return find(function)(*args, **kwargs)
            finally:
                self.output.show_figures(task)  # before packing, because the result may contain a figure

        try:
            answer, spent = self.executor.run(channel, message, task, invoke)
        except Exit as end:
            if end.answer is None:
                raise
            answer, spent = end.answer, 0.0
        finally:
            running.reset(token)
            self.output.end_of(task)
            self.interruption.current = None
        channel.answer(answer, spent)


class _NoLog:
    """Replaces `WorkerLog` if several tasks run in one process."""

    def write(self, text: str) -> None:
        os.write(2, text.encode("utf-8", "backslashreplace"))

    def read_new(self) -> str:
        return ""

    def path(self) -> str:
        return "its standard error"


def _load(code: bytes) -> Any:
    cached = _cache_for(code)
    if cached:
        return cached[0]
    count = opened_files.count
    function = serialization.deserialize(code)
    if opened_files.count == count:  # otherwise, the function would keep its files open
        cached.append(function)
    return function


@lru_cache(maxsize=200)
def _cache_for(_code: bytes) -> list[Any]:
    """Return the list for the loaded function with this code."""
    return []


_worker: EngineWorker | None = None
_creating = threading.Lock()


def worker_of_process(make_engine: Callable[[], Engine], namespace: str) -> EngineWorker:
    global _worker
    with _creating:
        if _worker is None:
            _worker = EngineWorker(make_engine(), namespace)
        return _worker


def run_task(make_engine: Callable[[], Engine], code: bytes, payload: Any, *ready: Any) -> tuple[Any, ...]:
    """Run a task of `engines.calls.EngineFunction`. Return its `Status`, followed by its large results.

    `payload` can be a list of payloads. Then all of these tasks run, and the first value is the list of their statuses.
    """
    if not isinstance(payload, list):
        return worker_of_process(make_engine, payload[1]).run(code, payload, ready)
    worker = worker_of_process(make_engine, payload[0][1])
    return ([with_values(worker.engine, worker.run(code, one, ())) for one in payload],)


def with_values(engine: Engine, results: tuple[Any, ...]) -> Status:
    """Store the large results of a task, and return its `Status` with references to them."""
    (answer, *others), *values = results
    if answer[1] == BLOCK:
        answer = (*answer[:2], engine.put(values[0]), *answer[3:])
    elif answer[1] == MULTIPLE and any(value is not None for value in values):
        stored = [
            (state, engine.put(value) if state == BLOCK else payload, contains)
            for (state, payload, contains), value in zip(answer[2], values, strict=True)
        ]
        answer = (*answer[:2], stored, *answer[3:])
    return answer, *others


def padded(results: tuple[Any, ...], returns: int) -> Any:
    """Return a `Status` and one value for each result of the task, in the form that the engine expects."""
    return (*results, *[None] * (1 + returns - len(results))) if returns else results[0]


class HostedActor:
    """An actor in a process of the engine. `failure` is the packed error of its constructor, or None."""

    def __init__(
        self, make_engine: Callable[[], Engine], actor: bytes, spec: Mapping[str, Any], payload: Any
    ) -> None:
        self._worker = worker = worker_of_process(make_engine, payload[1])
        self.id = actor
        self.spec = spec
        self.failure: bytes | None = None
        self._started = threading.Event()
        channel = worker.channel(payload)
        self._host = host = ActorHost(
            actor,
            cast(ActorSpec, spec),
            self._on_message,
            worker.executor,
            worker.output,
            worker.interruption,
            lambda channel, message, task: worker.run_task(channel, message, task, self._host.method),
            self._leave,
            lambda _code: None,
        )
        host.creation_channel = channel
        host.background = Running(channel, 0, host.name)
        if worker.engine.runs_one_task:  # otherwise the process also runs tasks and other actors
            worker.hooks.hosted_actor = actor, cast(ActorSpec, spec)
        self.is_concurrent = host._calls is not None
        if spec["asynchronous"]:  # the thread runs the event loop of the actor
            threading.Thread(target=self._create, name="rustray-actor", daemon=True).start()
            self._started.wait()
        else:
            self._create()

    def _create(self) -> None:
        token = running.set(self._host.background)
        try:
            self._host.run(self._host.creation_channel, self._host.creation_message)
        except _ConstructorFailed:
            self._started.set()
        finally:
            running.reset(token)

    def _on_message(self, message: Any) -> None:
        if isinstance(message, ActorFailed):
            self.failure = message.error
        if isinstance(message, ActorFailed | ActorConstructed):
            self._started.set()

    def _leave(self, _code: int) -> NoReturn:
        raise _ConstructorFailed

    def submit(self, payload: Any) -> tuple[EngineChannel, Future[Any]]:
        """Start a call. The future has its answer."""
        worker, host = self._worker, self._host
        channel = worker.channel(payload)
        message = payload[4]
        if self.failure is not None:
            text = (
                f"Actor {host.name} is dead: its constructor failed. {error_packing.error_text(self.failure)}"
            )
            error = error_packing.pack_system_error(ActorDiedError(text, actor_id=self.id), self.failure)
            channel.answer((message[0], ERROR, error), 0.0)
        elif not host.take(channel, [message]):  # type: ignore[arg-type]
            host.run(channel, message)  # type: ignore[arg-type]
        return channel, channel.result

    def finish(self, channel: EngineChannel) -> tuple[Any, ...]:
        """Return the result of a finished call in the same form as `run_task`."""
        return self._worker.close(channel, channel.result.result())

    def cancel(self, channel: EngineChannel, payload: Any) -> None:
        self._host.cancel(channel, payload[4][0])  # type: ignore[arg-type]


class _ConstructorFailed(BaseException):
    """Ends `ActorHost.run`, because the constructor of the actor has failed."""
