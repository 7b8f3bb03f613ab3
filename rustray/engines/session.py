"""The session of a process whose tasks run on another engine, such as Ray or Dask."""

from __future__ import annotations

import asyncio
import copy
import itertools
import json
import os
import queue
import random
import tempfile
import threading
import time
import uuid
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any

from rustray import serialization
from rustray.client.borrowing import Sharing
from rustray.client.describe import TaskDescriber
from rustray.client.functions import CodePacker, LimitedCalls, ModuleEdits
from rustray.client.node_link import HeadContact, NodeLink, Requests, UserWaits
from rustray.client.objects import ObjectRef
from rustray.client.reactor import Awaited, Reactor
from rustray.client.records import (
    ERROR,
    GATHERED,
    VALUE,
    Entry,
    OutputReceiver,
    Task,
    WorkerHooks,
    inline,
)
from rustray.client.session import Session
from rustray.client.tasks import Arguments, Tasks
from rustray.client.values import Reader, Writer
from rustray.console import cells
from rustray.console.output import Output, output_of
from rustray.engines import (
    Call,
    Engine,
    Native,
    Outcome,
    check_scheduling,
    differences,
    installed,
    open_engine,
    unsupported,
)
from rustray.engines.activity import Activity
from rustray.engines.calls import Calls, EngineActors, EngineFunctions
from rustray.engines.objects import ACTOR, EngineBlocks, EngineObjects
from rustray.errors import (
    ActorAlreadyExistsError,
    ActorNotFoundError,
    RustRayError,
    SessionError,
    VersionMismatchError,
    error_packing,
)
from rustray.errors.error_packing import pack_error
from rustray.model.ids import ClientNumber
from rustray.wire.builds import changed_files
from rustray.wire.messages import Dispatcher, client_node, queries
from rustray.wire.messages.directions import ClientToNode
from rustray.wire.messages.specs import ActorSpec
from rustray.worker.channel import Running, running


class EngineSession(Session):
    """Has the same parts as `Session`, but no node. An `Engine` runs the tasks and stores large values."""

    objects: EngineObjects
    actors: EngineActors
    blocks: Any
    leases: Any

    def __init__(
        self,
        engine: Engine,
        info: dict[str, Any],
        output: OutputReceiver | None = None,
        hooks: WorkerHooks | None = None,
    ) -> None:
        self.engine = engine
        hooks = self._init_state(output, hooks)

        link = self.link = _EngineLink(info, self._on_sent)
        self.send = link.send
        self.check_open = link.check_open
        reactor = self.reactor = Reactor(self._tick, lambda _now: None, self._on_defect, hooks.on_background)
        self.head = HeadContact(reactor.wait)
        self.requests = _EngineRequests(self)
        objects = self.objects = EngineObjects(
            link, lambda entry: self.reader.value_of(entry), engine, self.when_done
        )
        sharing = self.sharing = Sharing(link.send, objects)
        self.blocks = EngineBlocks(engine, objects)
        self.writer = Writer(link, objects, sharing, self.blocks, reactor.shield)
        self.code = code = _EngineCode(self.writer.put_code)
        code.engine = engine
        self.calls = Calls(self)
        self.activity = Activity(
            lambda: {node["name"]: node["usage"] for node in engine.nodes() if node["alive"]},
            lambda: self.leases.classes(),
        )
        waits = _EngineWaits(self, hooks.lend)
        tasks = self.tasks = _EngineTasks(
            link, self.requests, objects, sharing, self.writer, waits, reactor.visit, hooks.running
        )
        tasks.arguments = arguments = _EngineArguments(objects, sharing, self.writer, tasks.fail)
        arguments.engine = engine
        tasks.engine, tasks.listen = engine, self.listen
        self.leases = EngineFunctions(self)
        self.actors = EngineActors(link.send, objects, sharing, tasks, reactor, self.output.take, hooks)
        self.actors.session = self
        self.describer = TaskDescriber(link, self.requests, objects, tasks, self.leases, self.actors)
        self.reader = Reader(objects, sharing, self.blocks, waits, lambda _entries, _waited_s: "")

        self._handle = Dispatcher[[]]()
        self._handle.on(client_node.Want, lambda message: objects.on_want(message.object))
        self._handle.on(
            client_node.CreateActor, lambda message: self._create_actor(message.actor, message.spec)
        )
        self._handle.on(client_node.ActorArguments, self._on_actor_arguments)
        self._handle.on(
            client_node.ActorFailed,
            lambda failed: self.actors.on_dead(client_node.ActorDead(failed.actor, error=failed.error)),
        )
        self._handle.on(
            client_node.CancelObject,
            lambda each: self._cancel_borrowed(each.object, each.force, each.recursive),
        )
        self._incomplete: dict[bytes, ActorSpec] = {}
        """The specifications of actors whose constructors wait for arguments."""
        self._work: queue.SimpleQueue[Callable[[], object] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="rustray-engine", daemon=True)

    def local_actor(self, cls: Callable[..., Any], *args: Any) -> Any:
        return LocalActor(self, cls, *args)

    def start(self, timeout: float = 0.0) -> None:
        self._thread.start()
        self.reactor.start()
        if not self.is_worker:
            self.listen()

    def listen(self) -> None:
        """Receive the events of this process's tasks."""
        self.engine.listen(lambda message: self.do(lambda: self.calls.on_events(message)))

    def do(self, work: Callable[[], object]) -> None:
        """Call `work` in the thread that handles all reports of the engine, in order."""
        self._work.put(work)

    def when_done(self, ref: Native, call: Callable[[Outcome], object]) -> None:
        """Call `call(outcome)` when a reference of the engine is ready."""
        # The engine is called in its own thread, because a Ray Client blocks until the cluster has received the task.
        self.do(lambda: self.engine.when_done(ref, lambda outcome: self.do(lambda: call(outcome))))

    def _run(self) -> None:
        while (work := self._work.get()) is not None:
            try:
                work()
            except Exception as error:
                if self.ended is None:
                    self._on_defect(error)
            del work
            self.reactor.wake()

    def _on_sent(self, messages: Sequence[ClientToNode]) -> None:
        for message in messages:
            if type(message) in self._handle.handlers:  # the other messages are only for RustRay's own nodes
                self._handle(message)

    def _tick(self) -> None:
        self.objects.tick()
        self.objects.settle_drops()
        freed = self.objects.freed
        while freed:
            self.tasks.on_freed(freed.popleft())
        self.tasks.tick()
        self.calls.tick(time.monotonic())
        self.leases.tick()
        self._call_all(self.on_tick)

    def abandon(self) -> None:
        self.link.ended = SessionError.forked(self.link.pid)

    def flush(self) -> bool:
        return True

    def send_rest(self) -> None:
        """Do nothing. There is no node that counts tasks."""

    def close(self) -> None:
        self._leave()
        self._work.put(None)
        self.reactor.close()
        self.engine.close()

    # -- actors ----------------------------------------------------------------------------------------

    def _create_actor(self, actor: bytes, spec: ActorSpec) -> None:
        check_scheduling(self.engine, spec)
        if "arguments" not in spec:
            self._incomplete[actor] = spec
            return
        entry = self.objects.entries[actor]
        payload = self.calls.payload(0, spec["name"], None, entry.contains)
        native, failure = self.engine.create(actor, spec, payload)
        self.objects.sources[actor] = ACTOR, native
        self.when_done(failure, lambda outcome: self._on_constructed(actor, outcome))
        if (channel := self.actors.find(actor)) is not None:
            channel.dispatch()

    def _on_actor_arguments(self, message: client_node.ActorArguments) -> None:
        actor = message.actor
        spec = self._incomplete.pop(actor)
        try:
            self._create_actor(actor, {**spec, "arguments": message.arguments})
        except RustRayError as error:  # the caller of `remote` no longer waits
            self.actors.on_dead(client_node.ActorDead(actor, error=error_packing.pack_system_error(error)))

    def _on_constructed(self, actor: bytes, outcome: Any) -> None:
        if isinstance(outcome, BaseException):
            error = self.engine.error(outcome, "an actor")
            self.actors.on_dead(client_node.ActorDead(actor, error=error_packing.pack_system_error(error)))  # type: ignore[arg-type]
        elif outcome is not None:
            self.actors.on_dead(client_node.ActorDead(actor, error=outcome, in_constructor=True))

    def find_actor(self, name: str, namespace: str) -> tuple[bytes, dict[str, Any]] | None:
        found = self.engine.find(name, namespace)
        if found is None:
            return None
        native, actor, handle = found
        self.objects.add_sources({actor: (ACTOR, native)})
        return actor, handle

    def _cancel_borrowed(self, oid: bytes, force: bool, recursive: bool) -> None:
        """Cancel a task that another process has submitted. `oid` is the id of its result."""
        source = self.objects.sources.get(oid)
        if source is not None and len(source) == 4:
            self.engine.cancel(Call(source[1], ()), force, recursive)


class _EngineLink(NodeLink):
    def __init__(self, info: dict[str, Any], handle: Callable[[Sequence[ClientToNode]], None]) -> None:
        self.client = ClientNumber(
            random.SystemRandom().randrange(1, 1 << 47)
        )  # ids of objects must be unique in the cluster
        self.id_prefix = self.client.to_bytes(6, "big")
        self.info = info
        self.ended = None
        self.pid = os.getpid()
        self.next_number = itertools.count(1).__next__
        self._handle = handle

    def send(self, *messages: ClientToNode) -> None:
        self._handle(messages)


class _EngineRequests(Requests):
    """Answers the queries for which the engine has data."""

    def __init__(self, session: EngineSession) -> None:
        super().__init__(session.link, session.reactor.wait, session.head)
        self._session = session

    def query(self, query: queries.Query[Any]) -> Any:
        session = self._session
        session.check_open()
        if isinstance(query, queries.ListNodes):
            return [{**node, "number": number} for number, node in enumerate(session.engine.nodes(), 1)]
        if isinstance(query, queries.GetResources):
            nodes = [node for node in session.engine.nodes() if node["alive"]]
            totals = Counter[str](), Counter[str]()
            for total, field in zip(totals, ("resources", "available"), strict=True):
                for node in nodes:
                    total.update(node[field])
            return queries.ClusterResources(*map(dict[str, float], totals))
        if isinstance(query, queries.IsMissing):
            return False
        if (answer := session.activity.answer(query)) is not None:
            return answer
        if isinstance(query, queries.FindActor):
            found = session.find_actor(query.name, query.namespace)
            if found is None:
                raise ActorNotFoundError(
                    f"There is no actor named {query.name!r} in the namespace {query.namespace!r}."
                )
            return queries.FoundActor(*found)
        raise unsupported(session.engine, _UNAVAILABLE.get(type(query), query.title))

    def query_within(self, timeout: float, query: queries.Query[Any]) -> Any:
        return self.query(query)

    def ask_driver(self, timeout: float | None, query: queries.DriverQuery[Any]) -> Any:
        raise unsupported(self._session.engine, "The use of input() or breakpoint() in a task")

    def ask_head(self, request: client_node.Request, call: str, changes: bool) -> Any:
        """Register a named actor. `EngineSession` creates it afterwards."""
        if not isinstance(request, client_node.CreateActor):
            raise unsupported(self._session.engine, call)
        actor, spec = request.actor, request.spec
        _number, reply = self.begin()
        found = self._session.find_actor(spec["registered"], spec["namespace"])
        if found is not None and not spec["get_if_exists"]:
            error = ActorAlreadyExistsError(f"An actor named {spec['registered']!r} is already running.")
            reply.settle(client_node.Answer(0, error=error_packing.pack_system_error(error)))
        else:
            reply.settle(client_node.Answer(0, queries.FoundActor(*(found or (actor, spec["handle"])))))
        if found is None:
            self._session.actors.registered[actor] = spec
        return reply


_UNAVAILABLE: dict[type, str] = {
    queries.ListLevels: "The panel 'queues'",
    queries.ListObjects: "The panel 'store'",
    **dict.fromkeys((queries.ListHeads, queries.ListLinks), "The panel 'cluster'"),
    **dict.fromkeys((queries.FindSafety, queries.FindVersion), "A named value"),
}
"""Queries for which no engine has data, with their names in error messages."""


class _EngineCode(CodePacker):
    """Sends the program's own modules with their code, because the workers may have no access to its files."""

    engine: Engine

    def watch_modules(self, by_value: bool = True) -> Callable[[], None]:
        return super().watch_modules(by_value)

    def module_changes(self) -> ModuleEdits:
        return [], []

    def pack(self, value: Any, name: str, stacklevel: int) -> serialization.Packed:
        if isinstance(value, LimitedCalls):
            raise unsupported(self.engine, "The option max_calls")
        return super().pack(value, name, stacklevel + 1)


class _EngineWaits(UserWaits):
    """Lets the engine know that a task waits, so that other tasks can use its CPUs."""

    def __init__(self, session: EngineSession, lend: Any) -> None:
        super().__init__(session.link, session.reactor, session.requests, lend)
        self._session = session

    def wait(
        self,
        awaited: Awaited,
        timeout: float | None = None,
        keep_slot_s: float = 0.0,
        requested: bool = False,
    ) -> bool:
        session = self._session
        in_main = threading.current_thread() is threading.main_thread()
        if not (session.is_worker and session.engine.runs_one_task and in_main):
            return super().wait(awaited, timeout, keep_slot_s)
        deadline = None if timeout is None else time.monotonic() + timeout
        while not awaited.ready:
            left = 0.5 if deadline is None else min(0.5, deadline - time.monotonic())
            if left <= 0:
                break
            if refs := session.calls.unfinished():
                session.engine.wait(refs, left)
                left = 0.01  # the answer is being handled in another thread
            self._wait(awaited, left)
        self.check_open()
        return awaited.ready


class _EngineTasks(Tasks):
    engine: Engine
    listen: Callable[[], None]

    def submit(self, target: Any, function: Any, args: Any, kwargs: Any, returns: int, *options: Any) -> Any:
        if returns < 0 and "streams" not in self.engine.can:
            raise unsupported(self.engine, "A generator as a task")
        if returns < GATHERED:
            raise unsupported(self.engine, "The option _generator_backpressure_num_objects")
        if returns < 0 and self.engine.event_address is None:
            self.listen()
        return super().submit(target, function, args, kwargs, returns, *options)


class _EngineArguments(Arguments):
    """Submits tasks at once. The engine waits for their arguments.

    Dask cannot wait for the result of an actor's call. A task with such an argument waits in this process.
    """

    engine: Engine

    def enqueue_when_ready(self, task: Task) -> None:
        if self.engine.runs_one_task or not any(_comes_from_actor(entry) for _position, entry in task.deps):
            task.target.enqueue(task)
        else:
            super().enqueue_when_ready(task)


def _comes_from_actor(entry: Entry) -> bool:
    return entry.task is not None and entry.task.target.kind == "actor"


def open_session(address: str, options: Mapping[str, Any], output: OutputReceiver) -> EngineSession:
    """Connect this program to the cluster of another engine.

    `options` are arguments of `rustray.init`. "scheduling" is the result of `model.options.job_options`.
    """
    if changed := changed_files("program"):  # the workers get these files
        raise VersionMismatchError(changed)
    engine = open_engine(address, options)
    info = {
        "namespace": options.get("namespace") or uuid.uuid4().hex,
        "job": random.getrandbits(31),
        "node": engine.name,
        "folder": tempfile.gettempdir(),
        "socket": address,
        "runtime_env": None,
    }
    try:
        if options["scheduling"]:
            raise unsupported(engine, f"init() with {' and '.join(options['scheduling'])}")
        different = differences(installed(), engine.versions(), engine.name)
    except BaseException:
        engine.close()
        raise
    if different:
        text = f"These packages have other versions on {engine.name}, so tasks may behave differently:"
        data = {"text/plain": f"{text}\n{different!r}", "text/html": f"{text}{different._repr_html_()}"}
        cells.writer()("display_data", json.dumps({"data": data, "metadata": {}}))
    session = EngineSession(engine, info, output)
    session.start()
    return session


# The cell server of a notebook uses the session to submit tasks and to receive their output. Another engine cannot host
# the cell server, so it runs in the program itself.


class LocalActor:
    """An actor with async methods in its own thread. It has the attributes of an `ActorHandle` that notebooks use."""

    def __init__(self, session: EngineSession, cls: Callable[..., Any], *args: Any) -> None:
        self._session = session
        self._name = cls.__name__
        inner = copy.copy(session)  # the same session, but the output of its tasks goes to the actor
        inner.output = output = Output(has_logs=True)
        output.logs = output_of(session).logs
        inner.leases = EngineFunctions(inner)
        self._loop = loop = asyncio.new_event_loop()
        self._channel = SimpleNamespace(
            dead=None, worker=0, kill=lambda _no_restart: loop.call_soon_threadsafe(loop.stop)
        )
        started: threading.Event = threading.Event()

        def run() -> None:
            asyncio.set_event_loop(self._loop)
            self._instance = cls(*args, inner)
            started.set()
            self._loop.run_forever()

        threading.Thread(target=run, name="rustray-cells", daemon=True).start()
        started.wait()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return SimpleNamespace(remote=lambda *args: self._call(name, args))

    def _call(self, name: str, args: tuple[Any, ...]) -> ObjectRef:
        session = self._session
        session.check_open()
        number = session.link.next_number()
        entry = Entry(session.link.new_object_id(), owned=True, count=1)
        target: Any = SimpleNamespace(name=f"{self._name}.{name}")
        task = Task(number, target, name, b"", 1, 0, None)
        task.entries = (entry,)
        channel: Any = SimpleNamespace(
            log=lambda kind, text, _number, pid=0: session.output.take(task, kind, text, number, pid),
            flush=lambda: None,
        )

        async def run() -> None:
            running.set(Running(channel, number, target.name))
            try:
                packed = serialization.serialize(await getattr(self._instance, name)(*args))
                contained = session.sharing.share(packed.refs)
                state, payload = VALUE, inline(packed)
            except Exception as error:
                contained = ()
                state, payload = ERROR, pack_error(error, target.name)
            with session.objects.lock:
                session.objects.set_contents(entry, contained)
                session.objects.settle(entry, state, payload)
            session.reactor.wake()

        asyncio.run_coroutine_threadsafe(run(), self._loop)
        return ObjectRef(session.objects, entry)
