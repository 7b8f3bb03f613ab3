"""The common part of simulated drivers and workers: the connection to the node, with real leases and actor channels.

There are no objects. The result of a task is a payload.
"""

from __future__ import annotations

import marshal
import threading
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from rustray._base.errors import RustRayError, SessionError, error_packing
from rustray._base.wire.frames import ConnectionClosed
from rustray._base.wire.messages import Dispatcher, Message, client_node
from rustray._base.wire.messages.tasks import TaskAnswer, TaskFailure
from rustray._client.actors import ActorChannel, Actors
from rustray._client.functions import Code
from rustray._client.leases import LeaseManager
from rustray._client.project import ProjectLink
from rustray._client.records import FAILED, FINISHED, Entry, Task, WorkerHooks
from rustray._client.unread_errors import UnreadErrors
from tests.simulation.clock import VirtualLoop
from tests.simulation.machine import Connection
from tests.support.task_invariants import check_tasks

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster

TICK_S = 0.1
Done = Callable[[bool, Any], None]


class _Reactor:
    """Replaces `client.reactor.Reactor` with one thread and a virtual loop."""

    def __init__(self, loop: VirtualLoop, on_tick: Callable[[], None]) -> None:
        self._loop = loop
        self._on_tick = on_tick
        self.alarm = float("inf")  # the ticks return unused leases
        self.connections: dict[Connection, None] = {}

    def add(self, connection: Any, on_messages: Callable[..., None], on_closed: Callable[[], None]) -> None:
        def on_readable() -> None:
            try:
                messages = connection.receive()
            except ConnectionClosed:
                self.remove(connection)
                on_closed()
                return
            if messages:
                on_messages(messages)

        self.connections[connection] = None
        self._loop.add_reader(connection.fd, on_readable)

    def remove(self, connection: Any) -> None:
        self.connections.pop(connection, None)
        self._loop.remove_reader(connection.fd)
        connection.close()

    def tick_soon(self) -> None:
        pass  # the ticks never slow down

    def tick_by(self, when: float) -> None:
        self._loop.call_at(when, self._on_tick)


class _Objects:
    """The parts of `client.objects.ObjectTable` and `client.borrowing.Sharing` that actors use."""

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.entries: dict[bytes, Entry] = {}
        self.on_forgotten: dict[bytes, Callable[[], None]] = {}
        self.unread_errors = UnreadErrors(self.lock)

    def entry_of(self, oid: bytes) -> Entry:
        return self.entries.setdefault(oid, Entry(oid, owned=False))

    def publish_new(self, entry: Entry, _contains: Any) -> None:
        self.entries[entry.id] = entry

    def actor_entry(self, actor: bytes, owned: bool) -> Entry:
        return Entry(actor, owned)

    def pin(self, entries: Any) -> None:
        for entry in entries:
            entry.count += 1

    def unpin(self, entries: Any) -> None:
        for entry in entries:
            entry.count -= 1

    def release_contents(self, _oid: bytes) -> None:
        pass


class _Tasks:
    """Replaces `client.tasks.Tasks`. Each task must have one result."""

    def __init__(self, cluster: Cluster, session: Session) -> None:
        self._cluster = cluster
        self._session = session
        self.waiting: dict[int, tuple[Task, Done]] = {}
        self.project = ProjectLink()
        self.finished = 0

    def take_answer(self, task: Task, answer: TaskAnswer, _worker: int) -> None:
        if isinstance(answer.outcome, TaskFailure):
            self.fail(task, answer.outcome.error)
        else:
            self.finished += 1
            self._publish(task, ok=True, payload=answer.outcome)

    def fail(self, task: Task, error: bytes) -> None:
        self._publish(task, ok=False, payload=error)

    def retract(self, _tasks: Iterable[Task]) -> None:
        pass  # there is no object store

    retract_soon = retract

    def _publish(self, task: Task, ok: bool, payload: Any) -> None:
        _task, done = self.waiting.pop(task.number, (None, None))
        client = self._session.client
        self._cluster.checks.on_published(client, task.number, ok, payload)
        assert done is not None, f"task {task.number} of client {client:x} has two results"
        task.move(FINISHED if ok else FAILED)
        done(ok, payload)


class Session:
    """Replaces `rustray._client.session.Session`."""

    def __init__(self, cluster: Cluster, loop: VirtualLoop, connection: Connection) -> None:
        self.cluster = cluster
        self.loop = loop
        self.client = 0
        self.info: dict[str, Any] = {}
        self.hooks = WorkerHooks()
        self.node = connection
        self.ended: RustRayError | None = None
        self.objects = _Objects()
        self.tasks = _Tasks(cluster, self)
        self.reactor = _Reactor(loop, self._on_tick)
        self._number = 0
        link: Any = self
        objects: Any = self.objects
        tasks: Any = self.tasks
        reactor: Any = self.reactor
        self.leases = LeaseManager(link, objects.lock, tasks, reactor, lambda *_output: None)
        self.actors = Actors(
            self.send,
            objects,
            objects,
            tasks,
            reactor,
            on_output=lambda *_output: None,
            hooks=self.hooks,
            is_on_gateway=lambda: False,
            new_target=lambda entry, handle: ActorChannel(self.actors, entry, handle),
        )
        self._requests: dict[int, Done] = {}
        self.handlers = Dispatcher[[]]()
        on, leases, actors = self.handlers.on, self.leases, self.actors
        on(client_node.Welcome, lambda message: self._on_welcome(message.client, dict(message.info)))
        on(
            client_node.Answer,
            lambda answer: self._on_answer(answer.request, not answer.error, answer.error or answer.value),
        )
        on(client_node.SessionEnded, lambda message: self._on_ended(message.error))
        on(
            client_node.NewLease,
            lambda new: leases.on_lease(new, self.fd(), self.fd()),
        )
        on(client_node.Revoke, lambda message: leases.on_revoke(message.lease))
        on(client_node.ClassInfeasible, leases.on_infeasible)
        on(
            client_node.LeaseLost,
            lambda message: leases.on_lease_lost(
                client_node.LeaseLost(message.lease, message.kind, message.reason)
            ),
        )
        on(client_node.LeasePaused, lambda message: leases.on_suspended(message.lease, message.suspended))
        on(
            client_node.ActorConnected,
            lambda new: actors.on_channel(new.actor, new.worker, self.fd(), self.fd()),
        )
        on(client_node.TasksWithdrawn, leases.on_withdrawn)
        on(client_node.ActorRestarting, actors.on_restarting)
        on(client_node.ActorDead, actors.on_dead)
        for kind in (
            client_node.HeadLost,
            client_node.HeadFound,
            client_node.NodeJoined,
            client_node.ActorLog,
        ):
            on(kind, lambda _message: None)  # they only change the output for the user
        self.on_welcome: Callable[[], None] = lambda: None
        self.on_end: Callable[[], None] = lambda: None
        self.reactor.add(connection, self._on_messages, self._on_closed)
        self._tick()

    def fd(self) -> int:
        return self.node.fds.popleft()

    def send(self, *messages: Message) -> None:
        self.node.send(messages)

    def _tick(self) -> None:
        self._on_tick()
        self.loop.call_later(TICK_S, self._tick)

    def _on_tick(self) -> None:
        if not self.ended:
            self.leases.tick(self.loop.time())
            self.actors.send_lasting()
            if self.tasks.waiting:
                unfinished = [task for task, _done in self.tasks.waiting.values()]
                check_tasks([*self.leases.classes(), *self.actors.channels()], {}, unfinished)

    # -- from the node

    def _on_messages(self, messages: list[Message]) -> None:
        for message in messages:
            if self.ended:
                return
            self.cluster.trace("client", self.loop.name, message)
            self.handlers(message)

    def _on_welcome(self, client: int, info: dict[str, Any]) -> None:
        self.client, self.info = client, info
        self.on_welcome()

    def _on_answer(self, request: int, ok: bool, value: Any) -> None:
        done = self._requests.pop(request, None)
        if done is not None:
            done(ok, value)

    def _on_ended(self, packed: bytes) -> None:
        self.cluster.fail(
            f"the node could not handle a message of {self.loop.name}: {error_packing.error_text(packed)}"
        )

    def _on_closed(self) -> None:
        self.on_end()

    # -- for drivers and tasks

    def request(self, request: client_node.Request, done: Done) -> None:
        """Send a request to the node. The answer is passed to `done(ok, value)`."""
        self._number += 1
        self._requests[self._number] = done
        request.request = self._number
        self.send(request)

    def next_number(self) -> int:
        self._number += 1
        return self._number

    def submit(self, key: bytes, spec: dict[str, Any], work: Any, retries: int, done: Done) -> Task:
        """Submit a task. Its result is passed to `done(ok, payload)`."""
        target = self.leases.scheduling_class(key, Code(b"f", b"", spec["name"]), spec)
        task = self._task(target, "", work, retries, done)
        target.enqueue(task)
        return task

    def call(self, channel: ActorChannel, work: Any, retries: int, done: Done) -> Task:
        """Call an actor."""
        task = self._task(channel, "method", work, retries, done)
        channel.enqueue(task)
        return task

    def _task(self, target: Any, function: Any, work: Any, retries: int, done: Done) -> Task:
        task = Task(self.next_number(), target, function, retries=retries, args=marshal.dumps(work))
        self.tasks.waiting[task.number] = task, done
        self.cluster.checks.on_submitted(self, task)
        return task

    def close(self) -> None:
        """The process ends, so its descriptors are closed."""
        self.ended = SessionError("the process ends")
        self.cluster.checks.ends.on_caller_ended(self.client)
        for connection in [*self.reactor.connections, self.node]:
            while connection.fds:
                self.cluster.kernel.close(connection.fds.popleft())
            connection.close()


def error_text(packed: bytes) -> str:
    """Return the text of a packed error."""
    try:
        return error_packing.error_text(packed)
    except RustRayError, ValueError, TypeError:
        return repr(packed)[:80]
