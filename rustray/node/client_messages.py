"""Handles messages from clients: connections, queries, and notifications while no head answers."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from rustray.errors import RustRayError, SessionError
from rustray.errors.error_packing import pack_system_error
from rustray.model.ids import is_node, node_of
from rustray.node.clients import Client, Clients, Peer, WorkerProcess
from rustray.node.object_store import StoreService
from rustray.node.worker_pool import WorkerPool
from rustray.store.records import InvalidRequest
from rustray.system.sockets import peer_is_me
from rustray.wire.builds import version_mismatch
from rustray.wire.frames import Connection, Message
from rustray.wire.messages.tables import CLIENT_TO_NODE, HELLOS, READ_NAMES
from rustray.wire.schema import ERROR, ErrorBoundary, FieldError, check_message

log = logging.getLogger(__name__)


@dataclass(eq=False)
class ClientMessages:
    """Accepts drivers and workers as clients, and handles their messages.

    `details` is sent to each client: "node" is the name of the node, "folder" its session folder, and "store_bytes"
    the size of its object store.
    """

    _loop: asyncio.AbstractEventLoop
    _details: dict[str, Any]
    _clients: Clients
    _store: StoreService
    _outage: HeadOutage
    _head: Callable[[Message], None]
    _boundary: ErrorBoundary = field(default_factory=lambda: ErrorBoundary("node", log), init=False)

    def serve(
        self,
        handlers: dict[str, Callable[..., None]],
        refusals: dict[str, Callable[..., None]],
        on_closed: Callable[[Client], None],
    ) -> None:
        """Set the handlers, before the first client connects.

        A handler is called with (client, *fields). If it fails, its entry in `refusals` is called with (client, error,
        *fields) and sends the error to the client, which waits for an answer. Without such an entry, the client is
        disconnected.
        """
        self._handlers = handlers
        self._refusals = refusals
        self._on_closed = on_closed

    def _on_messages(self, client: Client, messages: list[Message]) -> None:
        for message in messages:
            try:
                self.handle(client.client, message)
            except Exception as error:
                op = message[0] if type(message) is tuple and message else "?"
                self.disconnect(client, self._boundary.refuse(f"client {client.client:x}", op, error))
                return

    def handle(self, client: int, message: Message) -> None:
        """Check and handle one message. If this fails and `refusals` has no entry for the message, raise the error."""
        try:
            check_message(CLIENT_TO_NODE, message)
            self._handlers[message[0]](client, *message[1:])
        except Exception as error:
            op, *fields = message
            refuse = self._refusals.get(op)
            if refuse is None:
                raise
            refuse(client, self._boundary.refuse(f"client {client:x}", op, error), *fields)

    def disconnect(self, client: Client, error: RustRayError) -> None:
        """Close the connection of a client. Its session ends with `error`."""
        if client.peer is not None and not client.peer.closed:
            client.peer.send(("ended", pack_system_error(error)))
            client.peer.close()
            self._on_closed(client)

    # -- new clients -----------------------------------------------------------------------------------

    def on_accept(self, sock: socket.socket) -> None:
        """A process has connected to the node's socket. It must belong to this user and begin with "hello"."""
        if not peer_is_me(sock):
            log.warning("refused a connection to the node socket by another user")
            sock.close()
            return

        def on_messages(messages: list[Message]) -> None:
            hello = messages[0]
            if type(hello) is not tuple or hello[:1] != ("hello",):
                log.warning("refused a client whose first message is not 'hello'")
                peer.close()
                return
            # Early versions of RustRay did not send their version.
            versions, kind, info = hello[1:] if len(hello) == 4 else (None, "", {})
            if reason := version_mismatch(versions, "program", pickles=kind != "asker"):
                log.warning("refused a client: %s", reason)
                peer.send(("refused", reason))
                peer.close()
                return
            try:
                check_message(HELLOS, (kind, info))
            except FieldError as error:
                peer.send(("ended", pack_system_error(self._boundary.refuse("a new client", "hello", error))))
                peer.close()
                return
            self.on_hello(peer, kind, info)

        peer = Peer(self._loop, Connection(sock), on_messages, lambda: None)

    def on_hello(self, peer: Peer, kind: str, info: dict[str, Any]) -> None:
        """Accept a "driver" or an "asker". A driver receives "welcome" when the head has created its job."""
        client = Client(self._clients.new_number(), peer, info=info, is_asker=kind == "asker")
        self._add(client, peer)
        if client.is_asker:
            self.welcome(client.client, 0, {"session": {"namespace": ""}})
        else:
            self._head(("job_start", client.client, info))

    def add_worker(self, worker: WorkerProcess, sock: socket.socket, place: dict[str, Any]) -> None:
        peer = Peer(self._loop, Connection(sock), lambda _messages: None, lambda: None)
        self._add(Client(worker.client, peer, worker.setting.job, worker), peer)
        self.welcome(worker.client, worker.setting.job, place)

    def _add(self, client: Client, peer: Peer) -> None:
        peer.on_messages = lambda messages: self._on_messages(client, messages)
        peer.on_closed = lambda: self._on_closed(client)
        self._clients.connected[client.client] = client
        self._store.connect(client.client)
        self._outage.report_to(client.client)

    def welcome(self, client: int, job: int, place: dict[str, Any]) -> None:
        """Send a client its number, its job and its node. `place` belongs to the job: see `jobs.Job`."""
        self._clients.send(client, ("welcome", client, {"job": job, **self._details, **place["session"]}))


@dataclass(eq=False)
class HeadOutage:
    """Notifies the clients when no head answers, and when a head answers again."""

    _loop: asyncio.AbstractEventLoop
    _clients: Clients
    _current: tuple[float, str, Sequence[str]] | None = field(default=None, init=False)
    """Start of the outage, its reason, and the addresses of the heads."""

    @property
    def lasts(self) -> bool:
        return self._current is not None

    def on_lost(self, reason: str, heads: Sequence[str]) -> None:
        """No head answers, because of `reason`. The reason may change during an outage."""
        start = self._loop.time()
        if self._current is not None:
            start, known_reason, _heads = self._current
            if reason == known_reason:
                return
        self._current = start, reason, heads
        for client in self._clients.connected:
            self.report_to(client)

    def on_found(self) -> None:
        if self._current is not None:
            self._current = None
            for client in self._clients.connected:
                self._clients.send(client, ("head_found",))

    def report_to(self, client: int) -> None:
        if self._current is not None:
            start, reason, heads = self._current
            self._clients.send(client, ("head_lost", self._loop.time() - start, reason, list(heads)))


class Queries:
    """Answers queries about this node, and forwards all other queries to the head.

    `refresh(then)` reports the news of the durable store to the head, and then calls `then`.
    """

    def __init__(
        self,
        clients: Clients,
        pool: WorkerPool,
        store: StoreService,
        refresh: Callable[[Callable[[], None]], None],
        head: Callable[[Message], None],
    ) -> None:
        self._refresh = refresh
        self._clients = clients
        self._pool = pool
        self._store = store
        self._head = head
        self._local: dict[str, Callable[..., Any]] = {
            "store": store.ledger.stats,
            "workers": self._workers,
            "lose": self._lose,
            "is_missing": store.ledger.is_missing,
            "lost": store.ledger.lost,
        }

    def on_query(self, client: int, request: int, question: str, arguments: tuple[Any, ...]) -> None:
        answer = self._local.get(question)
        if question in READ_NAMES:

            def forward() -> None:
                if client in self._clients.connected:  # otherwise the head has released its objects
                    self._head(("query", client, request, question, arguments))

            self._refresh(forward)
        elif answer is None:
            self._head(("query", client, request, question, arguments))
        else:
            self._clients.send(client, ("answer", request, True, answer(*arguments)))

    def on_ask_client(self, asker: int, request: int, client: int, *question: Any) -> None:
        if self._clients.is_gone(client):
            error = SessionError("The program that has submitted this task has ended.")
            self.refuse(asker, error, request)
        else:
            self._clients.send(client, ("question", asker, request, *question))

    def on_client_answer(self, _client: int, asker: int, request: int, ok: bool, value: Any) -> None:
        if not ok:
            ERROR.check(value)  # the client `asker` unpacks the error
        self._clients.send(asker, ("answer", request, ok, value))

    def refuse(self, client: int, error: RustRayError, request: int, *_question: Any) -> None:
        self._clients.send(client, ("answer", request, False, pack_system_error(error)))

    def on_explain(self, client: int, token: int, number: int) -> None:
        if client in self._clients.connected:
            self._clients.send(client, ("explain", token, number))
        else:
            self._head(("explained", token, None))

    def on_gather(self, token: int, largest: int) -> None:
        """The head asks all nodes for their objects. `largest` is the maximum number of objects to list."""
        stats = self._store.ledger.stats()
        row = {
            "used": stats["used"],
            "capacity": stats["capacity"],
            "spilled": stats["spilled_bytes"],
            "count": stats["objects"],
            "objects": [
                {**one, "holders": sorted(filter(None, map(self._holder_text, one["holders"])))}
                for one in self._store.ledger.largest(largest)
            ],
        }
        self._head(("gathered", token, row))

    def _holder_text(self, number: int) -> str:
        """Name a process or node that holds an object. Return "" for a part of this node."""
        if is_node(number):
            return f"node {node_of(number)}"
        client = self._clients.connected.get(number)
        if client is None:
            return ""
        worker = client.worker
        return f"worker {worker.pid}" if worker is not None else f"program {client.info.get('pid', '')}"

    def _workers(self) -> list[dict[str, Any]]:
        return [
            {
                "worker": worker.client,
                "pid": worker.pid,
                "job": worker.setting.job,
                "leases": len(worker.leases),
                "actor": worker.actor.hex() if worker.actor else None,
            }
            for worker in self._pool.workers.values()
        ]

    def _lose(self, oid: bytes) -> bool:
        """Drop the value of an object. Tests use this to simulate lost memory. Return False if the object is in use."""
        try:
            self._store.do(self._store.ledger.lose(oid))
        except InvalidRequest:
            return False
        return True
