"""A simulated node: a real ledger without I/O."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rustray._base.model.ids import node_client
from rustray._storage.store.allocator import MIB, PAGE
from rustray._storage.store.ledger import ObjectLedger
from rustray._storage.store.ledger_entries import (
    LOST,
    UNKNOWN,
    Action,
    CreateSegment,
    Delayed,
    Deliver,
    DropSegment,
    Pull,
    SendToClient,
    SendToNode,
    SpaceRefused,
    Spill,
)
from tests.support.federation_process import Process
from tests.support.ledger_checks import check_ledger

if TYPE_CHECKING:
    from tests.support.federation_world import World

Tag = tuple[bytes, int]
"""An object and the number of its value. A repeated task creates another value."""


class NodeSim:
    """A node without I/O. Its segments contain the tags of values."""

    def __init__(self, world: World, number: int) -> None:
        self.world = world
        self.number = number
        self.ledger = ObjectLedger(world.random.choice([1, 2, 8]) * MIB)
        self.ledger.federation.join(number, world.nodes)
        self.processes: dict[int, Process] = {}
        self.memory: dict[tuple[int, int], Tag] = {}
        self.segments: set[int] = set()
        self.jobs: list[Callable[[], list[Action]]] = []
        self.clients = node_client(number)
        self.numbers = 0
        self.gone = False
        lifecycle = self.ledger._lifecycle
        free = lifecycle._free

        def checked_free(entry: Any) -> None:
            if entry.state != UNKNOWN and (entry.remote is None or not entry.remote.owner_node):
                world.check_freed(entry.oid)
            free(entry)

        lifecycle._free = checked_free  # type: ignore[method-assign]
        set_state = lifecycle.table.set_state

        def counted_set_state(entry: Any, state: int) -> None:
            if state == LOST:
                world.seen["lost"] += 1
            set_state(entry, state)

        lifecycle.table.set_state = counted_set_state  # type: ignore[method-assign]

    def connect(self) -> Process:
        self.clients += 1
        process = self.processes[self.clients] = Process(self, self.clients)
        self.do(self.ledger.connect(process.number))
        return process

    @property
    def busy(self) -> bool:
        """Whether a task is running here, or a message has not been sent yet."""
        links = self.world.links
        if any(link for key, link in links.items() if key[0] == self.number):
            return True
        return any(p.running or p.lease or p.socket for p in self.processes.values())

    def work(self) -> None:
        self.do(self.jobs.pop(self.world.random.randrange(len(self.jobs)))())

    def write(self, segment: int, offset: int, size: int, tag: Tag) -> None:
        assert segment in self.segments
        pages = range(offset // PAGE, -(-(offset + size) // PAGE))
        for process in self.processes.values():
            for oid, (other, start, length) in process.readings.items():
                if other == segment and start < offset + size and offset < start + length:
                    assert not process.has(oid) or oid in self.world.tainted, (
                        "a block was overwritten while a client was reading it"
                    )
        for page in pages:
            self.memory[segment, page] = tag

    def read(self, segment: int, offset: int, size: int) -> Tag:
        assert segment in self.segments
        pages = range(offset // PAGE, -(-(offset + size) // PAGE))
        [tag] = {self.memory[segment, page] for page in pages}
        return tag

    def do(self, actions: list[Action]) -> None:
        for action in actions:
            name = type(action.message if isinstance(action, SendToClient) else action).__name__
            self.world.seen[name] += 1
            getattr(self, "on_" + name)(action)
        if self.world.random.random() < 0.02:
            check_ledger(self.ledger)

    def on_SendToNode(self, action: SendToNode) -> None:
        self.world.send(self.number, action.node, "ledger", action.message)

    def on_CreateSegment(self, action: CreateSegment) -> None:
        def job() -> list[Action]:
            if self.world.random.random() < self.world.faults:
                return self.ledger.segment_failed(action.segment, "no shared memory")
            self.segments.add(action.segment)
            return self.ledger.segment_ready(action.segment)

        self.jobs.append(job)

    def on_DropSegment(self, action: DropSegment) -> None:
        self.segments.remove(action.segment)

    def on_Spill(self, action: Spill) -> None:
        def job() -> list[Action]:
            tag = self.read(action.segment, action.offset, action.size)
            assert tag[0] == action.oid
            if self.world.random.random() < self.world.faults:
                return self.ledger.spill_failed(action.oid, "bad disk")
            self.write(action.disk_segment, action.disk_offset, action.size, tag)
            return self.ledger.spilled(action.oid)

        self.jobs.append(job)

    def on_Pull(self, action: Pull) -> None:
        def job() -> list[Action]:
            source = self.world.nodes.get(action.node)
            if source is None or self.world.random.random() < self.world.faults:
                return self.ledger.federation.pull_failed(action.oid, "cannot be reached")
            place = source.ledger.federation.block_for(self.number, action.oid)
            assert place is not None and place[2] == action.size
            tag = source.read(*place)
            assert tag[0] == action.oid, "the source has moved the value"
            self.write(action.segment, action.offset, action.size, tag)
            return self.ledger.federation.pulled(action.oid)

        self.jobs.append(job)

    def on_Allocated(self, action: SendToClient) -> None:
        if action.client in self.processes:
            self.processes[action.client].granted(action.message)

    def on_Delayed(self, action: Delayed) -> None:
        self.jobs.append(lambda: self.ledger.refuse(action.request))

    def on_SpaceRefused(self, action: SpaceRefused) -> None:
        if action.client in self.processes:
            self.processes[action.client].refused(action.request)

    def on_Deliver(self, action: Deliver) -> None:
        if action.client in self.processes:
            self.processes[action.client].delivered(action)

    def on_ObjectsFreed(self, action: SendToClient) -> None:
        if action.client in self.processes:
            for oid in action.message.objects:
                self.processes[action.client].on_freed(oid)

    def on_RecoverObject(self, action: SendToClient) -> None:
        if action.client in self.processes:
            self.processes[action.client].on_recover(action.message.object)
