"""A simulated worker. It runs tasks of random length or hosts an actor."""

from __future__ import annotations

import marshal
from collections import deque
from typing import TYPE_CHECKING, Any

from rustray._base.errors.error_packing import pack_system_error
from rustray._base.wire.messages import client_node
from rustray._base.wire.messages.directions import NodeToClient
from rustray._base.wire.messages.tasks import (
    Call,
    CancelTask,
    FromSubmitter,
    ReturnTasks,
    RunTasks,
    TaskAnswer,
    TaskFailure,
    TasksDone,
    TasksReturned,
    TaskWaits,
)
from rustray._base.wire.page import LeasePage
from rustray.errors import TaskCancelledError
from tests.simulation.clients import Session
from tests.simulation.clock import VirtualLoop
from tests.simulation.machine import Connection

if TYPE_CHECKING:
    from tests.simulation.nodes import SimulatedNode


class _Lease:
    """The connection of one lease, or of one caller of the actor."""

    def __init__(self, number: int, client: int, connection: Connection, page: LeasePage) -> None:
        self.number = number
        self.client = client
        self.connection = connection
        self.page = page
        self.deposit: RunTasks | None = None


class SimulatedWorker:
    """The process of a worker.

    The argument of a task describes its work: (kind, seconds, more). See `_end`.
    """

    def __init__(self, node: SimulatedNode, client: int, end: Any) -> None:
        cluster = node.cluster
        self.cluster = cluster
        self.node = node
        self.client = client
        self.job = 0
        self.loop = VirtualLoop(cluster.clock, f"{node.name}/w{client & 0xFFFFFFF}")
        self.loop.host = node
        self.loop.on_error = cluster.on_loop_error
        self.pid = cluster.kernel.new_pid(self)
        kernel = cluster.kernel
        self.session = Session(
            cluster, self.loop, Connection(kernel.socket(kernel.open(end)), NodeToClient, takes_fds=True)
        )
        self.session.client = client
        self.session.on_end = lambda: self.die(1)
        on = self.session.handlers.on
        on(client_node.Serve, self._on_serve)
        on(client_node.HostActor, lambda message: self._on_host(message.actor, message.spec))
        on(client_node.Terminate, lambda _message: self._on_terminate())
        on(client_node.ClassesUnused, lambda _message: None)
        on(client_node.EndLease, self._on_end_lease)
        on(client_node.RetireWorker, lambda _message: self._on_retire())
        on(client_node.ExitWhenIdle, lambda _message: self._on_exit_when_idle())
        self.session.on_welcome = self._on_welcome
        self.leases: dict[int, _Lease] = {}
        self.queue: deque[tuple[_Lease, Call]] = deque()
        self.current: tuple[_Lease, Call] | None = None
        self.blocked = False
        self.actor: bytes | None = None
        self.incarnation = 0
        self._constructed = False
        self._leaving = False
        self._ending: list[int] = []

    @property
    def dead(self) -> bool:
        return self.loop.dead

    def die(self, code: int) -> None:
        """End the process."""
        if self.loop.dead:
            return
        self.cluster.trace("worker", self.loop.name, f"ends with {code}")
        self.cluster.kernel.processes.pop(self.pid, None)
        self.loop.kill()
        self.session.close()
        self.node.on_worker_exit(self, code)

    # -- messages of the node

    def _on_welcome(self) -> None:
        self.job = self.session.info["job"]

    def _on_serve(self, serve: client_node.Serve) -> None:
        kernel = self.cluster.kernel
        connection = Connection(kernel.socket(self.session.fd()), FromSubmitter)
        at = _Lease(
            serve.lease, serve.client, connection, LeasePage.received(self.session.fd(), writable=True)
        )
        at.deposit = serve.calls
        self.leases[serve.lease] = at
        self.session.reactor.add(
            connection, lambda messages: self._on_messages(at, messages), lambda: self._on_closed(at)
        )

    def _on_host(self, actor: bytes, spec: dict[str, Any]) -> None:
        assert self.actor is None
        self.actor, self.incarnation = actor, spec["incarnation"]
        self.cluster.checks.on_hosted(self)
        seconds, fails = marshal.loads(spec["arguments"])
        self.loop.call_later(seconds, self._on_constructed, fails)

    def _on_constructed(self, fails: bool) -> None:
        if fails:
            self.session.send(
                client_node.ActorFailed(self.actor, pack_system_error(TaskCancelledError("its constructor")))
            )
            return
        self._constructed = True
        self.session.send(client_node.ActorConstructed(self.actor, []))
        self._next()

    def _on_terminate(self) -> None:
        if self.current is None:  # a busy worker is killed later
            self.session.send(client_node.Terminating())
            self.die(0)

    def _on_end_lease(self, message: client_node.EndLease) -> None:
        self._ending.append(message.lease)
        self._next()

    def _on_retire(self) -> None:
        if self.leases or self.queue or self.current or self.session.tasks.waiting:
            self.session.send(client_node.StillBusy())
        else:
            self.die(0)

    def _on_exit_when_idle(self) -> None:
        self._leaving = True
        self._next()

    # -- messages of clients

    def _on_messages(self, lease: _Lease, messages: list[FromSubmitter]) -> None:
        lease.deposit = None
        for message in messages:
            match message:
                case RunTasks() if self.blocked and self.actor is None:
                    lease.connection.send(
                        [TaskWaits(waits=True), TasksReturned([call.number for call in message.calls])]
                    )
                case RunTasks():
                    self.queue.extend((lease, call) for call in message.calls)
                case ReturnTasks():
                    self._give_back(lease)
                case CancelTask():
                    self._cancel(lease, message.number)
        self._next()

    def _give_back(self, lease: _Lease | None) -> None:
        back: dict[int, list[int]] = {}
        for at, task in self.queue:
            if lease is None or at is lease:
                back.setdefault(at.number, []).append(task.number)
        self.queue = deque(at for at in self.queue if lease is not None and at[0] is not lease)
        for number, tasks in back.items():
            self.leases[number].connection.send([TasksReturned(tasks)])

    def _cancel(self, lease: _Lease, number: int) -> None:
        for at in list(self.queue):
            if at[0] is lease and at[1].number == number:
                self.queue.remove(at)
                self._answer(
                    at, TaskAnswer(number, TaskFailure(pack_system_error(TaskCancelledError("it")))), 0.0
                )

    def _on_closed(self, lease: _Lease) -> None:
        self.leases.pop(lease.number, None)
        if self.actor is None:
            self.queue = deque(at for at in self.queue if at[0] is not lease)
        elif lease.deposit is not None:
            self._on_messages(lease, [lease.deposit])

    # -- running

    def _next(self) -> None:
        if self.current is not None or self.dead or (self.actor is not None and not self._constructed):
            return
        if not self.queue:
            self.session.leases.offer_idle()
            while self._ending:
                if (number := self._ending.pop()) in self.leases:
                    self.leases[number].page.withdraw()
                self.session.send(client_node.LeaseIdle(number, has_backlog=False))
            if self._leaving:
                self.die(0)
            return
        lease, task = self.current = self.queue.popleft()
        if not lease.page.begin(task.number):
            self.queue.appendleft(self.current)
            self.current = None
            self._give_back(lease)
            self._next()
            return
        kind, seconds, more = marshal.loads(task.args)
        self.cluster.checks.on_started(self, lease.client, task.number)
        self.loop.call_later(seconds, self._end, kind, seconds, more)

    def _end(self, kind: str, seconds: float, more: Any) -> None:
        """End the running task in one of these ways.

        - "run": return a value. "error": raise an exception. "crash": kill the process.
        - "nest": submit a task and wait for it. "call": call an actor and wait for it. "exit": end the actor.
        """
        assert self.current is not None
        number = self.current[1].number
        if kind == "crash":
            self.die(1)
        elif kind == "exit":
            self.session.send(client_node.ActorEnded(self.actor, "it called exit_actor()"))
            self._answer(self.current, TaskAnswer(number, marshal.dumps(self._me())), seconds)
            self.die(0)
        elif kind == "error":
            self._finish(
                TaskAnswer(
                    number, TaskFailure(pack_system_error(TaskCancelledError("an error of the task")))
                ),
                seconds,
            )
        elif kind == "nest":
            key, spec, work, retries = more
            self._block()
            self.session.submit(key, spec, work, retries, lambda _ok, _value: self._unblock(seconds))
        elif kind == "call":
            actor, handle, work = more
            entry = self.session.actors.entry_of(actor)
            channel = self.session.actors.channel(entry, handle)
            self._block()
            self.session.call(channel, work, 0, lambda _ok, _value: self._unblock(seconds))
        else:
            self._finish(TaskAnswer(number, marshal.dumps(self._me())), seconds)

    def _me(self) -> tuple[int, int]:
        return self.client, self.incarnation

    def _block(self) -> None:
        self.blocked = True
        if self.actor is None:
            self._give_back(None)
            for lease in self.leases.values():
                lease.connection.send([TaskWaits(waits=True)])
        self.session.send(client_node.SlotLent(lent=True))

    def _unblock(self, seconds: float) -> None:
        # The task must not continue while the answer is still being handled.
        self.loop.call_soon(self._wake, seconds)

    def _wake(self, seconds: float) -> None:
        if self.session.ended:
            return
        self.blocked = False
        self.session.send(client_node.SlotLent(lent=False))
        if self.actor is None:
            for lease in self.leases.values():
                lease.connection.send([TaskWaits(waits=False)])
        assert self.current is not None
        self._finish(TaskAnswer(self.current[1].number, marshal.dumps(self._me())), seconds)

    def _finish(self, result: TaskAnswer, seconds: float) -> None:
        assert self.current is not None
        at, self.current = self.current, None
        self._answer(at, result, seconds)
        self._next()

    def _answer(self, at: tuple[_Lease, Call], result: TaskAnswer, seconds: float) -> None:
        at[0].connection.send([TasksDone([result], seconds)])
