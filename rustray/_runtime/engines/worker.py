"""Runs RustRay's tasks and actors in a worker process of another engine."""

from __future__ import annotations

import builtins
import contextlib
import itertools
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import Any, NoReturn

from rustray._base.errors import ActorDiedError, error_packing
from rustray._base.system.processes import create_process_file
from rustray._base.wire.clock_file import ClockFile
from rustray._base.wire.messages.client_node import ActorConstructed, ActorFailed
from rustray._base.wire.messages.queries import ReadLine
from rustray._base.wire.messages.specs import ActorSpec, Position
from rustray._base.wire.messages.tasks import Failure, InStore, TaskAnswer
from rustray._pickling import serialization
from rustray._pickling.serialization.hooks import opened_files
from rustray._pickling.serialization.local.turns import Turn
from rustray._runtime.client import snapshots
from rustray._runtime.client.records import OwnActor, Running, WorkerHooks
from rustray._runtime.client.session import Session, set_current
from rustray._runtime.client.setup_steps import worker_steps
from rustray._runtime.client.snapshots import ReceivedCode
from rustray._runtime.client.tasks import results_of
from rustray._runtime.console.output import Output
from rustray._runtime.engines import Engine
from rustray._runtime.engines.backend import EngineBackend
from rustray._runtime.engines.channel import EngineChannel
from rustray._runtime.engines.records import Native, Promised, Request, Status, Timed
from rustray._runtime.worker.actor import ActorHost
from rustray._runtime.worker.channel import IDLE_SHARE, running
from rustray._runtime.worker.executor import Executor, Exit, Find
from rustray._runtime.worker.interruption import Interruption
from rustray._runtime.worker.output import TaskOutput
from rustray._runtime.worker.time_limits import Clocks


class EngineWorker:
    """The parts of RustRay in a worker process. They are created for its first task."""

    def __init__(self, engine: Engine, namespace: str) -> None:
        self.engine = engine
        self._channels: dict[int, EngineChannel] = {}
        self._turns: dict[int, Turn] = {}
        """By the threads that run tasks, if there are several."""
        self._leases = itertools.count(1)
        self._last_tick: tuple[set[int], float, float] = set(), 0.0, 0.0
        """The leases of the running tasks at the last `_tick`, the time, and the CPU time of this process."""
        # If several tasks run at once, a line in the log cannot be assigned to one of them.
        log = None if engine.runs_one_task else _NoLog()
        self.output = TaskOutput(lambda: self.interruption.current, self._channels, log)
        hooks = WorkerHooks(
            running=running.get, lend=self._lend if engine.lend else None, publish=self.output.publish
        )
        info: dict[str, object] = {
            "namespace": namespace,
            "job": 0,
            "node": engine.name,
            "folder": "",
            "runtime_env": None,
        }
        self._backend = EngineBackend(engine, info)
        session = self.session = Session(self._backend, Output(self.output.forward), hooks)
        self.interruption: Interruption = Interruption(threading.RLock(), session.objects.lock)
        self._clocks = Clocks(self.interruption, _open_clock_file, self._on_stuck)
        hooks.clock = self._clocks.of
        self.executor = Executor(session, self.interruption, self.output, clocks=self._clocks)
        session.on_tick.append(self._tick)
        set_current(session)
        session.start(0.0)
        self.output.install()
        # Without this, input() would read the standard input of the worker, which is closed or empty.
        builtins.input = lambda prompt="": session.requests.ask_driver(None, ReadLine(str(prompt), ""))

    @contextlib.contextmanager
    def taking(self, turn: Turn) -> Iterator[None]:
        """Keep the local modules of a task or an actor apart from those of other threads."""
        if self.engine.runs_one_task:
            yield
            return
        self._turns[threading.get_ident()] = turn
        try:
            with turn.running():
                yield
        finally:
            del self._turns[threading.get_ident()]

    @contextlib.contextmanager
    def _lend(self) -> Iterator[None]:
        assert self.engine.lend is not None
        turn = self._turns.get(threading.get_ident()) or Turn()
        turn.pause()
        try:
            with self.engine.lend():
                yield
        finally:
            turn.resume()

    def _release(self, thread: int, refs: Sequence[Native]) -> None:
        if (turn := self._turns.get(thread)) is not None:
            turn.give_way()
        self.engine.release(thread, refs)

    def _on_stuck(self, task: Running, position: Position) -> None:
        """Without a process that could kill this worker, the task fails while its thread continues."""
        if not self.engine.this_node() and isinstance(channel := task.channel, EngineChannel):
            channel.send_now(position)
            self._release(channel.thread, ())

    def _tick(self) -> None:
        self.interruption.tick()
        self._clocks.tick()
        self.output.tick(time.monotonic())
        for channel in list(self._channels.values()):
            channel.send_events()
            if self.engine.is_abandoned(channel.thread):
                self._release(channel.thread, ())
        self._release_slots()

    def _release_slots(self) -> None:
        """Let other tasks run while tasks wait without `Engine.lend`, for example for a future or in asyncio.

        `worker.channel.SlotLending` recognises these waits in the same way.
        """
        before, since, used_before = self._last_tick
        now = time.monotonic()
        used = time.process_time()
        self._last_tick = set(self._channels), now, used
        waiting = [channel for lease, channel in list(self._channels.items()) if lease in before]
        idle = used - used_before < IDLE_SHARE * (now - since)
        if waiting and idle and (refs := self._backend.calls.awaited()):
            for channel in waiting:
                self._release(channel.thread, refs)

    # -- tasks -----------------------------------------------------------------------------------------

    def open(self, request: Request) -> EngineChannel:
        """Open the channel of a received task, and store the sources of its references."""
        self.session.info["namespace"] = request.namespace
        self._backend.store.add_sources(request.sources)
        channel = EngineChannel(self.engine, self._backend.store, next(self._leases), request)
        self._channels[channel.lease] = channel
        if request.call.timeout and (node := self.engine.this_node()):
            channel.send_now(Timed(node, self._clocks.file.path))
        return channel

    def close(self, channel: EngineChannel) -> Status:
        self._channels.pop(channel.lease, None)
        return channel.status.result()

    def run_task(self, code: bytes, request: Request, ready: Sequence[object]) -> Status:
        """Run a task. `ready` has the status of each awaited argument, and then large values that have arrived."""
        channel = self.open(request)
        store = self._backend.store
        channel.thread = threading.get_ident()
        for oid, status in zip(request.awaited, ready, strict=False):
            promise = request.sources[oid]
            assert isinstance(promise, Promised)
            known = store.kept(promise, status)
            if isinstance(known.result, Failure):  # as on RustRay's own nodes, the task fails with this error
                channel.answer(TaskAnswer(request.call.number, known.result), 0.0)
                return self.close(channel)
            with self.session.objects.lock:
                self.session.sharing.entry_of(oid)
                store.deliver(oid, known)
        with contextlib.closing(Turn()) as turn, self.taking(turn):
            self.run(channel, request, lambda _call: _load(code), self.engine.runs_one_task)
        if opened_files.checks:
            snapshots.release()
            opened_files.release()
        return self.close(channel)

    def run(self, channel: EngineChannel, request: Request, find: Find, is_alone: bool) -> None:
        """Run a task or a call, and answer it. If it `is_alone`, it also gets the output of other threads."""
        task = Running(channel, request.call.number, request.name)
        worker_steps.restore_context()
        if is_alone:
            self.interruption.current = task
            if request.call.timeout:
                self.interruption.install(on_ray=True)
        try:
            channel.answer(*self.executor.run(channel, request.call, task, find))
        except Exit as end:
            self.output.end_of(task)
            if end.answer is None:
                raise
            channel.answer(end.answer, 0.0)


def _open_clock_file() -> ClockFile:
    return ClockFile(*create_process_file("rustray-clock-"))


class _NoLog:
    """Replaces `WorkerLog` if several tasks run in one process."""

    def write(self, text: str) -> None:
        os.write(2, text.encode("utf-8", "backslashreplace"))

    def read_new(self) -> str:
        return ""

    def path(self) -> str:
        return "its standard error"


def _load(code: bytes) -> Any:
    loaded = _unpickled(code, threading.get_ident(), worker_steps.revision)
    return loaded.for_call() if type(loaded) is ReceivedCode else loaded


@lru_cache(maxsize=200)
def _unpickled(code: bytes, _thread: int, _setup: int) -> object:
    """Return the code for one thread. Tasks that run at the same time must not share their variables.

    After another version of the setup, the code is unpickled again, which runs its own version.
    """
    return serialization.deserialize(code)


_worker: EngineWorker | None = None
_creating = threading.Lock()


def worker_of_process(make_engine: Callable[[], Engine], namespace: str) -> EngineWorker:
    global _worker
    with _creating:
        if _worker is None:
            _worker = EngineWorker(make_engine(), namespace)
        return _worker


def run_task(
    make_engine: Callable[[], Engine], code: bytes, payload: Request | list[Request], *ready: object
) -> Status | list[Status]:
    """Run a task of an `EngineFunction`, or a batch of tasks. The large results of a batch are stored."""
    if isinstance(payload, Request):
        return worker_of_process(make_engine, payload.namespace).run_task(code, payload, ready)
    worker = worker_of_process(make_engine, payload[0].namespace)
    return [with_stored_values(worker.engine, worker.run_task(code, request, ())) for request in payload]


def with_stored_values(engine: Engine, status: Status) -> Status:
    """Store the large results of a task. The status gets the references to them."""
    for result in results_of(status.answer.outcome):
        if isinstance(result, InStore):
            result.location = engine.put(result.location)
    return status


def with_separate_values(status: Status, returns: int) -> list[object]:
    """Return a status without its large results, followed by each result that is large, or None: see `EngineJob`."""
    values: list[Native] = [None] * returns
    for index, result in enumerate(results_of(status.answer.outcome)):
        if isinstance(result, InStore):
            values[index], result.location = result.location, values[index]
    return [status, *values]


class HostedActor:
    """An actor in a process of the engine. `failure` is the packed error of its constructor, or None."""

    def __init__(
        self, make_engine: Callable[[], Engine], actor: bytes, spec: ActorSpec, request: Request
    ) -> None:
        self._worker = worker = worker_of_process(make_engine, request.namespace)
        self.id = actor
        self.spec = spec
        self.failure: bytes | None = None
        self._started = threading.Event()
        self._turn = Turn()
        self._host = ActorHost(
            actor,
            spec,
            send=self._on_message,
            executor=worker.executor,
            output=worker.output,
            owner=worker.open(request),
            leave=self._leave,
            exit_soon=lambda _code: None,
        )
        if worker.engine.runs_one_task:  # otherwise the process also runs tasks and other actors
            worker.session.hooks.hosted_actor = OwnActor(actor, spec)
        self.is_concurrent = self._host.is_concurrent
        if spec["asynchronous"]:  # the thread runs the event loop of the actor
            threading.Thread(target=self._create, name="rustray-actor", daemon=True).start()
            self._started.wait()
        else:
            self._create()

    def _create(self) -> None:
        token = running.set(self._host.background)
        try:
            with self._worker.taking(self._turn):
                self._host.construct()
        except _ConstructorFailed:
            self._started.set()
        finally:
            running.reset(token)

    def _on_message(self, message: object) -> None:
        if isinstance(message, ActorFailed):
            self.failure = message.error
        if isinstance(message, ActorFailed | ActorConstructed):
            if self.is_concurrent:  # its calls may run for ever
                self._turn.give_way()
            self._started.set()

    def _leave(self, _code: int) -> NoReturn:
        raise _ConstructorFailed

    def submit(self, request: Request) -> EngineChannel:
        """Start a call. Pass its channel to `finish` when the status is ready."""
        worker = self._worker
        host = self._host
        channel = worker.open(request)
        if self.failure is not None:
            text = (
                f"Actor {host.name} is dead: its constructor failed. {error_packing.error_text(self.failure)}"
            )
            error = error_packing.pack_system_error(ActorDiedError(text, actor_id=self.id), self.failure)
            channel.answer(TaskAnswer(request.call.number, Failure(error)), 0.0)
        elif not host.take(channel, [request.call]):
            with worker.taking(self._turn):
                worker.run(channel, request, host.find, worker.engine.runs_one_task)
        return channel

    def finish(self, channel: EngineChannel, returns: int) -> list[object]:
        return with_separate_values(self._worker.close(channel), returns)

    def cancel(self, channel: EngineChannel, request: Request) -> None:
        self._host.cancel(channel, request.call.number)


class _ConstructorFailed(BaseException):
    """Ends `ActorHost.construct`, because the constructor of the actor has failed."""
