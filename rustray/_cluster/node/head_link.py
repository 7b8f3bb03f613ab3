"""The node's connection to the leading head: carries out what `HeadSession` decides."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Sequence
from math import inf
from typing import TYPE_CHECKING

from rustray._base import logs
from rustray._base.errors import RustRayError
from rustray._base.wire.channels import BuildRefused, Channel, ChannelRefused, Dial, TokenRefused, dial
from rustray._base.wire.messages import Message
from rustray._base.wire.messages.directions import HeadToNode, NodeToHead
from rustray._base.wire.messages.node_head import Joined
from rustray._base.wire.security import Security
from rustray._cluster.node import head_session as decided

if TYPE_CHECKING:
    from rustray._cluster.node.server import NodeProcess

log = logging.getLogger(__name__)

DIAL_S = 1.0
"""Seconds within which a head must accept a connection. Otherwise the node tries the next head."""


class HeadLink:
    """The channel to the head, and the timer of the `HeadSession`."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        node: NodeProcess,
        addresses: Sequence[str],
        security: Security,
        through: Dial | None = None,
    ) -> None:
        self._loop = loop
        self._node = node
        self._security = security
        self._open = through or dial
        self.session = decided.HeadSession(addresses, node.join_message)
        self._channel: Channel | None = None
        self._dialling: asyncio.Task[None] | None = None
        self._actions: deque[decided.Action] = deque()
        self._acting = False
        self._timer: asyncio.TimerHandle | None = None
        self._closed = False
        self._heard_at = time.time()

    @property
    def absent_s(self) -> float:
        """The seconds since the last message of a leader. They include a sleep, during which monotonic time stops."""
        return time.time() - self._heard_at

    def start(self) -> None:
        self._set_timer()

    def send(self, message: NodeToHead) -> None:
        self._act(self.session.send(message))

    def on_epoch(self, epoch: int) -> None:
        self.session.on_epoch(epoch)

    async def close(self) -> None:
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()
        if self._dialling is not None:
            self._dialling.cancel()
            await asyncio.wait((self._dialling,))
        if self._channel is not None:
            self._channel.close()
            await self._channel.wait_closed()

    def _tick(self) -> None:
        self._timer = None
        try:
            self._act(self.session.tick(time.monotonic()))
        finally:
            self._set_timer()

    def _set_timer(self) -> None:
        when = self.session.next_tick()
        if self._timer is not None:
            if self._timer.when() <= when:
                return
            self._timer.cancel()
        self._timer = None if self._closed or when == inf else self._loop.call_at(when, self._tick)

    def _act(self, actions: Sequence[decided.Action]) -> None:
        self._actions.extend(actions)
        if self._acting:
            return  # an action has called this method: the loop below also carries out the new actions
        self._acting = True
        try:
            while self._actions and not self._closed:
                self._do(self._actions.popleft())
        except BaseException:
            self._actions.clear()  # the error closes the channel of these actions
            raise
        finally:
            self._acting = False
            self._set_timer()

    def _do(self, action: decided.Action) -> None:
        match action:
            case decided.Dial(address):
                self._dialling = self._loop.create_task(self._dial(address))
            case decided.Send(messages):
                if self._channel is not None:
                    self._channel.send(*messages)
            case decided.Close():
                if self._dialling is not None:
                    self._dialling.cancel()
                if self._channel is not None:
                    self._channel.close()
                    self._channel = None
            case decided.DeliverMessage(message):
                self._node.from_head(message)
            case Joined(number, epoch):
                log.info("joined the head at %s as node %s, epoch %s", self.session.head, number, epoch)
                self._node.on_joined(action)
            case decided.Lost(reason):
                log.warning("lost the head: %s", reason)
                self._node.on_head_lost(reason)
            case decided.Removed(reason):
                log.error("the cluster has removed this node, so its workers and programs end: %s", reason)
                self._node.on_removed(reason)
            case decided.Refused(reason, differs):
                log.error("the cluster refused this node: %s", reason)
                self._node.on_refused(reason, differs)

    async def _dial(self, address: str) -> None:
        logs.debug("connecting to the head at %s", address)
        # The session creates the first message when the channel is open, because the report must be current.
        try:
            # Open a separate TCP connection. After a network failure, an existing connection may pause for as long as
            # the failure lasted, and the head would remove the node meanwhile.
            channel = await self._open(address, None, self._security, DIAL_S, bulk=True, accepts=HeadToNode)
        except ChannelRefused as error:
            differs = {TokenRefused: "token", BuildRefused: "version"}.get(type(error), "")
            self._act(self.session.on_refused(time.monotonic(), str(error), differs))
            return
        except RustRayError as error:
            logs.debug("cannot reach the head at %s: %s", address, error)
            self._act(self.session.on_unavailable(time.monotonic(), str(error)))
            return
        except Exception as error:
            # An unexpected error must not end the search for a head.
            log.exception("cannot connect to the head at %s", address)
            self._act(self.session.on_unavailable(time.monotonic(), f"{type(error).__name__}: {error}"))
            return
        self._channel = channel
        channel.on_messages = self._on_messages
        channel.on_closed = self._on_closed
        channel.send(self.session.on_open(time.monotonic()))

    def _on_messages(self, messages: list[Message]) -> None:
        self._act(self.session.on_messages(time.monotonic(), messages))
        if not self.session.trouble:
            self._heard_at = time.time()

    def _on_closed(self, reason: str) -> None:
        self._channel = None
        self._act(self.session.on_closed(time.monotonic(), reason))
