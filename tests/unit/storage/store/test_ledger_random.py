"""Random events on one ledger: clients that die, messages that overtake each other, and failures of disk and memory.

After each event, the records must be consistent, and no block may change while a process maps it, even if the
process was forked or has lost its session. At the end, all objects must be freed.
"""

from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any

import pytest

from rustray._base.wire.messages.client_node import Allocated
from rustray._storage.store.allocator import MIB, PAGE
from rustray._storage.store.ledger import ObjectLedger
from rustray._storage.store.ledger_entries import (
    IN_BLOCK,
    Action,
    CreateSegment,
    Delayed,
    Deliver,
    DropSegment,
    InvalidRequest,
    SendToClient,
    SpaceRefused,
    Spill,
)
from tests.support import seeds
from tests.support.ledger_checks import check_ledger, ledger_stats


class Node:
    """A node without I/O. Its segments contain the ids of objects."""

    def __init__(self, random: Random, capacity: int) -> None:
        self.random = random
        self.ledger = ObjectLedger(capacity)
        self.clients: dict[int, Process] = {}
        self.memory: dict[tuple[int, int], bytes] = {}  # by segment and page
        self.segments: set[int] = set()
        self.mapped: set[tuple[int, int]] = set()  # the pages that processes without a session still map
        self.jobs: list[Callable[[], list[Action]]] = []  # running I/O
        self.seen: Counter[str] = Counter()
        self.numbers = 0

    def connect(self) -> Process:
        self.numbers += 1
        client = self.clients[self.numbers] = Process(self, self.numbers)
        self.do(self.ledger.connect(client.number))
        return client

    def write(self, segment: int, offset: int, size: int, tag: bytes) -> None:
        assert segment in self.segments
        for page in range(offset // PAGE, -(-(offset + size) // PAGE)):
            assert (segment, page) not in self.mapped, "a block changed while a process was mapping it"
            self.memory[segment, page] = tag

    def keep_mapped(self, segment: int, offset: int, size: int) -> None:
        self.mapped |= {(segment, page) for page in range(offset // PAGE, -(-(offset + size) // PAGE))}

    def read(self, segment: int, offset: int, size: int) -> set[bytes]:
        pages = range(offset // PAGE, -(-(offset + size) // PAGE))
        return {self.memory[segment, page] for page in pages}

    def do(self, actions: list[Action]) -> None:
        for action in actions:
            name = type(action.message if isinstance(action, SendToClient) else action).__name__
            self.seen[name] += 1
            getattr(self, "on_" + name)(action)
        check_ledger(self.ledger)
        for client in self.clients.values():
            for oid, location in client.readings:
                assert self.read(*location) == {oid}, "a block changed while a client was reading it"

    def on_CreateSegment(self, action: CreateSegment) -> None:
        def job() -> list[Action]:
            if self.random.random() < (0.8 if action.is_on_disk else 0.1):
                return self.ledger.segment_failed(action.segment, "no space")
            self.segments.add(action.segment)
            return self.ledger.segment_ready(action.segment)

        self.jobs.append(job)

    def on_DropSegment(self, action: DropSegment) -> None:
        self.segments.remove(action.segment)

    def on_Spill(self, action: Spill) -> None:
        def job() -> list[Action]:
            if self.random.random() < 0.1:
                return self.ledger.spill_failed(action.oid, "no disk")
            assert self.read(action.segment, action.offset, action.size) == {action.oid}
            self.write(action.disk_segment, action.disk_offset, action.size, action.oid)
            return self.ledger.spilled(action.oid)

        self.jobs.append(job)

    def on_Allocated(self, action: SendToClient) -> None:
        self.clients[action.client].granted(action.message)

    def on_Delayed(self, action: Delayed) -> None:
        self.jobs.append(lambda: self.ledger.refuse(action.request))

    def on_SpaceRefused(self, action: SpaceRefused) -> None:
        self.clients[action.client].requests.pop(action.request)

    def on_Deliver(self, action: Deliver) -> None:
        client = self.clients[action.client]
        client.wants.remove(action.oid)
        self.seen[f"status {min(action.status, 0)}"] += 1
        if action.status == IN_BLOCK:
            client.readings.append((action.oid, action.payload))

    def on_ObjectsFreed(self, action: SendToClient) -> None:
        client = self.clients[action.client]
        for oid in action.message.objects:
            client.pending.discard(oid)

    def on_RecoverObject(self, action: SendToClient) -> None:
        self.clients[action.client].to_recover.append(action.message.object)


class Process:
    """A client that follows the rules of references. `socket` has the messages that the node has not read yet."""

    def __init__(self, node: Node, number: int) -> None:
        self.node = node
        self.number = number
        self.socket: deque[Callable[[], list[Action]]] = deque()
        self.refs: Counter[bytes] = Counter()  # the references that it must release
        self.wants: list[bytes] = []
        self.readings: list[tuple[bytes, Any]] = []
        self.pending: set[bytes] = set()
        self.requests: dict[int, tuple[bytes, tuple[bytes, ...], int]] = {}
        self.to_recover: list[bytes] = []

    def send(self, method: str, *args: Any) -> None:
        self.socket.append(lambda: getattr(self.node.ledger, method)(self.number, *args))

    def new_oid(self) -> bytes:
        self.node.numbers += 1
        return self.number.to_bytes(6, "big") + self.node.numbers.to_bytes(10, "big")

    def older_refs(self, oid: bytes) -> tuple[bytes, ...]:
        """Choose refs for the value of `oid`. There are no cycles."""
        random = self.node.random
        refs = [ref for ref in self.refs if ref[6:] < oid[6:]]
        return tuple(random.sample(refs, min(len(refs), random.choice([0, 0, 1, 2]))))

    def put(self, oid: bytes, holder: int) -> None:
        random = self.node.random
        size = random.choice([random.randrange(1, 30), random.randrange(30, 80)]) * PAGE - random.randrange(
            99
        )
        self.node.numbers += 1
        number = self.node.numbers
        self.requests[number] = (oid, self.older_refs(oid), holder)
        self.send("reserve", number, size)

    def granted(self, grant: Allocated) -> None:
        oid, contains, holder = self.requests.pop(grant.request)
        if self.node.random.random() < 0.1:
            self.send("abandon", grant.segment, grant.offset)
            return
        # This process may have released some refs in the meantime.
        contains = tuple(ref for ref in contains if ref in self.refs)
        self.node.write(grant.segment, grant.offset, grant.size, oid)
        self.send("seal", oid, grant.segment, grant.offset, grant.size, contains, holder, False)
        if holder in self.node.clients:
            self.node.clients[holder].refs[oid] += 1  # the holder gets the ref with the answer of the task

    def promise(self) -> None:
        oid = self.new_oid()
        self.refs[oid] += 1
        self.pending.add(oid)
        self.send("hold", [oid])
        self.send("declare", oid)

    def fulfil(self) -> None:
        if self.pending:
            oid = self.node.random.choice(sorted(self.pending))
            self.pending.discard(oid)
            self.send("publish", oid, 0, "value", self.older_refs(oid))

    def recover(self) -> None:
        if self.to_recover:
            oid = self.to_recover.pop()
            if self.node.random.random() < 0.5:
                self.send("publish", oid, 1, "cannot", ())
            else:
                self.put_again(oid)

    def put_again(self, oid: bytes) -> None:
        """Publish the value for waiting clients. Its block may have been refused or abandoned."""
        self.send("publish", oid, 0, "again", ())

    def hand_over(self, other: Process) -> None:
        if self.refs:
            oid = self.node.random.choice(sorted(self.refs))
            other.refs[oid] += 1  # sent directly, so it may arrive before the node reads the hold
            self.send("hold_for", other.number, [oid])

    def drop(self) -> None:
        if self.refs:
            oid = self.node.random.choice(sorted(self.refs))
            if oid in self.wants:
                return
            if (
                self.node.random.random() < 0.8
            ):  # otherwise a task still reads an argument that it does not hold
                self.unread_all(oid)
            self.send("release", [oid] * self.refs.pop(oid))

    def unread_all(self, oid: bytes) -> None:
        for reading in [reading for reading in self.readings if reading[0] == oid]:
            self.readings.remove(reading)
            self.send("unread", oid)

    def want(self) -> None:
        free = sorted(set(self.refs) - set(self.wants))
        if free:
            oid = self.node.random.choice(free)
            self.wants.append(oid)
            self.send("want", oid)

    def stop_reading(self) -> None:
        if self.readings:
            oid, location = self.readings.pop(self.node.random.randrange(len(self.readings)))
            if self.node.random.random() < 0.2:  # a forked process has the view
                self.node.keep_mapped(*location)
                self.send("retire", oid)
            self.send("unread", oid)


def step(node: Node) -> None:  # noqa: C901 (one case for each event)
    random = node.random
    client = random.choice(list(node.clients.values()))
    other = random.choice(list(node.clients.values()))
    what = random.random()
    if what < 0.45:
        if client.socket:
            node.do(client.socket.popleft()())
    elif what < 0.60:
        if node.jobs:
            node.do(node.jobs.pop(random.randrange(len(node.jobs)))())
    elif what < 0.67:
        client.put(client.new_oid(), client.number)
    elif what < 0.68 and client is not other:
        # `other` submits a task, and `client` seals its result. If that fails, `other` publishes the result.
        oid = other.new_oid()
        other.refs[oid] += 1
        other.send("hold", [oid])
        other.send("declare", oid)
        client.put(oid, other.number)
        other.pending.add(oid)
    elif what < 0.70:
        client.promise()
    elif what < 0.73:
        client.fulfil()
        client.recover()
    elif what < 0.80:
        if client is not other:
            client.hand_over(other)
    elif what < 0.88:
        client.drop()
    elif what < 0.94:
        client.want()
    elif what < 0.98:
        client.stop_reading()
    elif what < 0.985:
        if client.refs:
            with suppress(InvalidRequest):  # a client is reading the object
                node.do(node.ledger.lose(random.choice(sorted(client.refs))))
    elif what < 0.993 and len(node.clients) > 2:
        die(node, client)
    elif len(node.clients) < 6:
        node.connect()


def die(node: Node, client: Process) -> None:
    """End a client. The node first reads the messages that were sent."""
    while client.socket:
        node.do(client.socket.popleft()())
    del node.clients[client.number]
    for _oid, location in client.readings:
        node.keep_mapped(*location)
    node.do(node.ledger.disconnect(client.number))


def drain(node: Node) -> None:
    while node.jobs or any(client.socket for client in node.clients.values()):
        for client in list(node.clients.values()):
            client.recover()
            while client.socket:
                node.do(client.socket.popleft()())
        while node.jobs:
            node.do(node.jobs.pop()())
    if any(client.to_recover for client in node.clients.values()):
        for client in node.clients.values():
            client.recover()
        drain(node)


@pytest.mark.parametrize("seed", seeds(8, quick=1))
def test_random_events_leave_no_open_requests_and_no_objects(seed: int) -> None:
    node = Node(Random(seed), capacity=4 * MIB)
    for _ in range(3):
        node.connect()
    for _ in range(6000):
        step(node)
    for client in node.clients.values():
        while client.pending:
            client.fulfil()
    drain(node)
    for client in node.clients.values():
        assert not client.wants, "a client still waits for a value"
        assert not client.requests, "a client still waits for a block"
        while client.readings:
            client.stop_reading()
        for oid in list(client.refs):
            client.send("release", [oid] * client.refs.pop(oid))
    drain(node)
    stats = ledger_stats(node.ledger)
    assert stats["objects"] == stats["used"] == stats["reserved"] == stats["spilled_bytes"] == 0
    kinds = {"Allocated", "Spill", "DropSegment", "Delayed", "SpaceRefused", "ObjectsFreed", "Deliver"}
    assert kinds <= node.seen.keys(), "some actions never happened"
