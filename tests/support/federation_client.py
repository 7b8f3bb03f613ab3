"""Simulated clients: the objects that they hold and read, and their messages to the node."""

from __future__ import annotations

from collections import Counter, deque
from typing import TYPE_CHECKING, Any

from rustray._base.model.ids import make_object_id
from rustray._storage.store.ledger_entries import IN_BLOCK, STORE_FULL, Deliver

if TYPE_CHECKING:
    from tests.support.federation_node import NodeSim
    from tests.support.federation_process import Task


class Client:
    """A client that can use the objects that it holds or pins, and the arguments of its running task.

    Attributes
    ----------
    held: how many references the node counts for this client, once it has read all messages.
    socket: the messages that the node has not read yet.
    """

    def __init__(self, node: NodeSim, number: int) -> None:
        self.node = node
        self.world = node.world
        self.number = number
        self.zombie = False
        self.held: Counter[bytes] = Counter()
        self.pins: Counter[bytes] = Counter()
        self.socket: deque[tuple[Any, ...]] = deque()
        self.asked: set[bytes] = set()
        self.readings: dict[bytes, tuple[int, int, int]] = {}
        self.running: Task | None = None
        self.passed: set[bytes] = set()  # put into values or passed to other clients since the task started
        # The refs that it found in values, and the object of the value.
        self.read_out_of: dict[bytes, bytes] = {}
        self.numbers = 0

    def __repr__(self) -> str:
        return f"client {self.number & 0xFFFF} of node {self.node.number}"

    def has(self, oid: bytes) -> bool:
        """Return whether the client can use the object."""
        if self.held[oid] > 0 or self.pins[oid] > 0:
            return True
        task = self.running
        return task is not None and not task.over and oid in task.lent

    def usable(self) -> list[bytes]:
        result = {oid for oid, count in self.held.items() if count > 0}
        if self.running is not None:
            result |= set(self.running.lent)
        return sorted(result)

    def send(self, method: str, *args: Any) -> None:
        self.socket.append((method, *args))

    def flush_one(self) -> None:
        method, *args = self.socket.popleft()
        self.node.do(getattr(self.node.ledger, method)(self.number, *args))

    def new_oid(self) -> bytes:
        self.numbers += 1
        oid = make_object_id(self.number, self.numbers, 0)
        self.world.order[oid] = len(self.world.order)
        return oid

    def some(self, most: int, into: bytes = b"") -> tuple[bytes, ...]:
        """Choose refs for the value of `into` or for a task. Values never form a cycle, which could not be freed."""
        order = self.world.order
        usable = [oid for oid in self.usable() if not into or order[oid] < order[into]]
        count = min(len(usable), self.world.random.randrange(most + 1))
        chosen = tuple(self.world.random.sample(usable, count))
        self.passed.update(chosen)
        return chosen

    def hand_over(self, other: Client) -> None:
        """Pass a ref to another client, as when a caller learns which arguments its worker still uses."""
        usable = self.usable()
        if usable and other is not self and not other.zombie:
            oid = self.world.random.choice(usable)
            self.passed.add(oid)
            other.held[oid] += 1
            self.send("hold_for", other.number, [oid])

    def want(self) -> None:
        free = [oid for oid in self.usable() if oid not in self.asked and oid not in self.readings]
        if free:
            oid = self.world.random.choice(free)
            self.asked.add(oid)
            self.send("want", oid)

    def delivered(self, answer: Deliver) -> None:
        oid = answer.oid
        self.world.seen[f"status {min(answer.status, 0)}"] += 1
        if oid not in self.asked or not self.has(oid):
            self.asked.discard(oid)
            if answer.status == IN_BLOCK:
                self.send("unread", oid)
            return
        self.asked.discard(oid)
        if answer.status == STORE_FULL:
            return
        if answer.status < IN_BLOCK:
            return
        tag = answer.payload
        if answer.status == IN_BLOCK:
            self.readings[oid] = answer.payload
            tag = self.node.read(*answer.payload)
            assert tag[0] == oid, "the block contains the value of another object"
        if answer.status != 1:
            for content in self.world.contents[tag]:
                self.world.check_alive(content)
                if not self.has(content):
                    self.read_out_of[content] = oid
                    self.held[content] += 1
                    self.send("hold", [content])

    def end_reading(self, oid: bytes) -> None:
        if self.readings.pop(oid, None) is not None:
            self.send("unread", oid)

    def release(self, oid: bytes) -> None:
        self.end_reading(oid)
        self.asked.discard(oid)
        self.send("release", [oid] * self.held.pop(oid))

    def stop_reading(self) -> None:
        if self.readings:
            self.end_reading(self.world.random.choice(sorted(self.readings)))
