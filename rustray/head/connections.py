"""The connections of nodes to the leading head: joining, heartbeats, acknowledgements and timeouts.

A node connects and sends ``("join", versions, info, report)``. The answer is ``("joined", number, epoch, nodes,
heads)`` or ``("refused", code, text)``. For the code "not_leader", the text is the address of the leader. For
the other codes, it is a message for the user: "removed", "version", "invalid", and "unable" if the log cannot store
the node now.

- Both sides then send messages (`wire.messages`). A message that must not be lost comes as ``("keep", n, message)``.
  The head answers ``("ack", n)`` when all commands of the message are committed.
- Each batch to a node starts with ``("epoch", n)``. A node ignores the batches of a former leader.
- A node is removed after `NODE_TIMEOUT_S` without a message. If the node is still connected and its address
  accepts connections, it counts as hung, and the limit is `HUNG_S`. A removed node that connects again is refused with
  "removed".
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from rustray.clusters.daemon import Ticks
from rustray.head import nodes
from rustray.head.commands import NODE_LEFT
from rustray.head.commits import Log
from rustray.head.control_plane import Head
from rustray.head.metrics import History
from rustray.wire.builds import version_mismatch
from rustray.wire.frames import Message
from rustray.wire.messages.tables import JOIN, LINK_TO_HEAD, NODE_TO_HEAD
from rustray.wire.schema import FieldError, check_message
from rustray.wire.security import split_address

if TYPE_CHECKING:
    from rustray.wire.channels import Channel

log = logging.getLogger(__name__)

BEAT_S = 0.5
IDLE_BEAT_S = 1.0
"""The time between two heartbeats of a single head while the cluster is idle. Each heartbeat costs 1 ms of CPU time."""
PROBE_S = 1.0
"""Maximum time in seconds until a connection is accepted, and the time between two attempts."""


async def accepts_connections(address: str) -> bool:
    try:
        async with asyncio.timeout(PROBE_S):
            _reader, writer = await asyncio.open_connection(*split_address(address))
    except (OSError, TimeoutError):
        return False
    writer.close()
    return True


@dataclass(eq=False, slots=True)
class _Connection:
    """The connection of one node. `received` and `closed` are times."""

    name: str
    address: str
    channel: Channel
    received: float
    number: int = 0
    closed: float | None = None
    out: list[Message] = field(default_factory=list)


class NodeConnections:
    """The connections of all nodes while this head is the leader. For the parameters see `Head`.

    Nodes receive `heads`, the addresses of all heads, when they join.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        log: Log,
        epoch: int,
        heads: list[str],
        history: History | None = None,
        probe: Callable[[str], Awaitable[bool]] = accepts_connections,
    ) -> None:
        self._loop = loop
        self._heads = heads
        self._connections: dict[str, _Connection] = {}
        self._joining: set[Channel] = set()
        self._last_beat = 0.0
        self._last_tick = loop.time()
        idle_s = BEAT_S if len(heads) > 1 else IDLE_BEAT_S
        self._ticks = Ticks(loop, self._tick, self._is_idle, lambda: self.head.tick(), idle_s)
        self._probes = Probes(loop, probe)
        self.head = Head(
            loop.time,
            time.time,
            log,
            epoch,
            may_grow=True,
            history=history,
            wake_at=self._ticks.wake_at,
            accepts_connections=self._probes.answer,
            disconnect=self._disconnect,
        )
        self._ticks.start()

    # -- joining ---------------------------------------------------------------------------------------

    def on_channel(self, channel: Channel, hello: Message) -> None:
        versions = hello[1] if len(hello) > 1 else None
        if problem := version_mismatch(versions, "node"):
            self._refuse(channel, "version", problem)
            return
        try:
            JOIN.check(hello[1:])
        except FieldError as error:
            self._refuse(channel, "invalid", f"The head refused this node: {error}.")
            return
        _join, _versions, info, report = hello
        name = info["name"]
        connection = _Connection(name, info.get("address", ""), channel, self._loop.time())

        def joined(number: int) -> None:
            self._joining.discard(channel)
            previous = self._connections.get(name)
            if previous is not None:
                previous.channel.close()
            connection.number = number
            self._connections[name] = connection
            members = [
                (node.number, node.name, node.address)
                for node in self.head.state.nodes.values()
                if node.removed is None
            ]
            self._send(connection, ("joined", number, self.head.epoch, members, self._heads))

        def refused(result: dict[str, Any]) -> None:
            self._joining.discard(channel)
            code = "removed" if result.get("error") in ("node_removed", "node_exists") else "unable"
            self._refuse(channel, code, result.get("message", ""))

        self._joining.add(channel)
        channel.on_messages = lambda messages: self._on_messages(connection, messages)
        channel.on_closed = lambda reason: self._on_closed(connection, reason)
        self.head.members.on_node_up(
            name,
            info["resources"],
            info["labels"],
            info,
            lambda message: self._send_order(connection, message),
            joined,
            refused,
            report,
        )

    def _refuse(self, channel: Channel, code: str, text: str) -> None:
        channel.send(("refused", code, text))
        channel.close()

    # -- messages --------------------------------------------------------------------------------------

    def _send(self, connection: _Connection, message: Message) -> None:
        if not connection.out:
            self._loop.call_soon(self._flush, connection)
        connection.out.append(message)

    def _send_order(self, connection: _Connection, message: Message) -> None:
        self._ticks.on_event()
        self._send(connection, message)

    def _flush(self, connection: _Connection) -> None:
        messages, connection.out = connection.out, []
        if not self.head.commits.closed:
            connection.channel.send(("epoch", self.head.epoch), *messages)

    def _on_messages(self, connection: _Connection, messages: list[Message]) -> None:
        connection.received = self._loop.time()
        for message in messages:
            if self.head.commits.closed or self._connections.get(connection.name) is not connection:
                return
            self._on_message(connection, message)

    def _on_message(self, connection: _Connection, message: Message) -> None:
        number, declared = 0, NODE_TO_HEAD
        if message[0] == "keep" and len(message) == 3 and type(message[1]) is int:
            _op, number, message = message
        elif message[0] in LINK_TO_HEAD:
            declared = LINK_TO_HEAD
        try:
            check_message(declared, message)
        except FieldError as error:
            self.head.refuse(connection.name, message, error)
            if number:
                self._send(connection, ("ack", number))  # otherwise the node would send it again and again
            return
        if number:
            operation = f"node{connection.number}.{number}"
            self.head.receive(
                connection.name, message, operation, lambda: self._send(connection, ("ack", number))
            )
        elif declared is NODE_TO_HEAD:
            self.head.receive(connection.name, message)
        elif message[0] == "leaving":
            self._remove(connection, NODE_LEFT)
        elif message[0] == "heartbeat_echo":
            self.head.metrics.head_rtt[connection.name] = connection.received - message[1]

    # -- timeouts --------------------------------------------------------------------------------------

    def _on_closed(self, connection: _Connection, reason: str) -> None:
        if connection.closed is None:
            log.info("the connection to %s has closed: %s", connection.name, reason)
            connection.closed = self._loop.time()

    def _remove(self, connection: _Connection, cause: str) -> None:
        if self._connections.pop(connection.name, None) is connection:
            log.warning("removed %s: %s", connection.name, cause)
            connection.channel.close()
            self.head.members.on_node_lost(connection.name, cause)

    def _disconnect(self, name: str, cause: str) -> None:
        connection = self._connections.get(name)
        if connection is not None:
            self._remove(connection, cause)

    def _is_idle(self) -> bool:
        """Whether one tick for each heartbeat is enough. Ticks are more frequent while a node is silent."""
        now = self._loop.time()
        are_alive = all(now - node.received < 1.5 * IDLE_BEAT_S for node in self._connections.values())
        return are_alive and self.head.is_idle

    def _tick(self) -> None:
        now = self._loop.time()
        timeout = nodes.NODE_TIMEOUT_S
        was_stopped = now - self._last_tick > timeout / 2
        self._last_tick = now
        beat = now - self._last_beat >= 0.9 * BEAT_S
        if beat:
            self._last_beat = now
        for connection in list(self._connections.values()):
            if was_stopped:
                # This process did not run for a while. It has not read the latest messages of the nodes yet.
                connection.received = max(connection.received, now - timeout / 2)
            silence = now - connection.received
            if self._is_lost(connection, silence):
                problem = "no message" if connection.closed is None else "no connection"
                self._remove(connection, f"{problem} for {silence:.1f} s")
            elif beat and connection.closed is None:
                self._send(connection, ("heartbeat", now))
        self.head.tick()

    def _is_lost(self, connection: _Connection, silence: float) -> bool:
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
        for channel in (*self._joining, *(each.channel for each in self._connections.values())):
            channel.close("this head is no longer the leader")
        self._joining.clear()
        self._connections.clear()


class Probes:
    """Finds out whether a silent node is hung or gone, without blocking.

    A hung node still accepts connections: its machine is busy, swaps memory, or has stopped the process.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, probe: Callable[[str], Awaitable[bool]]) -> None:
        self._loop = loop
        self._probe = probe
        self._answers: dict[str, tuple[float, bool]] = {}
        self._running: dict[str, asyncio.Task[None]] = {}

    def answer(self, address: str) -> bool | None:
        """Return whether the address accepts connections, or None if that is not known yet. Call it again later."""
        if not address:
            return False
        answered, answer = self._answers.get(address, (float("-inf"), None))
        age = self._loop.time() - answered
        if age > PROBE_S and address not in self._running:
            self._running[address] = self._loop.create_task(self._run(address))
        return answer if age < 3 * PROBE_S else None

    async def _run(self, address: str) -> None:
        start = self._loop.time()
        try:
            answer = await self._probe(address)
            now = self._loop.time()
            if answer or now - start < 2 * PROBE_S:  # otherwise this process was stopped during the attempt
                self._answers[address] = now, answer
        finally:
            del self._running[address]

    def close(self) -> None:
        for task in self._running.values():
            task.cancel()
