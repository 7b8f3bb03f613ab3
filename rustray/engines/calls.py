"""The tasks and actor calls that a process has submitted to another engine."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from rustray.client.actors import ActorChannel, Actors
from rustray.client.functions import Code
from rustray.client.losses import cancelled
from rustray.client.records import BLOCK, ERROR, VALUE, Entry, OutputReceiver, Task, TaskMetrics
from rustray.client.tasks import MULTIPLE
from rustray.engines import Call, check_scheduling
from rustray.errors import ActorDiedError, UnsupportedError, WorkerCrashedError, error_packing
from rustray.wire.messages.client_node import CreateActor
from rustray.wire.messages.specs import ActorSpec

if TYPE_CHECKING:
    from rustray.engines.session import EngineSession

EVENTS_S = 2.0
"""Seconds to wait for the events of a finished task that have not arrived yet."""

SENT_ALONE = 100
"""Maximum number of tasks of one function that wait in the engine. Further plain tasks wait in this process."""
SHORT_S = 0.01
"""Tasks that run longer are always sent alone."""
SENT_TOGETHER = 1000
PARTS, PART_S = 8, 0.02
"""Short tasks are divided into up to `PARTS` batches of at least `PART_S` seconds. Batches of more than `SENT_TOGETHER`
tasks are divided further."""


class Calls:
    """The tasks and actor calls of this process that run on the engine."""

    def __init__(self, session: EngineSession) -> None:
        self._session = session
        self._open: dict[int, Task] = {}
        self._sources: dict[int, Any] = {}
        """For each task, the engine's objects that its arguments refer to. They must exist until the task has ended."""
        self._received: dict[int, int] = {}
        """For each task, the number of messages with events that have arrived."""
        self._held: dict[int, tuple[float, int, Callable[[], None]]] = {}
        """Answers that arrived before their events: the deadline, the expected number of messages, and what to call."""

    def unfinished(self) -> list[Any]:
        """Return references to the answers of all unfinished tasks."""
        with self._session.objects.lock:
            answers = [task.sent_to.answer for task in self._open.values() if task.sent_to is not None]
            asked = [entry.id for entry in self._session.objects.entries.values() if entry.asked]
        sources = map(self._session.objects.sources.get, asked)
        answers += [source[1] for source in sources if source is not None and len(source) == 4]
        return list(dict.fromkeys(answers))

    def payload(self, number: int, name: str, message: Any, entries: Sequence[Entry]) -> tuple[Any, ...]:
        """Return the first argument of `engines.worker.run_task`."""
        session = self._session
        parent, address = session.hooks.running(), session.engine.event_address
        # A worker receives events only after it has submitted a generator. Until then, the events of its
        # tasks go to the program.
        origin = (
            (address, number, False)
            if address is not None or parent is None
            else (*parent.channel.origin[:2], True)
        )
        sources = session.objects.sources_of(entries)
        return session.link.client, session.info["namespace"], origin, name, message, sources

    def submit(
        self, task: Task, refs: Sequence[Any], send: Callable[[Any, list[Any], int], Call], waits: bool
    ) -> None:
        """Send a task to the engine. `refs` are captured by its code. With `waits`, the engine waits for arguments."""
        session = self._session
        failed = next((entry for _position, entry in task.deps if entry.state == ERROR), None)
        if failed is not None:
            session.tasks.fail(task, failed.payload)
            return
        entries = dict.fromkeys((*task.pins, *(ref._entry for ref in refs)))
        payload = self.payload(task.number, task.target.name_of(task), task.message(), list(entries))
        sources = payload[-1]
        deps = dict.fromkeys(entry.id for _position, entry in task.deps) if waits else {}
        pending = [oid for oid in deps if len(sources.get(oid, ())) == 4]
        large = [sources[oid][1] for oid in deps if sources.get(oid, (None,))[0] == BLOCK]
        needs = [*(sources[oid][1] for oid in pending), *(sources[oid][3] for oid in pending), *large]
        needs[len(pending) :] = [ref for ref in needs[len(pending) :] if ref is not None]
        with session.reactor.shield:
            self._open[task.number] = task
            self._sources[task.number] = sources
            call = task.sent_to = send((*payload, pending), needs, max(0, task.returns))
        session.when_done(call.answer, lambda outcome: self._on_answer(task, call, outcome))

    def submit_together(self, tasks: Sequence[Task], send: Callable[[Any, list[Any], int], Call]) -> None:
        """Send short tasks without references as one task of the engine."""
        session = self._session
        target = tasks[0].target
        payloads = [(*self.payload(task.number, target.name, task.message(), ()), ()) for task in tasks]
        with session.reactor.shield:
            answer = send(payloads, [], 0).answer
            for position, task in enumerate(tasks):
                self._open[task.number] = task
                task.sent_to = Call(answer, (), position)

        def on_answers(outcome: Any) -> None:
            if isinstance(outcome, BaseException):
                for task in tasks:  # one of them has ended the worker
                    if task.cancelled:
                        self._on_lost(task, outcome)
                    elif not task.ended:
                        target.submit(task)
                return
            for task, status in zip(tasks, outcome, strict=True):
                if task.sent_to is not None:
                    self._on_answer(task, task.sent_to, status)

        session.when_done(answer, on_answers)

    def _on_answer(self, task: Task, call: Call, outcome: Any) -> None:
        if isinstance(outcome, BaseException):
            self._on_lost(task, outcome)
            return
        answer, sources, events, sent, run = outcome
        task.target.on_run(task, answer[1] == ERROR, *run)
        if sent > self._received.get(task.number, 0) and task.number in self._open:
            due = time.monotonic() + EVENTS_S
            self._held[task.number] = due, sent, lambda: self._finish(task, call, answer, sources, events)
        else:
            self._finish(task, call, answer, sources, events)

    def _finish(self, task: Task, call: Call, answer: Any, sources: Any, events: Any) -> None:
        session = self._session
        if events:
            self._take_events(task, events)
        kind, payload = answer[1:3]
        if kind == VALUE and len(answer) == 3 and not sources and not task.ended:
            with session.objects.lock:
                self._close(task)
                session.tasks.take_value(task, payload)
            return
        if kind == BLOCK and call.values:
            answer = (*answer[:2], call.values[0], *answer[3:])
        elif kind == MULTIPLE:
            results = [
                (state, call.values[index] if state == BLOCK and call.values else value, contains)
                for index, (state, value, contains) in enumerate(payload)
            ]
            answer = (*answer[:2], results, *answer[3:])
        with session.objects.lock:
            session.objects.add_sources(sources)
            self._close(task)
            if not task.ended:
                session.tasks.take_result(task, answer, session.client)

    def _on_lost(self, task: Task, outcome: BaseException) -> None:
        session = self._session
        error = session.engine.error(outcome, task.target.name_of(task))
        with session.objects.lock:
            self._close(task)
            if task.ended:
                return
            if isinstance(error, WorkerCrashedError) and task.stream is not None and task.retries != 0:
                task.retries -= task.retries > 0
                task.target.retry(task)
                return
            packed = error_packing.pack_system_error(error)  # type: ignore[arg-type]
            session.tasks.fail(task, cancelled(task) if task.cancelled else packed)
            if isinstance(error, ActorDiedError) and task.target.kind == "actor":
                task.target.on_dead(packed)

    def _close(self, task: Task) -> None:
        self._open.pop(task.number, None)
        self._sources.pop(task.number, None)
        self._received.pop(task.number, None)
        self._held.pop(task.number, None)
        task.sent_to = None
        task.target.on_answered(task)

    # -- events: output and the values of generators ---------------------------------------------------

    def on_events(self, message: Any) -> None:
        """Handle events that a running task has sent. `number` is a task of this process.

        `nested` is True if the events belong to a task that `number` has submitted.
        """
        number, nested, events = message
        task = self._open.get(number)
        self._take_events(task, events)
        if nested or task is None:
            return
        self._received[number] = received = self._received.get(number, 0) + 1
        held = self._held.get(number)
        if held is not None and received >= held[1]:
            held[2]()

    def tick(self, now: float) -> None:
        """Handle answers whose events were lost, for example because the worker has died."""
        if self._held:
            for due, _sent, finish in list(self._held.values()):
                if now > due:
                    self._session.do(finish)

    def _take_events(self, task: Task | None, events: Sequence[Any]) -> None:
        session = self._session
        for kind, content, pid in events:
            if kind == "begin":
                if task is not None:
                    task.target.on_begun(task)
            elif kind != "yield":
                output = session.output if task is None else task.target.output
                output.take(task, kind, content, 0 if task is None else task.number, pid)
            elif task is not None:
                index, state, payload, contains, sources = content
                with session.objects.lock:
                    session.objects.add_sources(sources)
                    session.tasks.take_yield(task, session.client, index, state, payload, contains)


class _Place:
    """A running task. It has the attributes of a lease."""

    def __init__(self, task: Task) -> None:
        self.in_flight = {task.number: task}
        self.page = self
        self.started = self.oldest = task.number
        self.oldest_since = time.monotonic()


class EngineFunction:
    """The tasks of one function. It has the attributes of a `client.task_queue.SchedulingClass`."""

    kind = "function"
    ordered = False
    is_internal = False

    def __init__(self, session: EngineSession, key: bytes, code: Code, spec: dict[str, Any]) -> None:
        check_scheduling(session.engine, spec)
        self._session = session
        self.key = key
        self.code = code
        self.name = code.name
        self.spec = spec
        self.metrics = TaskMetrics()
        self.output = session.output
        self._native = session.engine.function(code.name, code.pickle, spec)
        self._waiting: dict[int, Task] = {}
        self._running: dict[int, _Place] = {}
        self._held_back: deque[Task] = deque()
        self._run_s: float | None = None
        """The run time of the last task in seconds. None until a task has ended or `on_begun` was called.

        The first task of a worker often runs longer than the others, so the value can fall again.
        """

    @property
    def queue(self) -> tuple[Task, ...]:
        return tuple(self._waiting.values())

    @property
    def leases(self) -> list[_Place]:
        return list(self._running.values())

    def enqueue(self, task: Task) -> None:
        self._waiting[task.number] = task
        is_plain = task.returns == 1 and not (task.deps or task.pins or self.code.refs)
        if is_plain and len(self._waiting) > SENT_ALONE:
            self._held_back.append(task)
            if self._is_short() and len(self._held_back) >= SENT_TOGETHER:
                self.send_held_back()
        else:
            self.submit(task)

    def submit(self, task: Task) -> None:
        # If the engine repeated a generator, its first values would arrive twice.
        retries = 0 if task.stream is not None else task.retries
        self._session.calls.submit(task, self.code.refs, self._sender(retries), waits=True)

    def _is_short(self) -> bool:
        return self._run_s is not None and self._run_s < SHORT_S

    def send_held_back(self) -> None:
        """Send the tasks that wait in this process, as soon as it is known whether they are short.

        All short tasks are sent. At most `SENT_ALONE` longer tasks wait for a worker at the same time.
        """
        if self._run_s is None or not self._held_back:
            return
        is_short = self._is_short()
        with self._session.objects.lock:
            count = len(self._held_back)
            if not is_short:
                count = min(count, max(0, SENT_ALONE - len(self._waiting) + count))
            held = [self._held_back.popleft() for _ in range(count)]
        tasks = [task for task in held if not task.cancelled and task.sent_to is None]
        if not is_short or len(tasks) < 2:
            for task in tasks:
                self.submit(task)
            return
        parts = max(1, min(PARTS, int(len(tasks) * self._run_s / PART_S)))
        together = min(SENT_TOGETHER, math.ceil(len(tasks) / parts))
        for first in range(0, len(tasks), together):
            batch = tasks[first : first + together]
            self._session.calls.submit_together(batch, self._sender(min(task.retries for task in batch)))

    def _sender(self, retries: int) -> Callable[[Any, list[Any], int], Call]:
        engine = self._session.engine
        return lambda payload, needs, returns: engine.submit(self._native, payload, needs, returns, retries)

    def on_run(self, task: Task, failed: bool, began: float, seconds: float, node: str, pid: int) -> None:
        """Record the run of a task. `began` is in seconds since the epoch."""
        was_short, self._run_s = self._is_short(), seconds
        self._session.activity.add(self.name, began, seconds, node, pid, failed)
        if not was_short:
            self.send_held_back()

    retry = resume = enqueue

    def on_begun(self, task: Task) -> None:
        """Record that a task is running. Tasks that end at once do not report this."""
        if self._waiting.pop(task.number, None) is not None:
            self._running[task.number] = _Place(task)
        if self._run_s is None:
            self._run_s = SHORT_S
        self.send_held_back()

    def on_answered(self, task: Task) -> None:
        self._waiting.pop(task.number, None)
        self._running.pop(task.number, None)

    def on_cancelled(self) -> None:
        """Do nothing. The engine removes the task from its own queue."""

    def remove(self, tasks: Any) -> list[Task]:
        """Remove `tasks` that were not sent, and return them. The caller has the lock."""
        removed = [task for task in self._held_back if task in tasks]
        self._held_back = deque(task for task in self._held_back if task not in tasks)
        for task in removed:
            self._waiting.pop(task.number, None)
        return removed

    def report_taken(self, task: Task, count: int) -> None:
        """Do nothing. Generators are not limited."""

    def interrupt(self, task: Task, force: bool, recursive: bool) -> None:
        engine = self._session.engine
        if "interrupt" not in engine.can and self.is_running(task):
            raise UnsupportedError(f"{engine.name} cannot stop a running task, so {self.name}() continues.")
        engine.cancel(task.sent_to, force, recursive)

    def is_running(self, task: Task) -> bool:
        return task.number in self._running

    def name_of(self, _task: Task) -> str:
        return self.name

    def find(self, number: int) -> Task | None:
        place = self._running.get(number)
        return self._waiting.get(number) if place is None else place.in_flight[number]

    def describe(self, task: Task) -> dict[str, Any]:
        return {"state": "running" if self.is_running(task) else "sent"}

    def metrics_of(self, _task: Task) -> TaskMetrics:
        return self.metrics


class EngineFunctions:
    """The functions of one session. It has the methods of `client.leases.LeaseManager` that other parts use."""

    waiting = frozenset[EngineFunction]()

    def __init__(self, session: EngineSession) -> None:
        self._session = session
        self._functions: WeakValueDictionary[bytes, EngineFunction] = WeakValueDictionary()

    def scheduling_class(self, key: bytes, code: Code, spec: dict[str, Any]) -> EngineFunction:
        function = self._functions.get(key)
        if function is None:
            function = self._functions[key] = EngineFunction(self._session, key, code, spec)
        return function

    def classes(self) -> list[EngineFunction]:
        return list(self._functions.values())

    def not_started(self) -> list[Any]:
        return []

    def tick(self) -> None:
        for function in self.classes():
            function.send_held_back()

    def fail_all(self, error: bytes) -> None:
        with self._session.objects.lock:
            for function in self.classes():
                places = (task for place in function.leases for task in place.in_flight.values())
                for task in (*function.queue, *places):
                    self._session.tasks.fail(task, error)


class EngineActorChannel(ActorChannel):
    """The calls of this process to one actor of the engine. The engine keeps their order."""

    _actors: EngineActors

    @property
    def output(self) -> OutputReceiver:
        return self._actors.session.output

    def enqueue(self, task: Task) -> None:
        self.queue.append(task)
        self.dispatch()

    def _connect(self) -> None:
        """Send all calls, if the actor exists. The caller has the lock."""
        session = self._actors.session
        source = session.objects.sources.get(self.id)
        while source is not None and self.queue:
            task = self.queue.popleft()
            if not task.cancelled:
                self.in_flight[task.number] = task
                session.calls.submit(
                    task,
                    (),
                    lambda payload, _needs, returns: session.engine.call(source[1], payload, returns),
                    waits=False,
                )

    def on_begun(self, task: Task) -> None:
        """Do nothing. The order of the calls shows which one is running."""

    def on_run(self, task: Task, failed: bool, began: float, seconds: float, node: str, pid: int) -> None:
        if not self.is_internal:
            self._actors.session.activity.add(self.name_of(task), began, seconds, node, pid, failed)

    def on_answered(self, task: Task) -> None:
        self.in_flight.pop(task.number, None)
        self.dispatch()

    def kill(self, no_restart: bool) -> None:
        source = self._actors.session.objects.sources.get(self.id)
        if source is not None:
            self._actors.session.engine.kill(source[1], no_restart)

    def interrupt(self, task: Task, force: bool, recursive: bool) -> None:
        self._actors.session.engine.cancel(task.sent_to, force, recursive)


class EngineActors(Actors):
    channel_type = EngineActorChannel
    session: EngineSession

    def __init__(self, *parts: Any) -> None:
        super().__init__(*parts)
        self.registered: dict[bytes, ActorSpec] = {}
        """The specifications of named actors that `create_actor` is about to create."""

    def find(self, actor: bytes) -> ActorChannel | None:
        return self._channels.get(actor)

    def new_entry(self, actor: bytes, arguments: tuple[Entry, ...]) -> Entry:
        entry = super().new_entry(actor, arguments)
        spec = self.registered.pop(actor, None)
        if spec is not None:
            self.session.send(CreateActor(0, actor, spec))
        return entry
