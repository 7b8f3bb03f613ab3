"""Copies the bytes of objects from the object store of one node to another.

The node that wants an object opens a bulk channel to the node that has it. All objects from there use this channel. So
large objects do not delay the ordered messages between the two nodes. Several objects take turns, one chunk at a time.
After a lost connection, a pull continues from its last byte.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from rustray._base.errors import RustRayError
from rustray._base.wire.messages import Message
from rustray._base.wire.messages.node_node import ChunksFailed, GetChunks, ObjectChunk
from rustray._cluster.node.neighbours import IDLE_S
from rustray._storage.store.shared_memory import SegmentFile

if TYPE_CHECKING:
    from rustray._base.wire.channels import Channel

CHUNK_BYTES = 4 << 20
AHEAD_BYTES = 2 << 20
"""The source reads the next chunk only if fewer bytes wait in the channel. So each chunk is sent while it is still in
the cache of the processor, and a small object does not wait behind many chunks. With a value below
`channels.LOW_WATER`, the channel would become idle between chunks."""
TRIES = 4
RETRY_S = 0.3

Place = tuple[SegmentFile, int, int]
"""segment, offset and size in bytes"""


class ObjectSender:
    """Sends objects of this node to one other node. `find` returns None if that node is not reading the object."""

    def __init__(self, channel: Channel, find: Callable[[bytes], Place | None]) -> None:
        self.channel = channel
        self._find = find
        self._turns: deque[GetChunks] = deque()
        channel.on_messages = self._on_messages
        channel.on_drained = self._send
        channel.on_closed = lambda _reason: self._turns.clear()

    def _on_messages(self, messages: list[Message]) -> None:
        self._turns += [message for message in messages if isinstance(message, GetChunks)]
        self._send()

    def _send(self) -> None:
        channel = self.channel
        turns = self._turns
        while turns and channel.backlog < AHEAD_BYTES and not channel.closed:
            turn = turns.popleft()
            place = self._find(turn.object)
            if place is None:
                channel.send(ChunksFailed(turn.number, "the node does not have this object"))
                continue
            segment, offset, size = place
            data = segment.read_chunk(offset + turn.start, min(CHUNK_BYTES, size - turn.start))
            channel.send_chunk(turn.number, data)
            turn.start += len(data)
            if turn.start < size:
                turns.append(turn)

    def sent_bytes(self) -> int:
        """Return the progress of the objects that are not sent completely."""
        return sum(turn.start for turn in self._turns)

    def close(self) -> None:
        self._turns.clear()
        self.channel.close()


@dataclass(slots=True)
class _Download:
    oid: bytes
    place: Place
    done: int = 0  # bytes that have arrived


_dials: set[asyncio.Task[None]] = set()
"""Running dials. A cancelled dial still closes its connection, possibly after its puller is gone. The event loop keeps
only weak references to its tasks."""


@dataclass(eq=False)
class Puller:
    """Fetches objects from one other node.

    `finished` is called with an object id, and with None or the reason of the failure. If `is_patient`, a pull
    survives any number of failed connections.
    """

    _loop: asyncio.AbstractEventLoop
    _dial: Callable[[], Awaitable[Channel]]
    _finished: Callable[[bytes, str | None], None]
    _is_patient: bool = False
    _pulls: dict[int, _Download] = field(default_factory=dict)
    _numbers: int = 0
    _failures: int = 0
    """Attempts in a row that have received no byte."""
    _channel: Channel | None = None
    _dialing: asyncio.Task[None] | None = None
    _idle_timer: asyncio.TimerHandle | None = None

    def pull(self, oid: bytes, place: Place) -> None:
        self._numbers += 1
        self._pulls[self._numbers] = _Download(oid, place)
        if self._channel is not None:
            self._channel.send(GetChunks(self._numbers, oid, 0))
        elif self._dialing is None:
            self._start_dialing()

    def received_bytes(self, oids: list[bytes]) -> int:
        """Return the progress of the unfinished pulls of these objects."""
        return sum(pull.done for pull in self._pulls.values() if pull.oid in oids)

    def _start_dialing(self) -> None:
        self._dialing = self._loop.create_task(self._connect())
        _dials.add(self._dialing)
        self._dialing.add_done_callback(_dials.discard)

    async def _connect(self) -> None:
        try:
            while self._pulls:
                try:
                    channel = await self._dial()
                except RustRayError as error:
                    self._on_failure(str(error))
                    await asyncio.sleep(RETRY_S)
                    continue
                self._on_open(channel)
                return
        finally:
            self._dialing = None

    def _on_open(self, channel: Channel) -> None:
        self._channel = channel
        channel.on_messages = self._on_messages
        channel.on_closed = lambda reason: self._on_closed(channel, reason)
        for number, pull in self._pulls.items():
            channel.send(GetChunks(number, pull.oid, pull.done))

    def _on_closed(self, channel: Channel, reason: str) -> None:
        if self._channel is channel:
            self._channel = None
            self._on_failure(reason)
            if self._pulls and self._dialing is None:
                self._start_dialing()

    def _on_failure(self, reason: str) -> None:
        self._failures += 1
        if self._failures >= TRIES and not self._is_patient:
            self._failures = 0
            self._end_all(f"it could not be fetched from another node: {reason}")

    def _on_messages(self, messages: list[Message]) -> None:
        self._failures = 0
        for message in messages:
            match message:
                case ChunksFailed(number, reason) if number in self._pulls:
                    self._end(number, reason)
                case ObjectChunk(number, data) if pull := self._pulls.get(number):
                    segment, offset, size = pull.place
                    segment.write_chunk(offset + pull.done, data)
                    pull.done += len(data)
                    if pull.done == size:
                        self._end(number, None)

    def _end(self, number: int, error: str | None) -> None:
        self._finished(self._pulls.pop(number).oid, error)
        if self._idle_timer is None:
            self._idle_timer = self._loop.call_later(IDLE_S, self._close_if_idle, self._numbers)

    def _close_if_idle(self, numbers: int) -> None:
        self._idle_timer = None
        if not self._pulls and numbers == self._numbers:
            self.abandon()
        elif self._channel is not None:
            self._idle_timer = self._loop.call_later(IDLE_S, self._close_if_idle, self._numbers)

    def _end_all(self, reason: str) -> None:
        for number in list(self._pulls):
            self._end(number, reason)

    def close(self, reason: str) -> None:
        """The other node is gone. All pulls fail with this reason."""
        self.abandon()
        self._end_all(reason)

    def abandon(self) -> None:
        """This node shuts down. Close the channel without reporting the pulls."""
        if self._dialing is not None:
            self._dialing.cancel()
        channel, self._channel = self._channel, None
        if channel is not None:
            channel.close()
