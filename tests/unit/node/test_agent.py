"""The node's agent without other processes: clients have no sockets, and the head is a list of messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from rustray.errors import OptionError, SessionError, error_packing
from rustray.model.ids import make_object_id, node_client
from rustray.node.agent import NodeAgent
from rustray.node.clients import Client, WorkerProcess
from rustray.node.neighbours import Neighbours
from rustray.wire.messages.tables import CLIENT_TO_NODE, HEAD_TO_NODE, NODE_TO_NODE, STORE_TO_STORE

INFO = {"env": {}, "cwd": "/", "sys_path": [], "prestart": False}
SPEC = {"name": "f", "resources": {"CPU": 1.0}, "env_key": b"", "runtime_env": None}
DETACHED = {
    "name": "A",
    "registered": "",
    "namespace": "",
    "detached": True,
    "get_if_exists": False,
    "max_restarts": 0,
    "resources": {},
    "env_key": b"",
    "handle": {"name": "A"},
    "complete": True,
}


class NoProcesses:
    """Starts no process."""

    def fork(self, worker: int, place: dict[str, Any], fd: int) -> None: ...

    def on_started(self, worker: int) -> None: ...

    def end_job(self, job: str) -> None: ...


class Connected(Neighbours):
    """Keeps the messages to other nodes."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(loop, 1)
        self.sent: list[tuple[int, Any]] = []

    def send(self, number: int, *messages: Any) -> None:
        self.sent += [(number, message) for message in messages]

    def receive(self, node: int, op: str, *fields: Any) -> None:
        self._handlers[op](node, *fields)


class Head(list[Any]):
    """The messages to the head. `answer` is called with each message."""

    answer: Callable[[Any], object] = staticmethod(lambda _message: None)

    def append(self, message: Any) -> None:
        super().append(message)
        self.answer(message)


@pytest.fixture
def head() -> Head:
    return Head()


@pytest.fixture
def agent(tmp_path: Path, head: Head) -> Iterator[NodeAgent]:
    loop = asyncio.new_event_loop()
    made = NodeAgent(
        loop, "n1", {"CPU": 1.0}, str(tmp_path), NoProcesses(), 64 << 20, Connected(loop), head.append
    )
    yield made
    made.close()
    loop.close()


@pytest.fixture
def neighbours(agent: NodeAgent) -> Connected:
    assert isinstance(agent.neighbours, Connected)
    return agent.neighbours


def driver(agent: NodeAgent, job: int) -> Client:
    number = node_client(1) + 2000 + job
    client = agent.clients.connected[number] = Client(number, None, 0, None)
    client.info = dict(INFO)
    agent.store.connect(client.client)
    agent.from_head(("job_started", client.client, job, {"namespace": ""}))
    return client


def handle_message(agent: NodeAgent, client: Client, op: str, *fields: Any) -> None:
    agent.messages.handle(client.client, (op, *fields))


class Sent:
    """Keeps the messages to a client, in place of its `Peer`."""

    closed = False

    def __init__(self) -> None:
        self.messages: list[Any] = []

    def send(self, *messages: Any, fds: Sequence[int] = ()) -> None:
        self.messages += [message for message in messages if type(message) is tuple]

    def ops(self) -> list[str]:
        """The names of the messages since the last call."""
        messages, self.messages = self.messages, []
        return [message[0] for message in messages]

    def close(self) -> None:
        pass


def lend(agent: NodeAgent, client: int, lease: int) -> WorkerProcess:
    """Grant the client a lease of a worker of this node."""
    agent.from_head(("class", b"key", 1, SPEC))
    agent.from_head(("grant", lease, b"key", client))
    return agent.leases.here[lease].worker


# -- messages


def test_each_declared_message_has_a_handler(agent: NodeAgent, neighbours: Connected) -> None:
    connection = {"epoch", "joined", "refused", "heartbeat", "ack"}  # handled by the link to the head
    assert agent._head_handlers.keys() == HEAD_TO_NODE.keys() - connection
    assert agent.messages._handlers.keys() == CLIENT_TO_NODE.keys()
    assert neighbours._handlers.keys() == NODE_TO_NODE.keys()
    assert agent.store.ledger.federation._handlers.keys() == STORE_TO_STORE.keys()


def test_client_with_an_invalid_message_is_disconnected(agent: NodeAgent, head: list[Any]) -> None:
    one = driver(agent, 1)
    one.peer = peer = Sent()  # type: ignore[assignment]
    agent.messages._add(one, peer)  # type: ignore[arg-type]
    peer.on_messages([("blocked",), ("nonsense",), ("task_counts", 1, 0)])  # type: ignore[attr-defined]
    op, packed = peer.messages[-1]
    error = error_packing.unpack_error(packed)
    assert op == "ended" and isinstance(error, OptionError) and "nonsense" in str(error)
    assert one.client not in agent.clients.connected and agent.task_metrics.finished == 0
    assert head[-2:] == [("client_gone", one.client), ("job_end", 1)]


def test_failed_requests_are_answered_with_the_error(agent: NodeAgent, head: list[Any]) -> None:
    one = driver(agent, 1)
    one.peer = peer = Sent()  # type: ignore[assignment]

    def answer(op: str, *fields: Any) -> Any:
        peer.messages.clear()
        handle_message(agent, one, op, *fields)
        (message,) = peer.messages
        return message

    head.clear()
    assert answer("query", 7, "lose", ())[:3] == ("answer", 7, False)
    assert answer("create_actor", 8, b"actor", {})[:3] == ("answer", 8, False)
    dead = answer("create_actor", 0, b"actor", {})
    assert dead[:3] == ("actor_dead", b"actor", "error")
    assert isinstance(error_packing.unpack_error(dead[3]), OptionError)
    assert head == []
    with pytest.raises(OptionError):
        handle_message(agent, one, "demand")


def test_messages_about_clients_of_another_node_are_ignored(
    agent: NodeAgent, neighbours: Connected, caplog: pytest.LogCaptureFixture
) -> None:
    one = driver(agent, 1)
    remote = node_client(2) + 5
    worker, lent = lend(agent, one.client, 70), lend(agent, remote, 71)
    for client, lease in ((one.client, 70), (remote, 71)):
        neighbours.receive(3, "return_lease", client, lease)
        neighbours.receive(3, "client_gone", client)
    neighbours.receive(3, "kill_worker", one.client, worker.client, "wrong node")
    neighbours.receive(2, "kill_worker", remote, worker.client, "worker of another client")
    neighbours.receive(2, "return_lease", remote, 70)
    assert set(agent.leases.here) == {70, 71} and worker.termination is None and lent.termination is None
    assert "ignored a message from node 3 about client" in caplog.text
    neighbours.receive(2, "kill_worker", remote, lent.client, "its own worker")
    assert lent.termination == ("cancelled", "its own worker")
    neighbours.receive(2, "return_lease", remote, 71)
    assert set(agent.leases.here) == {70}


def test_messages_about_an_actor_of_another_worker_are_ignored(agent: NodeAgent, head: list[Any]) -> None:
    creator = driver(agent, 1)
    hosted, another = (make_object_id(creator.client, number, 0) for number in (1, 2))
    spec = SPEC | {"detached": False, "incarnation": 0}
    agent.from_head(("start_actor", 70, hosted, 1, spec))
    worker = agent.clients.connected[agent.actors.hosted[hosted].client]
    head.clear()
    error = error_packing.pack_system_error(SessionError("its arguments failed"))
    for op, field in (("actor_ready", []), ("actor_failed", error), ("actor_ended", "it has finished")):
        handle_message(agent, worker, op, another, field)
    assert head == []
    handle_message(agent, worker, "actor_ready", hosted, [])
    handle_message(agent, creator, "actor_failed", another, error)
    pid = agent.actors.hosted[hosted].pid
    assert head == [
        ("actor_ready", hosted, worker.client, 0, pid),
        ("actor_failed", another, error),
    ]


# -- leases


def test_only_the_client_of_a_lease_can_return_it(
    agent: NodeAgent, head: list[Any], caplog: pytest.LogCaptureFixture
) -> None:
    one, two = driver(agent, 1), driver(agent, 2)
    lend(agent, one.client, 70)
    handle_message(agent, two, "return", 70)
    assert 70 in agent.leases.here and ("returned", 70) not in head
    assert f"client {two.client:x} returned lease 46, which belongs to client {one.client:x}" in caplog.text
    handle_message(agent, one, "return", 70)
    assert not agent.leases.here and ("returned", 70) in head
    caplog.clear()
    handle_message(agent, one, "return", 70)  # as if the worker had ended at the same time
    assert not caplog.records


def test_only_the_client_of_a_remote_lease_can_return_it(
    agent: NodeAgent, neighbours: Connected, caplog: pytest.LogCaptureFixture
) -> None:
    one, two = driver(agent, 1), driver(agent, 2)
    agent.remote_leases.deliver(2, one.client, ("lease", b"key", 70, 9), ())
    handle_message(agent, two, "return", 70)
    assert not neighbours.sent and "belongs to client" in caplog.text
    handle_message(agent, one, "return", 70)
    assert neighbours.sent == [(2, ("return_lease", one.client, 70))]


def test_revocation_may_arrive_before_its_lease(agent: NodeAgent) -> None:
    one = driver(agent, 1)
    one.peer = peer = Sent()  # type: ignore[assignment]
    agent.from_head(("revoke", 70, one.client))
    peer.ops()
    agent.remote_leases.deliver(2, one.client, ("lease", b"key", 70, 9), ())
    assert peer.ops() == ["lease", "revoke"]
    agent.remote_leases.deliver(2, one.client, ("lease", b"key", 71, 9), ())
    assert peer.ops() == ["lease"]


def test_remote_lease_of_a_disconnected_client_is_returned(agent: NodeAgent, neighbours: Connected) -> None:
    one = driver(agent, 1)
    agent.remote_leases.deliver(2, one.client, ("lease", b"key", 70, 9), ())
    agent.on_client_closed(one)
    assert neighbours.sent == [(2, ("client_gone", one.client))]
    assert not agent.remote_leases.leases
    neighbours.sent.clear()
    assert not agent.remote_leases.deliver(3, one.client, ("lease", b"key", 71, 9), ())
    assert neighbours.sent == [(3, ("client_gone", one.client))]


def test_lost_node_ends_only_the_leases_of_its_workers(agent: NodeAgent) -> None:
    one, two = driver(agent, 1), driver(agent, 2)
    one.peer, two.peer = first, second = Sent(), Sent()  # type: ignore[assignment]
    agent.remote_leases.deliver(2, one.client, ("lease", b"key", 70, 9), ())
    agent.remote_leases.deliver(2, two.client, ("lease", b"key", 71, 9), ())
    handle_message(agent, two, "return", 71)
    first.ops(), second.ops()
    agent.from_head(("node_up", 2, "node-ab12", "10.0.0.2:1"))
    agent.from_head(("node_down", 2, "it was silent"))
    assert first.messages == [("lease_lost", 70, "node", "was lost with its node node-ab12")]
    assert second.ops() == []


# -- jobs and scheduling classes


def unused(head: list[Any]) -> list[Any]:
    return [message[1] for message in head if message[0] == "unused"]


def test_classes_are_forgotten_with_their_job(agent: NodeAgent) -> None:
    one, two = driver(agent, 1), driver(agent, 2)
    handle_message(agent, one, "class", b"one", SPEC)
    handle_message(agent, two, "class", b"two", SPEC)
    agent.on_client_closed(one)
    assert set(agent.classes.by_key) == {b"two"}
    agent.on_client_closed(two)
    assert not agent.classes.by_key and not agent.jobs.by_number


def test_detached_actor_keeps_the_classes_of_its_job(agent: NodeAgent) -> None:
    one = driver(agent, 1)
    handle_message(agent, one, "class", b"own", SPEC)
    handle_message(agent, one, "create_actor", 0, bytes(16), DETACHED)
    agent.on_client_closed(one)
    assert agent.classes.by_key
    agent.from_head(("forget_actor", bytes(16)))
    assert not agent.classes.by_key and not agent.jobs.by_number


def test_demand_for_a_refused_class_is_infeasible(agent: NodeAgent) -> None:
    one = driver(agent, 1)
    one.peer = peer = Sent()  # type: ignore[assignment]
    error = error_packing.pack_system_error(OptionError("wrong"))
    agent.from_head(("class_refused", one.client, b"key", error))
    handle_message(agent, one, "demand", b"key", 0)
    handle_message(agent, one, "demand", b"key", 1)
    assert peer.messages == [("infeasible", b"key", "wrong")]
    handle_message(agent, one, "class", b"key", SPEC)
    handle_message(agent, one, "demand", b"key", 1)
    assert len(peer.messages) == 1 and one.demands == {b"key": 1}


def test_unused_class_is_kept_until_the_head_confirms(agent: NodeAgent, head: list[Any]) -> None:
    one, two = driver(agent, 1), driver(agent, 2)
    for client in (two, one):
        handle_message(agent, client, "class", b"key", SPEC)
    handle_message(agent, one, "unused", [b"key", b"unknown"])
    assert not unused(head)
    agent.on_client_closed(two)
    assert unused(head) == [[b"key"]] and set(agent.classes.by_key) == {b"key"}


def test_class_that_is_used_again_is_kept(agent: NodeAgent, head: list[Any]) -> None:
    one = driver(agent, 1)
    handle_message(agent, one, "class", b"key", SPEC)
    handle_message(agent, one, "unused", [b"key"])
    handle_message(agent, one, "class", b"key", SPEC)
    agent.from_head(("unused", [b"key"]))
    assert set(agent.classes.by_key) == {b"key"}
    handle_message(agent, one, "unused", [b"key"])
    agent.from_head(("unused", [b"key"]))
    assert not agent.classes.by_key and unused(head) == [[b"key"]] * 2


def test_report_has_only_used_classes(agent: NodeAgent) -> None:
    one = driver(agent, 1)
    handle_message(agent, one, "class", b"used", SPEC)
    agent.from_head(("class", b"of other nodes", 1, SPEC))
    assert agent.report()["classes"] == [(b"used", 1, SPEC, True)]
    assert set(agent.classes.by_key) == {b"used"}


def test_a_lease_that_the_head_grants_at_once_uses_the_returned_worker(agent: NodeAgent, head: Head) -> None:
    one = driver(agent, 1)
    one.peer = Sent()  # type: ignore[assignment]
    worker = lend(agent, one.client, 1)

    def answer(message: Any) -> None:
        if message == ("returned", 1):
            agent.from_head(("grant", 2, b"key", one.client))

    head.answer = answer
    handle_message(agent, one, "return", 1)
    assert agent.leases.here[2].worker is worker
