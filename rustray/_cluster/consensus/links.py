"""Authenticated and encrypted TCP connections between heads. PySyncObj's poller serves them."""

from __future__ import annotations

import hmac
import marshal
import os
import socket
import struct
from collections.abc import Callable
from hashlib import sha256
from typing import Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

# PySyncObj's POLL_EVENT_TYPE.
READ = 1
WRITE = 2
ERROR = 4

REFUSED = "refused"  # the first word of the reason if a connection was closed because of the peer's data
HANDSHAKE_TIMEOUT_S = 2.0
SILENCE_TIMEOUT_S = 3.0  # a peer that has sent nothing for this time is considered lost
PING_S = 0.5  # a ping is sent after this time without another message
BACKLOG_LIMIT = 64 << 20  # a peer with more unread bytes than this is considered lost

_HANDSHAKE_BYTES = 128  # the maximum size of one read from an unauthenticated peer
_READ_BYTES = 256 << 10


class Poller(Protocol):
    def subscribe(self, descr: int, callback: Callable[[int, int], None], eventMask: int) -> None: ...
    def unsubscribe(self, descr: int) -> None: ...


class PeerConnection:
    """A socket with its `SecureLink`. `peer` is the address of the other head; "" until it is known.

    `now` is the time of the current tick. `on_open` is called when the peer is authenticated, and `on_closed` exactly
    once, with the reason.
    """

    def __init__(
        self,
        poller: Poller,
        sock: socket.socket,
        link: SecureLink,
        now: float,
        on_open: Callable[[PeerConnection], None],
        on_message: Callable[[PeerConnection, object], None],
        on_closed: Callable[[PeerConnection, str], None],
        peer: str = "",
    ) -> None:
        self._poller = poller
        self._socket = sock
        self._fd = sock.fileno()
        self._link = link
        self._on_open = on_open
        self._on_message = on_message
        self._on_closed = on_closed
        self._mask = READ | WRITE | ERROR
        self.peer = peer
        self._now = now
        self.closed = False
        self.started = self._received_at = self._sent_at = now
        poller.subscribe(self._fd, self._on_event, self._mask)

    @property
    def backlog(self) -> int:
        """The number of unsent bytes."""
        return len(self._link.outgoing)

    def tick(self, now: float, was_paused: bool) -> None:
        """Close the connection after a timeout, or send a ping if necessary.

        If this process `was_paused`, the peer's silence counts from now.
        """
        self._now = now
        if was_paused:
            self._received_at = now
        if not self._link.established:
            if now - self.started > HANDSHAKE_TIMEOUT_S:
                self.close("the peer did not connect, or did not prove in time that it has the token")
        elif now - self._received_at > SILENCE_TIMEOUT_S:
            self.close(f"no data for {SILENCE_TIMEOUT_S:g} s")
        elif self.peer and now - self._sent_at > PING_S:
            self.send({"type": "ping"})

    def send(self, message: object) -> None:
        if self.closed or not self._link.established:
            return
        self._link.send(message)
        self._sent_at = self._now
        if self.backlog > BACKLOG_LIMIT:
            self.close("the peer does not read its data")
        else:
            self._write()

    def close(self, reason: str) -> None:
        if self.closed:
            return
        self.closed = True
        self._poller.unsubscribe(self._fd)
        self._socket.close()
        self._on_closed(self, reason)

    def _on_event(self, fd: int, mask: int) -> None:
        if self.closed:  # by another event of the same poll
            return
        if mask & READ:
            self._read()
        elif mask & ERROR:
            error = self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            self.close(f"connection error {error}")
        if mask & WRITE and not self.closed:
            self._write()

    def _write(self) -> None:
        outgoing = self._link.outgoing
        try:
            while outgoing:
                del outgoing[: self._socket.send(outgoing)]
        except (BlockingIOError, InterruptedError):
            pass  # the poller reports when the socket is writable
        except OSError as error:
            self.close(str(error))
            return
        mask = READ | ERROR | (WRITE if outgoing else 0)
        if mask != self._mask:
            self._mask = mask
            self._poller.subscribe(self._fd, self._on_event, mask)

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES if self._link.established else _HANDSHAKE_BYTES)
        except (BlockingIOError, InterruptedError):
            return
        except OSError as error:
            self.close(str(error))
            return
        if not data:
            self.close("the peer closed the connection")
            return
        self._received_at = self._now
        was_established = self._link.established
        try:
            messages = self._link.receive(data)
        except (LinkRefused, ValueError, EOFError, TypeError) as error:  # marshal raises the last three
            self.close(f"{REFUSED}: {error}")
            return
        self._write()
        if self._link.established and not was_established and not self.closed:
            self._on_open(self)
        for message in messages:
            if not self.closed:
                self._on_message(self, message)


# The protocol between two heads: both prove that they know the token, then they exchange encrypted frames.
#
#     dialer                                      listener
#     MAGIC, nonce d (32 bytes)           ->
#                                         <-      MAGIC, nonce l, HMAC(key, "listener" d l)
#     HMAC(key, "dialer" d l)             ->
#     frames                             <->      frames
#
# A frame consists of its length (4 bytes) and a ChaCha20-Poly1305 ciphertext of marshalled plain values. Each direction
# has its own key, derived from the token and both nonces. The cipher's nonce is the number of the frame. So attackers
# cannot read frames. If they create, change, repeat or drop frames, the receiver closes the connection.
#
# Data is decoded only after the handshake, and only from authenticated frames. Buffers are limited to `FRAME_BYTES`,
# and to less than 200 bytes during the handshake.

MAGIC = b"RRAFT\0\0\1"
FRAME_BYTES = 1 << 20
_NONCE = 32
_PROOF = sha256().digest_size
_LENGTH = struct.Struct("<I")
_COUNTER = struct.Struct("<4xQ")  # the 12 bytes of the cipher's nonce


class LinkRefused(Exception):
    """The peer does not know the token, or has sent invalid data."""


class SecureLink:
    """One end of a connection without its socket. `outgoing` contains the bytes to send."""

    def __init__(self, token: bytes, dials: bool) -> None:
        self._key = hmac.digest(token, b"rustray raft link", sha256)
        self._dials = dials
        self._nonce = os.urandom(_NONCE)
        self._received = bytearray()
        self._encryption: ChaCha20Poly1305 | None = None
        self._decryption: ChaCha20Poly1305 | None = None
        self._frames_sent = self._frames_received = 0
        self._expected_proof = b""
        self.established = False
        self.outgoing = bytearray(MAGIC + self._nonce if dials else b"")

    def send(self, message: object) -> None:
        """Encrypt a message of plain values and add it to `outgoing`. The link must be `established`."""
        assert self._encryption is not None
        data = self._encryption.encrypt(_COUNTER.pack(self._frames_sent), marshal.dumps(message, 4), None)  # type: ignore[arg-type]
        self._frames_sent += 1
        self.outgoing += _LENGTH.pack(len(data))
        self.outgoing += data

    def receive(self, data: bytes) -> list[object]:
        """Process received bytes. Return all messages that are complete now. Raises LinkRefused."""
        self._received += data
        if not self.established and not self._continue_handshake():
            return []
        messages = []
        start = 0
        while len(self._received) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._received, start)
            if length > FRAME_BYTES:
                raise LinkRefused(f"a frame has {length} bytes, more than {FRAME_BYTES}")
            end = start + _LENGTH.size + length
            if end > len(self._received):
                break
            messages.append(self._decrypt(bytes(self._received[start + _LENGTH.size : end])))
            start = end
        del self._received[:start]
        return messages

    def _decrypt(self, data: bytes) -> object:
        assert self._decryption is not None
        try:
            plain = self._decryption.decrypt(_COUNTER.pack(self._frames_received), data, None)
        except InvalidTag:
            raise LinkRefused("a frame was changed, repeated or dropped") from None
        self._frames_received += 1
        return marshal.loads(plain)

    def _continue_handshake(self) -> bool:
        """Process the next part of the handshake. Return whether it is complete."""
        if not self._expected_proof:
            if not MAGIC.startswith(self._received[: len(MAGIC)]):
                raise LinkRefused("the peer is not a head of this version of RustRay")
            # The dialer sends its proof only if the listener's proof is valid.
            if len(self._received) < len(MAGIC) + _NONCE + (_PROOF if self._dials else 0):
                return False
            self._take(len(MAGIC))
            self._derive_keys(self._take(_NONCE))
        if len(self._received) < _PROOF:
            return False
        if not hmac.compare_digest(self._take(_PROOF), self._expected_proof):
            raise LinkRefused("the peer has a different token")
        self.established = True
        return True

    def _derive_keys(self, nonce: bytes) -> None:
        """Derive the keys and proofs from both nonces, and add the proof of this head to `outgoing`."""
        nonces = self._nonce + nonce if self._dials else nonce + self._nonce
        derived = {
            label: hmac.digest(self._key, label + nonces, sha256)
            for label in (b"dialer", b"listener", b"to listener", b"to dialer")
        }
        own, other = (b"dialer", b"listener") if self._dials else (b"listener", b"dialer")
        self._encryption = ChaCha20Poly1305(derived[b"to " + other])
        self._decryption = ChaCha20Poly1305(derived[b"to " + own])
        self._expected_proof = derived[other]
        self.outgoing += derived[own] if self._dials else MAGIC + self._nonce + derived[own]

    def _take(self, count: int) -> bytes:
        taken = bytes(self._received[:count])
        del self._received[:count]
        return taken
