"""A head without processes: the test sends the messages of nodes, and sets the time."""

from __future__ import annotations

from typing import Any

from rustray.head.commits import LocalLog, Then
from rustray.head.control_plane import Head
from rustray.model import ids
from tests.support import invariants

DRIVER, OTHER = ids.node_client(1) + 1, ids.node_client(1) + 2
GIB = float(2**30)


class HeldLog(LocalLog):
    """A log that commits nothing while it is `held`."""

    def __init__(self) -> None:
        super().__init__()
        self.held = False
        self.waiting: list[tuple[str, dict[str, Any], Then]] = []

    def submit(self, op: str, payload: dict[str, Any], then: Then) -> None:
        if self.held:
            self.waiting.append((op, payload, then))
        else:
            super().submit(op, payload, then)

    def release(self) -> None:
        self.held = False
        commands, self.waiting = self.waiting, []
        for command in commands:
            self.submit(*command)


class Bench:
    """A head with nodes and a driver."""

    def __init__(self, **nodes: dict[str, float]) -> None:
        self.now = 100.0
        self.log = HeldLog()
        self.wakes: list[float] = []
        self.head = Head(lambda: self.now, lambda: self.now, self.log, wake_at=self.wakes.append)
        self._received: dict[str, list[tuple[Any, ...]]] = {}
        self._next = 0
        for name, resources in (nodes or {"n1": {"CPU": 2.0, "memory": GIB}}).items():
            self._received[name] = []
            self.head.members.on_node_up(name, resources, {}, {}, self._received[name].append)
        for messages in self._received.values():
            messages.clear()  # about the other nodes
        self.driver(DRIVER)

    def driver(self, client: int, namespace: str = "ns") -> None:
        self.send("job_start", client, {"namespace": namespace, "env": {}})
        ((op, *_),) = self.received()
        assert op == "job_started"

    def send(self, *message: Any, node: str = "n1") -> None:
        """Send a message of a node to the head."""
        self.head.receive(node, message)
        invariants.check(self.head.scheduler)

    def received(self, node: str = "n1") -> list[tuple[Any, ...]]:
        """Return the messages that the head has sent to a node since the previous call."""
        messages, self._received[node][:] = list(self._received[node]), []
        return messages

    def ops(self, node: str = "n1") -> list[str]:
        return [message[0] for message in self.received(node)]

    def create(self, client: int = DRIVER, job: int = 1, request: int = 0, **more: Any) -> bytes:
        self._next += 1
        actor = ids.make_object_id(client, self._next, 0)
        spec = {
            "name": "Counter",
            "registered": "",
            "namespace": "ns",
            "detached": False,
            "get_if_exists": False,
            "max_restarts": 0,
            "resources": {},
            "complete": True,
            "handle": {"name": "Counter"},
            **more,
        }
        self.send("create_actor", client, request, actor, job, spec)
        return actor

    def alive(self, worker: int = 2000, **more: Any) -> tuple[bytes, int]:
        """Create an actor and return (id, lease) when it is alive."""
        actor = self.create(**more)
        return actor, self.up(actor, worker)

    def up(self, actor: bytes, worker: int) -> int:
        (start,) = [message for message in self.received() if message[0] == "start_actor"]
        assert start[2] == actor
        self.send("actor_ready", actor, worker, start[4]["incarnation"], 77)
        return int(start[1])

    def incarnation(self, actor: bytes) -> int:
        return self.head.state.actors[actor].incarnation

    def exited(self, actor: bytes, lease: int, worker: int = 2000, text: str = "was killed") -> None:
        """The node reports the end of an actor's process, and then of its lease."""
        self.send("actor_exited", actor, worker, "signal", text, self.incarnation(actor))
        self.send("returned", lease)


def dead_causes(messages: list[tuple[Any, ...]]) -> dict[int, Any]:
    return {message[1]: message[-1] for message in messages if message[0] == "actor_dead"}
