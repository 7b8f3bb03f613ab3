"""The connections of nodes to the leading head: joining, heartbeats, acknowledgements and timeouts.

A node connects and sends `Join`. The answer is `Joined` or `JoinRefused`.

- Both sides then send messages (`wire.messages.node_head`). A message that must not be lost comes inside `Numbered`.
  The head answers with `Ack` when all commands of the message are committed.
- Each batch to a node starts with `Epoch`. A node ignores the batches of a former leader.
- A node is removed after `NODE_TIMEOUT_S` without a message. If the node is still connected and its address
  accepts connections, it counts as hung, and the limit is `HUNG_S`. A removed node that connects again is refused with
  "removed".
- A gateway can join only while its address accepts connections. A silent gateway is disconnected (`head.nodes`), unless
  its process has ended: its connection was closed, and its machine refuses new ones.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import field
from typing import TYPE_CHECKING

from rustray._base.entity import entity
from rustray._base.model.ids import NO_NODE, NodeNumber
from rustray._base.model.rows import NODE_LEFT
from rustray._base.wire.builds import version_mismatch
from rustray._base.wire.messages import FieldError, Invalid, Message, node_head
from rustray._base.wire.messages.directions import Acknowledged, HeadToNode, Reported
from rustray._base.wire.probes import PROBE_S, Probes, accepts_connections, refuses_connections
from rustray._cluster.deploy.daemon import Ticks
from rustray._cluster.head import nodes
from rustray._cluster.head.commits import Log
from rustray._cluster.head.control_plane import Head
from rustray._cluster.head.metrics import History
from rustray._cluster.head.state_records import Result

if TYPE_CHECKING:
    from rustray._base.wire.channels import Channel

log = logging.getLogger(__name__)

BEAT_S = 0.5
IDLE_BEAT_S = 1.0
"""The time between two heartbeats of a single head while nothing changes. Each heartbeat costs 1 ms of CPU time."""


@entity
class _NodeConnection:
    """The connection of one node. `received` and `closed` are times."""

    name: str
    address: str
    channel: Channel
    received: float
    is_direct_gateway: bool
    number: NodeNumber = NO_NODE
    closed: float | None = None
    out: list[HeadToNode] = field(default_factory=list)


class NodeConnections:
    """The connections of all nodes while this head is the leader. For the parameters see `Head`.

    Nodes receive `heads`, the addresses of all heads, when they join. `stop` is called when the cluster has been
    idle for `idle_s`, and its nodes have stopped.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        log: Log,
        epoch: int,
        heads: list[str],
        *,
        history: History | None = None,
        probe: Callable[[str], Awaitable[bool]] = accepts_connections,
        idle_s: float = 0.0,
        stop: Callable[[], None] = lambda: None,
    ) -> None:
        self._loop = loop
        self._stop = stop
        self._heads = heads
        self._connections: dict[str, _NodeConnection] = {}
        self._joining: set[Channel] = set()
        self._last_beat = 0.0
        self._ticks = Ticks(loop, self._tick, self._pause_s, lambda: self.head.tick())
        self._probe = probe
        self._probes = Probes(loop, probe)
        self._refusals = Probes(loop, refuses_connections)
        self._checks: dict[Channel, asyncio.Task[None]] = {}
        """The gateways that wait for the check of their address."""
        self.head = Head(
            loop.time,
            time.time,
            log,
            epoch,
            may_grow=True,
            history=history,
            wake_at=self._ticks.wake_at,
            on_change=self._ticks.on_event,
            accepts_connections=self._probes.answer,
            disconnect=self._disconnect,
            idle_s=idle_s,
        )
        self._ticks.start()

    # -- joining ---------------------------------------------------------------------------------------

    def on_channel(self, channel: Channel, hello: Message) -> None:
        if isinstance(hello, Invalid):  # the channel has checked the build already
            self._refuse(
                channel, node_head.JoinRefused("invalid", f"The head refused this node: {hello.problem}.")
            )
            return
        assert isinstance(hello, node_head.Join)
        if problem := version_mismatch(hello.versions, "node"):
            self._refuse(channel, node_head.JoinRefused("version", problem))
            return
        self._joining.add(channel)
        if hello.spec["gateway"]:
            self._checks[channel] = self._loop.create_task(self._join_if_reachable(channel, hello))
        else:
            self._join(channel, hello)

    async def _join_if_reachable(self, channel: Channel, hello: node_head.Join) -> None:
        is_reachable = await self._probe(hello.spec["address"])
        del self._checks[channel]
        if is_reachable and not channel.closed:
            self._join(channel, hello)
        else:
            text = nodes.NO_WAY_BACK.format(address=hello.spec["address"])
            self._refuse(channel, node_head.JoinRefused("unable", text))

    def _join(self, channel: Channel, hello: node_head.Join) -> None:
        name = hello.spec["name"]
        is_direct = hello.spec["gateway"] and not hello.spec.get("is_forwarded")
        connection = _NodeConnection(name, hello.spec["address"], channel, self._loop.time(), is_direct)

        def joined(number: NodeNumber) -> None:
            self._joining.discard(channel)
            previous = self._connections.get(name)
            if previous is not None:
                previous.channel.close()
            connection.number = number
            self._connections[name] = connection
            members = [self.head.members.describe(node) for node in self.head.state.member_nodes()]
            self._send(connection, node_head.Joined(number, self.head.epoch, members, self._heads))

        def refused(result: Result) -> None:
            is_removed = result.get("error") in ("node_removed", "node_exists")
            self._refuse(
                channel,
                node_head.JoinRefused("removed" if is_removed else "unable", result.get("message", "")),
            )

        channel.on_messages = lambda messages: self._on_messages(connection, messages)
        channel.on_closed = lambda reason: self._on_closed(connection, reason)
        self.head.members.on_node_up(
            hello.spec, lambda message: self._send_order(connection, message), joined, refused, hello.report
        )

    def _refuse(self, channel: Channel, message: node_head.JoinRefused) -> None:
        self._joining.discard(channel)
        channel.send(message)
        channel.close()

    # -- messages --------------------------------------------------------------------------------------

    def _send(self, connection: _NodeConnection, message: HeadToNode) -> None:
        if not connection.out:
            self._loop.call_soon(self._flush, connection)
        connection.out.append(message)

    def _send_order(self, connection: _NodeConnection, message: HeadToNode) -> None:
        if not isinstance(message, node_head.ToClient):  # an answer leaves no work for the ticks
            self._ticks.on_event()
        self._send(connection, message)

    def _flush(self, connection: _NodeConnection) -> None:
        messages, connection.out = connection.out, []
        if not self.head.commits.closed:
            connection.channel.send(node_head.Epoch(self.head.epoch), *messages)

    def _on_messages(self, connection: _NodeConnection, messages: list[Message]) -> None:
        connection.received = self._loop.time()
        for message in messages:
            if self.head.commits.closed or self._connections.get(connection.name) is not connection:
                return
            self._on_message(connection, message)

    def _on_message(self, connection: _NodeConnection, message: Message) -> None:
        match message:
            case node_head.Numbered(number, inner):
                operation = f"node{connection.number}.{number}"
                self.head.receive(
                    connection.name, inner, operation, lambda: self._send(connection, node_head.Ack(number))
                )
            case Invalid():
                self.head.refuse(connection.name, message, FieldError(message.problem))
                if (
                    isinstance(message.unchecked, node_head.Numbered)
                    and type(message.unchecked.number) is int
                ):
                    # Otherwise the node would send it again and again.
                    self._send(connection, node_head.Ack(message.unchecked.number))
            case node_head.Leaving():
                self._remove(connection, NODE_LEFT)
            case node_head.Pong():
                self.head.metrics.head_rtt[connection.name] = connection.received - message.time
            case Reported() | Acknowledged():
                self.head.receive(connection.name, message)

    # -- timeouts --------------------------------------------------------------------------------------

    def _on_closed(self, connection: _NodeConnection, reason: str) -> None:
        if connection.closed is None:
            log.info("the connection to %s has closed: %s", connection.name, reason)
            connection.closed = self._loop.time()

    def _remove(self, connection: _NodeConnection, cause: str, may_return: bool = False) -> None:
        if self._connections.pop(connection.name, None) is connection:
            members = self.head.members
            silent_s = self._loop.time() - (connection.closed or connection.received)
            connection.channel.close()
            (members.on_silent if may_return else members.on_node_lost)(connection.name, cause, silent_s)
            event = (
                "waiting for the gateway" if connection.name in self.head.nodes.disconnected else "removed"
            )
            log.warning("%s %s: %s", event, connection.name, cause)

    def _on_silent(self, connection: _NodeConnection, silence: float) -> None:
        is_closed = connection.closed is not None
        has_ended = is_closed and connection.is_direct_gateway and self._refusals.answer(connection.address)
        if has_ended is not None:
            problem = "no connection" if is_closed else "no message"
            self._remove(connection, f"{problem} for {silence:.1f} s", may_return=not has_ended)

    def _disconnect(self, name: str, cause: str) -> None:
        connection = self._connections.get(name)
        if connection is not None:
            self._remove(connection, cause)

    def _pause_s(self) -> float:
        """While nothing changes, one tick for each heartbeat is enough. Ticks are more frequent if a node is silent."""
        now = self._loop.time()
        are_alive = all(now - node.received < 1.5 * IDLE_BEAT_S for node in self._connections.values())
        if not (are_alive and self.head.is_idle):
            return 0.0
        return BEAT_S if len(self._heads) > 1 else IDLE_BEAT_S

    def _tick(self) -> None:
        now = self._loop.time()
        is_waking = self.head.members.is_waking(now)
        beat = now - self._last_beat >= 0.9 * BEAT_S
        if beat:
            self._last_beat = now
        for connection in list(self._connections.values()):
            silence = now - connection.received
            if self._is_lost(connection, silence) and not is_waking:
                self._on_silent(connection, silence)
            elif beat and connection.closed is None:
                self._send(connection, node_head.Ping(now))
        self.head.tick()
        if self.head.idle_stop.is_due:
            self.head.nodes.to_all(node_head.StopNode())
            if not self._connections:
                log.info("the cluster stops, because it has been idle")
                self._stop()

    def _is_lost(self, connection: _NodeConnection, silence: float) -> bool:
        if silence <= nodes.NODE_TIMEOUT_S - PROBE_S:
            return False
        is_listening = self._probes.answer(connection.address)  # starts the probe before the timeout
        if silence <= nodes.NODE_TIMEOUT_S:
            return False
        return (
            connection.closed is not None
            or is_listening is False
            or silence > max(nodes.HUNG_S, nodes.NODE_TIMEOUT_S)
        )

    def close(self) -> None:
        """Close all connections, because this head is no longer the leader."""
        self.head.commits.close()
        self._ticks.stop()
        self._probes.close()
        self._refusals.close()
        for check in self._checks.values():
            check.cancel()
        for channel in (*self._joining, *(connection.channel for connection in self._connections.values())):
            channel.close("this head is no longer the leader")
        self._joining.clear()
        self._connections.clear()
