"""A client's session with its cluster. Creates the parts of the client core and connects them.

`current` returns the session of this process. `init` opens it in a driver, and `worker.process` in a worker."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import Any

from rustray import serialization
from rustray.client import objects
from rustray.client.actors import Actors
from rustray.client.borrowing import Sharing
from rustray.client.describe import MetricsReporter, TaskDescriber
from rustray.client.functions import CodePacker
from rustray.client.leases import LeaseManager
from rustray.client.node_link import CHECK_EVERY_S, HeadContact, NodeLink, Reply, Requests, UserWaits
from rustray.client.objects import ObjectRef, ObjectTable
from rustray.client.reactor import Reactor
from rustray.client.records import BLOCK, OutputReceiver, WorkerHooks
from rustray.client.surroundings import Surroundings
from rustray.client.tasks import Tasks
from rustray.client.values import Blocks, Reader, Writer
from rustray.errors import RustRayError, SessionError, VersionMismatchError, error_packing
from rustray.model.ids import ClientNumber
from rustray.wire import builds
from rustray.wire.messages import Dispatcher, Message, client_node
from rustray.wire.messages.queries import MainValue

LAST_SEND_S = 0.2
"""Seconds within which the node must take the last messages of a session."""


class Session:
    """The connection of a driver or worker to its cluster.

    Parameters
    ----------
    hello: None for a worker, which the node knows already.
    hooks: the callbacks and message handlers that only a worker has; None in a driver.
    exit_reason: a function that returns how the server of this process has ended, or "". The parameter is None if this
        process has not started a server.
    """

    local_actor: Callable[..., Any] | None = None
    """Creates RustRay's own actors in this process, if the cluster cannot host them: see `rustray.engines`."""
    surroundings: Surroundings | None = None
    """None if workers do not follow the working directory and the environment variables of this process."""

    def __init__(
        self,
        sock: socket.socket,
        hello: client_node.Hello | None,
        output: OutputReceiver | None = None,
        hooks: WorkerHooks | None = None,
        exit_reason: Callable[[], str] | None = None,
    ) -> None:
        hooks = self._init_state(output, hooks, exit_reason)
        self.questions.on(MainValue, lambda query, answer: answer(self._pack_main_value(query.name)))

        link = self.link = NodeLink(sock)
        self.send = link.send
        self.check_open = link.check_open
        reactor = self.reactor = Reactor(
            self._tick, lambda now: self.leases.on_alarm(now), self._on_defect, hooks.on_background
        )
        self.head = HeadContact(reactor.wait)
        requests = self.requests = Requests(link, reactor.wait, self.head)
        waits = self.waits = UserWaits(link, reactor, requests, hooks.lend)

        objects = self.objects = ObjectTable(link, lambda entry: self.reader.value_of(entry))
        sharing = self.sharing = Sharing(link.send, objects)
        self.blocks = Blocks(link.send, requests, reactor.wait)
        self.writer = Writer(link, objects, sharing, self.blocks, reactor.shield)
        self.code = CodePacker(self.writer.put_code)

        tasks = self.tasks = Tasks(
            link, requests, objects, sharing, self.writer, waits, reactor.visit, hooks.running
        )
        on_output = self.output.take
        self.leases = LeaseManager(link, objects.lock, tasks, reactor, on_output)
        self.actors = Actors(link.send, objects, sharing, tasks, reactor, on_output, hooks)
        self.describer = TaskDescriber(link, requests, objects, tasks, self.leases, self.actors)
        self.reader = Reader(objects, sharing, self.blocks, waits, self.describer.why_not_started)
        self.metrics = MetricsReporter(link.send, objects.lock, tasks, self.leases, self.actors)

        self._handle = hooks.handlers
        on, leases, actors = self._handle.on, self.leases, self.actors
        on(client_node.Welcome, self._on_welcome)
        on(
            client_node.OtherBuild,
            lambda other: self._end(VersionMismatchError(builds.with_remedy(other.reason, "program"))),
        )
        on(client_node.SessionEnded, lambda message: self._end(error_packing.unpack_error(message.error)))
        on(
            client_node.HeadLost,
            lambda message: self.head.on_lost(message.seconds, message.reason, message.heads),
        )
        on(client_node.HeadFound, lambda _message: self.head.on_found())
        on(client_node.Answer, requests.on_response)
        on(client_node.AskDriver, self._on_question)
        on(client_node.NewLease, self._on_lease)
        on(client_node.Revoke, lambda message: leases.on_revoke(message.lease))
        on(client_node.ClassInfeasible, lambda message: leases.on_infeasible(message.key, message.reason))
        on(
            client_node.LeaseLost,
            lambda message: leases.on_lease_lost(message.lease, message.kind, message.reason),
        )
        on(client_node.LeasePaused, lambda message: leases.on_suspended(message.lease, message.suspended))
        on(client_node.DescribeTask, lambda message: self.describer.on_explain(message.token, message.number))
        on(client_node.Allocated, requests.on_response)
        on(client_node.SegmentOpened, requests.on_response)
        on(client_node.Unmap, lambda message: self.blocks.on_unmap(message.segment))
        on(
            client_node.ObjectValue,
            lambda message: objects.on_object(message.object, message.status, message.payload),
        )
        on(
            client_node.ObjectInBlock,
            lambda message: objects.on_object(message.object, BLOCK, message.location),
        )
        on(client_node.NoRoom, lambda message: objects.on_no_room(message.object, message.error))
        on(client_node.ObjectsFreed, lambda message: self._on_freed(message.objects))
        on(client_node.RecoverObject, lambda message: tasks.on_recover(message.object))
        on(
            client_node.CancelObject,
            lambda message: tasks.on_cancel(message.object, message.force, message.recursive),
        )
        on(client_node.ActorConnected, self._on_actor_connected)
        on(client_node.ActorRestarting, lambda message: actors.on_restarting(message.actor, message.reason))
        on(client_node.ActorDead, actors.on_dead)
        on(client_node.ActorLog, lambda log: on_output(None, log.stream, log.text, 0, log.pid, log.name))
        reactor.add(link.connection, self._on_messages, self._on_closed)
        if hello is not None:
            link.connection.send_to_any_build(hello)

    def _init_state(
        self,
        output: OutputReceiver | None,
        hooks: WorkerHooks | None,
        exit_reason: Callable[[], str] | None = None,
    ) -> WorkerHooks:
        """Set the attributes that do not depend on the connection. Return the hooks."""
        self.is_worker = hooks is not None
        self.hooks = hooks or WorkerHooks()
        self.output = output or OutputReceiver()
        self.exit_reason = exit_reason
        self.closed = False  # whether this process has ended the session with `close`
        self.on_tick: list[Callable[[], None]] = [self.output.tick]  # called about ten times a second
        self.on_end: list[Callable[[], None]] = []  # the session has ended for any reason
        self.on_leave: list[Callable[[], None]] = []  # this process leaves a cluster that continues to run
        self.questions = Dispatcher[[Callable[[object], None]]]()
        """Functions that answer other processes of the job (`Requests.ask_driver`). Each call has its own thread."""
        self._welcome = Reply()
        return self.hooks

    @property
    def client(self) -> ClientNumber:
        return self.link.client

    @property
    def info(self) -> dict[str, Any]:
        return self.link.info

    @property
    def ended(self) -> RustRayError | None:
        return self.link.ended

    def start(self, timeout: float) -> None:
        """Wait for the node's welcome and start the background thread.

        Raises SessionError after `timeout` seconds. Raises VersionMismatchError if the node refuses this version.
        """
        asked = time.monotonic()
        while not self.reactor.wait(self._welcome, min(CHECK_EVERY_S, asked + timeout - time.monotonic())):
            now = time.monotonic()
            self.head.notify_waits(now, asked)
            if now - asked < timeout:
                continue
            self.close()
            if reason := self.head.text(now):
                raise SessionError(
                    f"This process cannot join its cluster: the local node is running, but {reason}. Start the heads "
                    "again, or check the network, and then call init() again."
                )
            raise SessionError(
                f"The local node did not answer within {timeout:g} s. It may be overloaded, or it may have just ended. "
                "Read its log in its session folder (in $RUSTRAY_RUNTIME_DIR or /tmp/rustray-UID), or start a new "
                "cluster with init()."
            )
        if not self.client:
            self.check_open()
        self.reactor.start()

    def _on_messages(self, messages: list[Message]) -> None:
        for message in messages:
            self._handle(message)

    def _on_welcome(self, message: client_node.Welcome) -> None:
        self.link.welcome(message)
        self._welcome.settle(None)

    def _on_question(self, ask: client_node.AskDriver) -> None:
        def answer() -> None:
            try:
                self.questions(
                    ask.query,
                    lambda value: self.send(
                        client_node.DriverAnswer(ask.client, client_node.Answer(ask.request, value))
                    ),
                )
            except Exception as error:
                reason = (
                    error
                    if isinstance(error, RustRayError)
                    else SessionError(f"{type(error).__name__}: {error}")
                )
                self.send(
                    client_node.DriverAnswer(
                        ask.client,
                        client_node.Answer(ask.request, error=error_packing.pack_system_error(reason)),
                    )
                )

        threading.Thread(target=answer, name=f"rustray-{type(ask.query).__name__}", daemon=True).start()

    def _pack_main_value(self, name: str) -> bytes | None:
        """Return the pickle of a variable of the main program, or None if it does not exist."""
        try:
            value = getattr(sys.modules["__main__"], name)
        except AttributeError:
            return None
        packed = serialization.serialize_code(value, name)
        self.sharing.share(packed.refs)
        return packed.pickle

    def _on_lease(self, new: client_node.NewLease) -> None:
        self.leases.on_lease(new.key, new.lease, new.worker, self.link.take_fd(), self.link.take_fd())

    def _on_actor_connected(self, message: client_node.ActorConnected) -> None:
        self.actors.on_channel(message.actor, message.worker, self.link.take_fd(), self.link.take_fd())

    def _on_freed(self, oids: list[bytes]) -> None:
        for oid in oids:
            if not self.actors.on_freed(oid):
                self.tasks.on_freed(oid)
        self.objects.flush_releases()  # the arguments of their tasks, which may free further arguments

    def _on_closed(self) -> None:
        if self.link.connection.error is not None:
            self._end(self.link.connection.error)
        if self.ended is None:
            reason = self.exit_reason() if self.exit_reason is not None else ""
            self._end(
                SessionError(
                    f"The connection to the cluster was lost: its server process has ended{reason and f' ({reason})'}. "
                    "Call rustray.shutdown() and rustray.init() to continue with a new cluster."
                )
            )

    def _on_defect(self, error: Exception) -> None:
        traceback.print_exception(error)
        self._end(
            SessionError(
                f"The session has ended because of a defect in RustRay: {type(error).__name__}: {error}. The "
                "traceback is on standard error: please report it. Call rustray.shutdown() and rustray.init() "
                "to continue."
            )
        )

    def _tick(self) -> None:
        self.objects.tick()
        self.blocks.tick()
        self.objects.settle_drops()
        self.requests.tick()
        now = time.monotonic()
        self.leases.tick(now)
        self.tasks.count(now)
        self.tasks.tick()
        self.metrics.tick(now)
        self._call_all(self.on_tick)

    def _call_all(self, calls: list[Callable[[], None]]) -> None:
        for call in tuple(calls):
            try:
                call()
            except Exception as error:
                # Many of these functions write to the user's own streams, which may fail. The session continues.
                if call in calls:
                    calls.remove(call)
                with contextlib.suppress(Exception):  # standard error may be closed as well
                    traceback.print_exception(error)

    def _end(self, error: RustRayError) -> None:
        self.link.ended = error
        packed = error_packing.pack_system_error(error)
        self.leases.fail_all(packed)
        self.actors.fail_all(packed)
        self.objects.fail_all(packed)
        self.objects.futures.close()
        self.requests.end()
        self._welcome.settle(None)
        self._call_all(self.on_end)
        self.reactor.end_waits()

    def abandon(self) -> None:
        """Release the parent's sockets in a forked child, without sending anything."""
        self.link.ended = SessionError.forked(self.link.pid)
        self.link.connection.abandon()
        self.blocks.abandon()

    def flush(self) -> bool:
        """Send the data that waits for room in the node's socket. Return whether everything was sent."""
        return self.link.connection.flush()

    def send_rest(self) -> None:
        """Send all counters to the node, because this process is about to end."""
        self.leases.report_run_times()
        self.tasks.count(time.monotonic(), at_once=True)
        self.metrics.report()
        deadline = time.monotonic() + LAST_SEND_S
        while not self.flush() and time.monotonic() < deadline:
            time.sleep(0.001)

    def close(self) -> None:
        """Leave the cluster. Pending objects fail with SessionError."""
        self._leave()
        self.reactor.close()
        self.link.connection.close()
        self.blocks.close()

    def _leave(self) -> None:
        if self.ended is None:
            self._call_all(self.on_leave)
            self.closed = True
            self.send_rest()
            self._end(
                SessionError(
                    "rustray.shutdown() was called: this reference belongs to a session that has ended."
                )
            )


# -- the session of this process -----------------------------------------------------------------------------

_current: Session | None = None
_forked = False
"""Whether this process was forked from a process with a session, and has no session itself."""
_auto_init: Callable[[], Session] | None = None
_no_auto_init = ""
"""The reason why `auto_init` must not open a session, or ""."""


def current() -> Session:
    """Return the session of this process. Raise SessionError if there is none."""
    session = _current
    if session is None:
        if _forked:
            raise SessionError.forked(os.getppid())
        raise SessionError.not_initialised()
    return session


def current_or_none() -> Session | None:
    return _current


def set_current(session: Session | None) -> None:
    global _current, _forked, _no_auto_init
    _current = session
    _forked = False
    if session is not None:
        _no_auto_init = ""


def auto_init(open_session: Callable[[], Session] | None = None) -> Session:
    """Return the session of this process. If there is none, open it with default settings, as Ray does."""
    session = _current
    if session is None:
        if _auto_init is None or _forked:
            return current()
        if _no_auto_init:
            raise SessionError(_no_auto_init)
        return (open_session or _auto_init)()
    return session


def forbid_auto_init(reason: str) -> None:
    """Let `auto_init` raise a SessionError with this reason until there is a session.

    The user has named a cluster that cannot be used. A new cluster must not silently replace it.
    """
    global _no_auto_init
    _no_auto_init = reason


def set_auto_init(open_session: Callable[[], Session]) -> None:
    """Set the function that `auto_init` calls. The public API does this, because `client` cannot import `init`."""
    global _auto_init
    _auto_init = open_session


def _after_fork_in_child() -> None:
    # The child has copies of the parent's sockets. It must not write to them.
    global _current, _forked
    if _current is not None:
        _current.abandon()
        _current = None
        _forked = True


os.register_at_fork(after_in_child=_after_fork_in_child)


def _load_ref(oid: bytes) -> objects.ObjectRef:
    return current().sharing.ref_of(oid)


objects.set_ref_loader(_load_ref)


def serialize_with_objects(value: Any, name: str, read: Callable[[ObjectRef], Any]) -> serialization.Packed:
    """Pickle a value. Each ref in it, also in nested values, is replaced by the value of the ref.

    Unpickling stores the values of the refs again, and puts new refs in their places.
    """
    from rustray.serialization import pickler

    values: dict[bytes, Any] = {}  # pickle writes a value only once, even if there are several refs to it

    class Pickler(pickler.ByValuePickler):
        def reducer_override(self, part: Any) -> Any:
            if type(part) is not ObjectRef:
                return super().reducer_override(part)
            if part.binary() not in values:
                values[part.binary()] = read(part)
            return _put_again, (values[part.binary()],)

    return serialization.serialize_with(partial(pickler.dumps, pickler=Pickler), value, name)


def _put_again(value: Any) -> ObjectRef:
    return current().writer.put(value)
