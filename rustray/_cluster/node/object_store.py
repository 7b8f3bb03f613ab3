"""The object store of a node.

It carries out the actions of its ledger (`store.ledger`), which decides but does no I/O.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import astuple

from rustray._base.errors import ObjectStoreFullError, error_packing
from rustray._base.model.ids import NODE_SHIFT, ClientNumber, NodeNumber
from rustray._base.system.files import is_in_memory
from rustray._base.system.limits import memory
from rustray._base.system.memory import keep_big_buffers, memory_folder
from rustray._base.wire.messages import Dispatcher, Message, client_node
from rustray._base.wire.messages.directions import NodeToClient, StoreToStore
from rustray._base.wire.messages.node_node import PullHello, StoreMessages
from rustray._base.wire.messages.specs import ERROR_STATUS, Location
from rustray._cluster.node.transfer import ObjectSender, Place, Puller
from rustray._storage.store.ledger import ObjectLedger
from rustray._storage.store.ledger_entries import (
    OWNER_DIED,
    STORE_FULL,
    VALUE_LOST,
    Action,
    ComputeChecksum,
    CreateSegment,
    Delayed,
    Deliver,
    DropSegment,
    InvalidRequest,
    Pull,
    SendToClient,
    SendToNode,
    SpaceRefused,
    Spill,
)
from rustray._storage.store.shared_memory import (
    SegmentFile,
    StoreError,
    checksum,
    checksum_of_file,
    copy_range,
    create_segment,
)

if TYPE_CHECKING:
    from rustray._base.wire.channels import Channel
    from rustray._cluster.node.neighbours import Neighbours

log = logging.getLogger(__name__)

FileRange = tuple[int, int, int]
"""A file descriptor, and an offset and a size in bytes."""

SPACE_S = 3.0
"""Seconds that a request waits if memory and disk are full. Clients need a moment to report that references
or arrays were deleted."""
IO_THREADS = 4
TICK_S = 5.0
FORGET_AFTER_S = 10.0
"""Seconds for which the references of a lost node still count. It may have just sent them to another node."""


def default_spill_folder(session_folder: str) -> str:
    """Return a folder on a disk if there is one. On many systems, the temporary folder is in memory."""
    if is_in_memory(session_folder) and os.access("/var/tmp", os.W_OK) and not is_in_memory("/var/tmp"):
        return "/var/tmp"
    return os.path.join(session_folder, "spill")


def store_capacity(wanted: int | None) -> int:
    """Return the size of a node's object store in bytes: the `wanted` size, or by default 30 % of the memory."""
    usable = memory()[1]
    return min(wanted, usable * 9 // 10) if wanted else usable * 3 // 10


class StoreService:
    """The segments and the ledger of one node.

    Parameters
    ----------
    capacity
        Bytes of shared memory. None: 30 % of the memory that this process may use.
    spill_folder
        For the objects that do not fit into shared memory. Its files have no names.
    locate
        locate(client, oid) looks for an object whose owner has ended. It returns False if no other node can have it.

    Attributes
    ----------
    keeper
        The number of the internal client that holds the objects passed to `keep`.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        capacity: int | None,
        spill_folder: str,
        send: Callable[..., None],
        neighbours: Neighbours,
        locate: Callable[[ClientNumber, bytes], bool] = lambda _client, _oid: False,
    ) -> None:
        self._loop = loop
        self._locate = locate
        self._send = send
        self._neighbours = neighbours
        space = store_capacity(capacity)
        if capacity and capacity > space:
            log.warning(
                "This node may use %.0f MiB of memory. Its object store uses %.0f MiB and spills other objects to disk",
                memory()[1] / 2**20,
                space / 2**20,
            )
        if folder := memory_folder():
            log.info(
                "the object store keeps up to %.0f MiB in files without a name in %s", space / 2**20, folder
            )
        self.ledger = ObjectLedger(space)
        if not neighbours.is_alone:
            keep_big_buffers()
            self.ledger.federation.join(neighbours.number, neighbours.older)
        self._segments: dict[int, SegmentFile] = {}
        self.spill_folder = spill_folder
        os.makedirs(spill_folder, mode=0o700, exist_ok=True)
        self.restored = 0
        self._mapped: dict[int, set[int]] = {}  # the clients that have mapped each segment
        # The last two client numbers of a node are never assigned. The ledger uses the last one for prefetching.
        self.keeper = ClientNumber((neighbours.number + 1 << NODE_SHIFT) - 2)
        self.ledger.connect(self.keeper)
        self.ledger.use_checksums(self.keeper)
        self._kept: set[bytes] = set()
        self._timer = loop.call_later(TICK_S, self._tick)
        self._pullers: dict[int, Puller] = {}
        self._sources: dict[int, list[ObjectSender]] = {}
        """The channels on which each node copies objects from here."""
        # Creating a file, copying an object to disk and freeing memory take long.
        self._io = ThreadPoolExecutor(IO_THREADS, "rustray-store")

    def serve(self, handlers: Dispatcher[[ClientNumber]]) -> None:
        """Add the handlers for the messages of clients."""
        ledger = self.ledger
        # The arguments of each method are the client and the fields of the message.
        methods: dict[type[Message], Callable[..., list[Action]]] = {
            client_node.Allocate: ledger.reserve,
            client_node.Abandon: ledger.abandon,
            client_node.Declare: ledger.declare,
            client_node.Publish: ledger.publish,
            client_node.Retract: ledger.retract,
            client_node.Want: ledger.want,
            client_node.Unread: ledger.unread,
            client_node.RetireBlock: ledger.retire,
            client_node.Hold: ledger.hold,
            client_node.Release: ledger.release,
            client_node.HoldFor: ledger.hold_for,
            client_node.PrefetchOn: ledger.prefetch,
        }
        for kind in methods:
            handlers.on(
                kind, lambda message, client: self.do(methods[type(message)](client, *astuple(message)))
            )
        handlers.add(self._on_seal, self._on_map)

    def _on_seal(self, seal: client_node.Seal, client: ClientNumber) -> None:
        self.do(
            self.ledger.seal(
                client, seal.object, *seal.location, seal.contains, seal.holder, origin=seal.origin
            )
        )

    # -- other nodes -----------------------------------------------------------------------------------

    def on_store_messages(self, batch: StoreMessages, node: NodeNumber) -> None:
        self.do(self.ledger.federation.receive(node, batch.messages))

    def on_node_down(self, node: NodeNumber) -> None:
        self.do(self.ledger.federation.node_down(node))
        puller = self._pullers.pop(node, None)
        if puller is not None:
            puller.close("its node is gone")
        for source in self._sources.pop(node, ()):
            source.close()
        self._loop.call_later(FORGET_AFTER_S, lambda: self.do(self.ledger.federation.forget_node(node)))

    def on_channel(self, channel: Channel, node: NodeNumber) -> None:
        """Another node has opened a channel, to copy objects from here."""
        if self._neighbours.is_down(node):
            channel.close(f"node {node} no longer belongs to the cluster")
            return
        sources = self._sources.setdefault(node, [])
        sources[:] = [source for source in sources if not source.channel.closed]
        sources.append(ObjectSender(channel, partial(self._place_for, node)))

    def sent_to(self, node: NodeNumber) -> int:
        return sum(source.channel.sent for source in self._sources.get(node, ()))

    def sent_bytes(self) -> int:
        return sum(source.sent_bytes() for sources in self._sources.values() for source in sources)

    def _place_for(self, node: NodeNumber, oid: bytes) -> Place | None:
        place = self.ledger.federation.block_for(node, oid)
        if place is None:
            return None
        segment, offset, size = place
        return self._segments[segment], offset, size

    def _pull(self, action: Pull) -> None:
        puller = self._pullers.get(action.node)
        if puller is None:
            hello = PullHello(self._neighbours.number)
            dial = partial(self._neighbours.open_bulk, action.node, hello)
            is_patient = self._neighbours.may_be_disconnected(action.node)
            puller = self._pullers[action.node] = Puller(self._loop, dial, self._on_pulled, is_patient)
        puller.pull(action.oid, (self._segments[action.segment], action.offset, action.size))

    def pulled_bytes(self, oids: list[bytes]) -> int:
        return sum(puller.received_bytes(oids) for puller in self._pullers.values())

    def _on_pulled(self, oid: bytes, error: str | None) -> None:
        federation = self.ledger.federation
        self.do(federation.pulled(oid) if error is None else federation.pull_failed(oid, error))

    def evacuate(self) -> set[bytes]:
        """Copy objects to other nodes, because this node shuts down. Return the objects that would be lost now."""
        self.do(self.ledger.federation.evacuate())
        return self.ledger.federation.unsaved()

    # -- objects that outlive their programs ----------------------------------------------------------

    def borrow(self, client: ClientNumber, actor: bytes, oids: Iterable[bytes]) -> None:
        self.do(self.ledger.borrow(client, actor, list(oids)))

    def place_of(self, location: Location) -> FileRange:
        return self._segments[location.segment].fd, location.offset, location.size

    def add_file(self, oid: bytes, file: int, size: int) -> None:
        """Make the content of a file the value of an object. Clients map the file, and nobody writes to it."""
        segment = self.ledger.add_file(self.keeper, size)
        self._segments[segment] = SegmentFile(file, size, is_on_disk=True)
        self.do(self.ledger.seal(self.keeper, oid, segment, 0, size, contains=(), holder=None))

    def add_bytes(self, oid: bytes, data: bytes, segment: int, offset: int) -> str:
        """Make bytes the value of an object, in a block that `keeper` has reserved. Return the error, or ""."""
        try:
            self._segments[segment].write_chunk(offset, data)
        except OSError as error:
            self.do(self.ledger.abandon(self.keeper, segment, offset))
            return f"The object store cannot be written: {error}."
        self.do(self.ledger.seal(self.keeper, oid, segment, offset, len(data), contains=(), holder=None))
        return ""

    def keep(self, oid: bytes) -> None:
        """Keep an object even without references. Named values and the arguments of detached actors need this."""
        if oid not in self._kept:
            self._kept.add(oid)
            self.do(self.ledger.hold(self.keeper, [oid]))

    def unkeep(self, oid: bytes) -> None:
        if oid in self._kept:
            self._kept.discard(oid)
            self.do(self.ledger.release(self.keeper, [oid]))

    def connect(self, client: ClientNumber) -> None:
        self.do(self.ledger.connect(client))

    def disconnect(self, client: ClientNumber) -> None:
        self.do(self.ledger.disconnect(client))
        for clients in self._mapped.values():
            clients.discard(client)

    def _tick(self) -> None:
        self._timer = self._loop.call_later(TICK_S, self._tick)
        self.do(self.ledger.ask_owners())
        self.do(self.ledger.return_unused_memory(self._loop.time()))

    def _on_map(self, message: client_node.MapSegment, client: ClientNumber) -> None:
        segment = message.segment
        if segment not in self._segments:
            raise InvalidRequest(f"client {client} wants to map segment {segment}, which does not exist")
        file = self._segments[segment]
        self._mapped.setdefault(segment, set()).add(client)
        self._send(client, client_node.SegmentOpened(message.request, file.size), fds=[file.fd])

    # -- actions of the ledger -------------------------------------------------------------------------

    def do(self, actions: Iterable[Action]) -> None:
        to_nodes: dict[NodeNumber, list[StoreToStore]] = {}
        for action in actions:
            if type(action) is Deliver:
                self._deliver(action)
            elif type(action) is SendToClient:
                self._send(action.client, action.message)
            elif type(action) is SendToNode:
                to_nodes.setdefault(action.node, []).append(action.message)
            else:
                self._do_rare(action)
        for node, messages in to_nodes.items():
            self._neighbours.send(node, StoreMessages(messages))

    def _deliver(self, action: Deliver) -> None:
        oid = action.oid
        status = action.status
        payload = action.payload
        message: NodeToClient
        if isinstance(payload, Location):
            if self._segments[payload.segment].is_on_disk:
                self.restored += payload.size
            message = client_node.ObjectInBlock(oid, payload)
        elif status == STORE_FULL:
            message = client_node.NoSpace(
                oid, error_packing.pack_system_error(ObjectStoreFullError(str(payload)))
            )
        elif status == OWNER_DIED:
            if self._locate(action.client, oid):
                return
            message = client_node.ObjectValue(oid, ERROR_STATUS, error_packing.pack_owner_died(oid))
        elif status == VALUE_LOST or isinstance(payload, str):
            message = client_node.ObjectValue(oid, ERROR_STATUS, error_packing.pack_object_lost(oid))
        else:
            message = client_node.ObjectValue(oid, status, payload)
        self._send(action.client, message)

    def _do_rare(self, action: Action) -> None:
        if isinstance(action, SpaceRefused):
            error = error_packing.pack_system_error(ObjectStoreFullError(action.text))
            self._send(action.client, client_node.Answer(action.request, error=error))
        elif isinstance(action, Delayed):
            request = action.request
            self._loop.call_later(SPACE_S, lambda: self.do(self.ledger.refuse(request)))
        elif isinstance(action, CreateSegment):
            if action.is_on_disk:
                self._do_in_thread(partial(self._create, action))
            else:
                self._loop.call_soon(lambda: self.do(self._create(action)()))
        elif isinstance(action, DropSegment):
            self._io.submit(self._close_segment, action.segment)  # freeing 1 GB takes about 0.1 s
            for client in self._mapped.pop(action.segment, ()):
                self._send(client, client_node.Unmap(action.segment))
        elif isinstance(action, Spill):
            self._do_in_thread(partial(self._spill, action))
        elif isinstance(action, ComputeChecksum):
            self._do_in_thread(partial(self._checksum, self._segments[action.block.segment.number], action))
        elif isinstance(action, Pull):
            self._pull(action)

    def _do_in_thread(self, work: Callable[[], Callable[[], Sequence[Action]]]) -> None:
        """Run `work` in an I/O thread. It returns a function that reports the result to the ledger."""

        def run() -> None:
            report = work()
            try:
                self._loop.call_soon_threadsafe(lambda: self.do(report()))
            except RuntimeError:
                pass  # the loop is closed, because the node shuts down

        self._io.submit(run)

    def _create(self, action: CreateSegment) -> Callable[[], Sequence[Action]]:
        try:
            fd = create_segment(self.spill_folder if action.is_on_disk else None, action.size)
        except (StoreError, OSError) as error:
            text = str(error)
            return lambda: self.ledger.segment_failed(action.segment, text)

        def ready() -> Sequence[Action]:
            self._segments[action.segment] = SegmentFile(fd, action.size, action.is_on_disk)
            return self.ledger.segment_ready(action.segment)

        return ready

    def _close_segment(self, segment: int) -> None:
        del self._segments[segment]  # this unmaps and closes the file

    def _spill(self, action: Spill) -> Callable[[], Sequence[Action]]:
        source = self._segments[action.segment].fd
        target = self._segments[action.disk_segment].fd
        try:
            copy_range(source, action.offset, action.size, target, action.disk_offset)
        except StoreError as error:
            text = str(error)
            return lambda: self.ledger.spill_failed(action.oid, text)
        return lambda: self.ledger.spilled(action.oid)

    def _checksum(self, file: SegmentFile, action: ComputeChecksum) -> Callable[[], Sequence[Action]]:
        block = action.block
        found = None
        try:
            if block.segment.is_shared:  # reading one block may bring its neighbours into the page cache
                found = checksum(file.fd, block.offset, action.size)
            else:
                found = checksum_of_file(file.fd, action.size, block.checksum)
        except OSError as error:
            log.error("an object in %s cannot be read: %s", self.spill_folder, error)
        if found and block.checksum not in (b"", found):
            log.error("an object in %s is damaged, so that disk may be failing", self.spill_folder)
        return lambda: self.ledger.checksum_computed(block, found)

    def close(self) -> None:
        self._timer.cancel()
        for puller in self._pullers.values():
            puller.abandon()
        for sources in self._sources.values():
            for source in sources:
                source.close()
        self._io.shutdown(wait=True, cancel_futures=True)
        self._segments.clear()
