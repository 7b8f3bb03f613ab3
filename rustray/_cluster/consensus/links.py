"""The TLS connections between heads. PySyncObj's poller serves them."""

from __future__ import annotations

import hmac
import marshal
import socket
import ssl
import struct
from collections.abc import Callable
from typing import TYPE_CHECKING

from rustray._base.wire.security import TLS_NAME
from rustray._cluster.consensus.tls import Contexts

# PySyncObj's POLL_EVENT_TYPE.
READ = 1
WRITE = 2
ERROR = 4

HANDSHAKE_TIMEOUT_S = 2.0
SILENCE_TIMEOUT_S = 3.0  # a peer that has sent nothing for this time is considered lost
PING_S = 0.5  # a ping is sent after this time without another message
BACKLOG_LIMIT = 64 << 20  # a peer with more unread bytes than this is considered lost

_READ_BYTES = 256 << 10
_TLS_RECORD_BYTES = 16 << 10  # `ssl` returns at most one record for each call


if TYPE_CHECKING:
    from pysyncobj.poller import Poller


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
        *,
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
        self.is_refused = False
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

    def refuse(self, error: Exception) -> None:
        """Close the connection because of the peer's data."""
        self.is_refused = True
        self.close(f"refused: {error}")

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
        except BlockingIOError, InterruptedError:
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
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError, InterruptedError:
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
            self.refuse(error)
            return
        self._write()
        if self._link.established and not was_established and not self.closed:
            self._on_open(self)
        for message in messages:
            if not self.closed:
                self._on_message(self, message)


# The protocol between two heads is TLS 1.3, in which both show a certificate: see `tls`. It carries frames. A frame
# consists of its length (4 bytes) and its data. The first frame of the dialer is the cluster's token, because several
# clusters may use the same certificates. All other frames contain marshalled plain values, and the listener decodes
# none of them before it has checked the token.

FRAME_BYTES = 1 << 20
_LENGTH = struct.Struct("<I")


class LinkRefused(Exception):
    """The peer does not belong to the cluster, or has sent invalid data."""


class SecureLink:
    """One end of a connection without its socket. `outgoing` contains the bytes to send.

    The link is `established` when the peer is authenticated.
    """

    def __init__(self, contexts: Contexts, token: str, dials: bool) -> None:
        self._token = token.encode()
        self._dials = dials
        self._from_peer = ssl.MemoryBIO()
        self._to_peer = ssl.MemoryBIO()
        self._has_handshake = False
        self._received = bytearray()  # decrypted bytes that are not a whole frame yet
        self.established = False
        self.outgoing = bytearray()
        if dials:
            self._tls = contexts.dialer.wrap_bio(self._from_peer, self._to_peer, server_hostname=TLS_NAME)
            self.receive(b"")  # the dialer begins the handshake
        else:
            self._tls = contexts.listener.wrap_bio(self._from_peer, self._to_peer, server_side=True)

    def send(self, message: object) -> None:
        """Encrypt a message of plain values and add it to `outgoing`. The link must be `established`."""
        assert self.established
        self._send_frame(marshal.dumps(message, 4))  # type: ignore[arg-type]

    def receive(self, data: bytes) -> list[object]:
        """Process received bytes. Return all messages that are complete now. Raises LinkRefused."""
        self._from_peer.write(data)
        try:
            self._decrypt()
        except ssl.SSLWantReadError:
            pass  # all bytes are processed
        except ssl.SSLCertVerificationError as error:
            raise LinkRefused(
                f"the peer has a different token or other certificates ({error.verify_message})"
            ) from None
        except ssl.SSLError as error:
            raise LinkRefused(f"TLS has failed ({error.reason})") from None
        self.outgoing += self._to_peer.read()
        messages = []
        for frame in self._take_frames():
            if self.established:
                messages.append(marshal.loads(frame))
            elif hmac.compare_digest(frame, self._token):
                self.established = True
            else:
                raise LinkRefused("the peer has a different token")
        return messages

    def _decrypt(self) -> None:
        """Continue the handshake, and then fill `_received`. Raises SSLWantReadError when it needs more bytes."""
        if not self._has_handshake:
            self._tls.do_handshake()
            self._has_handshake = True
            if self._dials:
                self._send_frame(self._token)
                self.established = True
        while data := self._tls.read(_TLS_RECORD_BYTES):
            self._received += data
        raise LinkRefused("the peer has ended its TLS session")

    def _send_frame(self, data: bytes) -> None:
        self._tls.write(_LENGTH.pack(len(data)) + data)
        self.outgoing += self._to_peer.read()

    def _take_frames(self) -> list[bytes]:
        """Remove the whole frames from `_received`, and return their data."""
        frames = []
        start = 0
        while len(self._received) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._received, start)
            if length > FRAME_BYTES:
                raise LinkRefused(f"a frame has {length} bytes, more than {FRAME_BYTES}")
            end = start + _LENGTH.size + length
            if end > len(self._received):
                break
            frames.append(bytes(self._received[start + _LENGTH.size : end]))
            start = end
        del self._received[:start]
        return frames
