"""Ordered messages between nodes. Each message arrives once, even if the connection breaks.

Each node opens a channel to every node that it sends messages to. So two nodes use two channels, one for each
direction. The receiver only answers on the channel that it has accepted.

- The sender keeps each message until the receiver acknowledges it. After a reconnection the receiver reports how many
  messages it has received, and the sender sends the later messages again.
- If a node cannot be reached, its channels go through one of the oldest nodes. That node only passes the messages on.
- A channel without messages is closed after some time, so a large cluster does not keep a connection for each pair.
- A number belongs to one node process and is never used again. The first message on a channel names the expected
  receiver, because another process may use the same address later.
- When the head reports that a node is down, all later messages from and to that node are discarded.
- Numbers increase. So a node with a lower number than this node is down, unless it was running when this node joined.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import field
from functools import partial
from typing import TYPE_CHECKING, Protocol, cast

from rustray._base import logs
from rustray._base.entity import entity
from rustray._base.errors import RustRayError
from rustray._base.model.ids import NodeNumber
from rustray._base.wire.messages import Dispatcher, Message
from rustray._base.wire.messages.directions import NodeToNode
from rustray._base.wire.messages.node_head import Ack, Epoch, Ping, Pong
from rustray._base.wire.messages.node_node import Accepted, NeighbourHello, ObjectChunk, PullHello, ViaHello
from rustray._base.wire.probes import PROBE_S, Probes, accepts_connections

if TYPE_CHECKING:
    from rustray._base.wire.channels import Channel

log = logging.getLogger(__name__)

RETRY_S = (0.05, 0.1, 0.2, 0.5, 1.0)
UNREACHABLE_S = 10.0
"""Seconds without an acknowledgement after which another node counts as unreachable, if a probe fails too."""
BUSY_S = 120.0
"""The same time for a node whose address accepts connections. The network works, so one of the machines is busy."""
IDLE_S = 60.0
"""Seconds without a message after which a channel is closed."""
VIA_NODES = 2
"""How many of the oldest nodes are asked to pass on a channel."""
ACK_EVERY = 32
"""After this number of messages, the receiver acknowledges them without waiting for the next tick."""


class Dialer(Protocol):
    """Opens a channel to an address. Raises RustRayError if no node answers there."""

    async def __call__(self, address: str, hello: NodeToNode, *, bulk: bool = False) -> Channel: ...


@entity
class _Neighbour:
    number: NodeNumber
    address: str = ""
    # The channel on which this node sends.
    channel: Channel | None = None
    connected: bool = False  # the other node has accepted the channel
    dialing: asyncio.Task[None] | None = None
    tries: int = 0  # number of dials since the last accepted channel
    via: NodeNumber | None = None  # the node that passes on the channels
    was_direct: bool = False  # a direct channel has worked before
    last_sent: float = 0.0
    outbox: deque[NodeToNode] = field(default_factory=deque)  # messages without an acknowledgement
    outbox_start: int = 0  # the number of messages that the other node has acknowledged
    last_answer: float = 0.0  # time of the last answer, or of the first message that waits for an answer
    rtt: float | None = None
    # The channel on which this node receives.
    incoming: Channel | None = None
    received: int = 0
    acknowledged: int = 0

    def on_acknowledged(self, received: int) -> None:
        while self.outbox and self.outbox_start < received:
            self.outbox.popleft()
            self.outbox_start += 1


class Neighbours:
    """The other nodes of the cluster.

    Parameters
    ----------
    older
        Numbers of the nodes that were running when this node joined.
    dial
        None for a cluster with a single node.
    on_epoch
        Called with the epoch of a later leader that another node knows.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        number: NodeNumber,
        older: Collection[NodeNumber] = (),
        dial: Dialer | None = None,
        on_epoch: Callable[[int], None] = lambda _epoch: None,
    ) -> None:
        self._loop = loop
        self.number = number
        self.older = frozenset(older)
        self._open = dial
        self._on_epoch = on_epoch
        self.epoch = 0
        self.handlers = Dispatcher[[NodeNumber]]()
        self.on_down: Callable[[NodeNumber], None] = lambda _node: None
        """Called for each node that leaves the cluster."""
        self._nodes: dict[NodeNumber, _Neighbour] = {}
        self._down: set[NodeNumber] = set()
        self.gateways: set[NodeNumber] = set()
        self.disconnected: set[NodeNumber] = set()
        """The gateways that do not answer the head. Their messages wait."""
        self._passing: set[asyncio.Task[None]] = set()
        self._probes = Probes(loop, accepts_connections)
        self._closed = False

    @property
    def is_alone(self) -> bool:
        """Whether the cluster can have only this node."""
        return self._open is None

    # -- the nodes of the cluster ----------------------------------------------------------------------

    def add(
        self, number: NodeNumber, address: str, is_gateway: bool = False, is_disconnected: bool = False
    ) -> None:
        if is_gateway:
            self.gateways.add(number)
        (self.disconnected.add if is_disconnected else self.disconnected.discard)(number)
        if number != self.number and number not in self._down:
            node = self._node(number)
            node.address = address
            if node.outbox:
                self._dial(node)

    def remove(self, number: NodeNumber) -> None:
        if number in self._down:
            return
        self._down.add(number)
        self.gateways.discard(number)
        self.disconnected.discard(number)
        node = self._nodes.pop(number, None)
        if node is not None:
            self._disconnect(node)
        self.on_down(number)

    def remove_others(self, numbers: Iterable[NodeNumber]) -> None:
        """Remove all other nodes. They left the cluster while this node had no head."""
        for number in self._nodes.keys() - set(numbers):
            self.remove(number)

    @property
    def numbers(self) -> list[NodeNumber]:
        """The running nodes except this one."""
        return list(self._nodes)

    def may_be_disconnected(self, number: NodeNumber) -> bool:
        """Return whether the connection to a node may fail for hours, because one of its ends is a gateway."""
        return number in self.gateways or self.number in self.gateways

    def is_down(self, number: NodeNumber) -> bool:
        return number in self._down or (number < self.number and number not in self.older)

    def _node(self, number: NodeNumber) -> _Neighbour:
        """Return the node. Its messages may arrive before the head reports the node."""
        if number not in self._nodes:
            self._nodes[number] = _Neighbour(number)
        return self._nodes[number]

    def follow(self, epoch: int) -> None:
        """Notify the connected nodes that this node follows the leader with this epoch."""
        self.epoch = epoch
        for node in self._nodes.values():
            for channel in (node.channel if node.connected else None, node.incoming):
                if channel is not None:
                    channel.send(Epoch(epoch))

    def _check_epoch(self, epoch: int) -> None:
        if epoch > self.epoch:
            self._on_epoch(epoch)

    # -- sending ---------------------------------------------------------------------------------------

    def send(self, number: NodeNumber, *messages: NodeToNode) -> None:
        """Send messages in order. They are discarded if the node is down."""
        if self._closed or self.is_down(number):
            return
        node = self._node(number)
        if not node.outbox:
            node.last_answer = node.last_sent = self._loop.time()
        node.outbox += messages
        if node.connected and node.channel is not None:
            node.channel.send(*messages)
        elif node.address:
            self._dial(node)

    async def open_bulk(self, number: NodeNumber, hello: PullHello) -> Channel:
        return await self._open_to(self._nodes.get(number) or _Neighbour(number), hello)

    async def _open_to(self, node: _Neighbour, hello: NeighbourHello | PullHello) -> Channel:
        assert self._open is not None
        bulk = isinstance(hello, PullHello)
        if node.via is not None and node.via in self._nodes:
            return await self._open(self._nodes[node.via].address, ViaHello(node.number, hello), bulk=bulk)
        return await self._open(node.address, hello, bulk=bulk)

    def _try_next_way(self, node: _Neighbour) -> None:
        others = sorted(self._nodes.keys() - self.gateways - {node.number})
        ways = [None, *others[:VIA_NODES]]
        node.via = ways[(ways.index(node.via) + 1) % len(ways)] if node.via in ways else None

    def _dial(self, node: _Neighbour) -> None:
        if node.dialing is None and node.channel is None:
            node.dialing = self._loop.create_task(self._dial_until_open(node))

    async def _dial_until_open(self, node: _Neighbour) -> None:
        try:
            while not self._closed and node.number not in self._down:
                if node.tries:
                    await asyncio.sleep(RETRY_S[min(node.tries, len(RETRY_S)) - 1])
                node.tries += 1
                try:
                    channel = await self._open_to(node, NeighbourHello(self.number, self.epoch, node.number))
                except RustRayError as error:
                    if node.tries <= len(RETRY_S):
                        log.info("cannot reach node %d at %s: %s", node.number, node.address, error)
                    self._try_next_way(node)
                    continue
                self._on_open(node, channel)
                return
        finally:
            node.dialing = None

    def _on_open(self, node: _Neighbour, channel: Channel) -> None:
        logs.debug("connected to node %d at %s", node.number, node.address)
        node.channel = channel
        channel.on_messages = lambda messages: self._on_answers(node, channel, messages)
        channel.on_closed = lambda reason: self._on_closed(node, channel, reason)

    def _on_answers(self, node: _Neighbour, channel: Channel, messages: list[Message]) -> None:
        node.last_answer = self._loop.time()
        for message in messages:
            match message:
                case Ack():
                    node.on_acknowledged(message.number)
                case Accepted():
                    node.connected = True
                    node.tries = 0
                    node.was_direct |= node.via is None
                    node.on_acknowledged(message.received)
                    if node.outbox:
                        channel.send(*node.outbox)
                case Epoch():
                    self._check_epoch(message.epoch)
                case Pong():
                    node.rtt = node.last_answer - message.time

    def _on_closed(self, node: _Neighbour, channel: Channel, reason: str) -> None:
        if node.channel is not channel:
            return
        log.info("the channel to node %d ended: %s", node.number, reason)
        if not node.connected:
            self._try_next_way(node)
        self._forget_channel(node)
        if not self._closed and node.number not in self._down:
            self._dial(node)

    def _forget_channel(self, node: _Neighbour) -> None:
        if node.connected and node.was_direct:
            node.via = None
        node.channel = None
        node.connected = False

    # -- channels between two other nodes --------------------------------------------------------------

    def pass_on(self, channel: Channel, hello: ViaHello) -> None:
        task = self._loop.create_task(self._connect_ends(channel, hello, early := list[Message]()))
        channel.on_messages = early.extend
        self._passing.add(task)
        task.add_done_callback(self._passing.discard)

    async def _connect_ends(self, near: Channel, hello: ViaHello, early: list[Message]) -> None:
        target = self._nodes.get(hello.target) or _Neighbour(hello.target)
        try:
            far = await self._open_to(_Neighbour(target.number, target.address), hello.hello)
        except RustRayError as error:
            near.close(f"node {self.number} cannot reach node {hello.target} either: {error}")
            return
        for source, sink in ((near, far), (far, near)):
            source.on_messages = partial(_forward, sink)
            source.on_closed = sink.close
            source.feeds = sink
        _forward(far, early)
        if near.closed:
            far.close()

    # -- receiving -------------------------------------------------------------------------------------

    def on_channel(self, channel: Channel, hello: NeighbourHello) -> None:
        number = hello.number
        expected = hello.expected
        if expected != self.number:
            channel.close(f"this is node {self.number}, not node {expected}")
            return
        if number == self.number or self.is_down(number):
            channel.close(f"node {number} no longer belongs to the cluster")
            return
        node = self._node(number)
        if node.incoming is not None:
            node.incoming.close()
        node.incoming = channel
        channel.on_messages = lambda messages: self._on_messages(node, channel, messages)
        channel.on_closed = lambda _reason: self._on_incoming_closed(node, channel)
        node.acknowledged = node.received
        channel.send(Accepted(node.received), Epoch(self.epoch))
        self._check_epoch(hello.epoch)

    def _on_incoming_closed(self, node: _Neighbour, channel: Channel) -> None:
        if node.incoming is channel:
            node.incoming = None

    def _on_messages(self, node: _Neighbour, channel: Channel, messages: list[Message]) -> None:
        for message in messages:
            if node.incoming is not channel or node.number in self._down:
                return
            if isinstance(message, Epoch):
                self._check_epoch(message.epoch)
            elif isinstance(message, Ping):
                channel.send(Pong(message.time))
            else:
                node.received += 1
                self._handle(node.number, message)
        if node.received - node.acknowledged >= ACK_EVERY:
            self._acknowledge(node)

    def _handle(self, number: NodeNumber, message: Message) -> None:
        try:
            self.handlers(message, number)
        except Exception:
            # A defect in RustRay. Later messages belong to other tasks and objects, so they are handled as usual.
            log.exception("handling the message %s of node %d failed", type(message).__name__, number)

    def _acknowledge(self, node: _Neighbour) -> None:
        if node.incoming is not None and node.received > node.acknowledged:
            node.acknowledged = node.received
            node.incoming.send(Ack(node.received))

    def tick(self) -> None:
        limit = self._loop.time() - IDLE_S
        for node in self._nodes.values():
            self._acknowledge(node)
            is_idle = node.connected and not node.outbox and node.last_sent < limit
            if is_idle and node.channel is not None and not self.may_be_disconnected(node.number):
                node.channel.close()
                self._forget_channel(node)

    def ping(self) -> None:
        now = self._loop.time()
        for node in self._nodes.values():
            if node.connected and node.channel is not None:
                node.channel.send(Ping(now))

    def links(self) -> list[tuple[NodeNumber, float, int]]:
        """Return (node, round trip in seconds, bytes sent) for each connected node."""
        return [
            (node.number, node.rtt, node.channel.sent)
            for node in self._nodes.values()
            if node.channel is not None and node.rtt is not None
        ]

    def unreachable(self) -> list[NodeNumber]:
        """Return the nodes that the head may remove for their silence. Call it once a second, because it probes."""
        return [number for number, node in self._nodes.items() if self._is_unreachable(node)]

    def _is_unreachable(self, node: _Neighbour) -> bool:
        silence = self._loop.time() - node.last_answer
        if not node.outbox or node.number in self.disconnected or silence < UNREACHABLE_S - 3 * PROBE_S:
            return False
        is_cut_off = self._probes.answer(node.address) is False
        return silence > (UNREACHABLE_S if is_cut_off else BUSY_S)

    def _disconnect(self, node: _Neighbour) -> None:
        if node.dialing is not None:
            node.dialing.cancel()
        for channel in (node.channel, node.incoming):
            if channel is not None:
                channel.close()
        node.channel = node.incoming = None
        node.connected = False

    def close(self) -> None:
        self._closed = True
        self._probes.close()
        for task in self._passing:
            task.cancel()
        for node in self._nodes.values():
            self._disconnect(node)
        self._nodes.clear()


def _forward(channel: Channel, messages: list[Message]) -> None:
    for is_chunk, group in itertools.groupby(messages, lambda message: isinstance(message, ObjectChunk)):
        if is_chunk:
            for chunk in cast(Iterable[ObjectChunk], group):
                channel.send_chunk(chunk.number, chunk.data)
        else:
            channel.send(*group)
