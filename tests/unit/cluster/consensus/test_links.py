"""Links between heads: no data is decoded before the peer has proved the token, and changed frames are refused."""

from __future__ import annotations

import marshal
import random

import pytest

from rustray._cluster.consensus import links
from rustray._cluster.consensus.links import FRAME_BYTES, MAGIC, LinkRefused, SecureLink


def flow(source: SecureLink, target: SecureLink, chunk: int = 1 << 20) -> list[object]:
    """Transfer the outgoing bytes of `source` in chunks. Return the received messages."""
    data = bytes(source.outgoing)
    source.outgoing.clear()
    messages: list[object] = []
    for start in range(0, len(data), chunk):
        messages += target.receive(data[start : start + chunk])
    return messages


def established(token: bytes = b"token") -> tuple[SecureLink, SecureLink]:
    dialer, listener = SecureLink(token, dials=True), SecureLink(token, dials=False)
    flow(dialer, listener)
    flow(listener, dialer)
    flow(dialer, listener)
    assert dialer.established and listener.established
    return dialer, listener


@pytest.mark.parametrize("chunk", [1, 7, 1 << 20])
def test_messages_in_both_directions(chunk: int) -> None:
    dialer, listener = SecureLink(b"token", dials=True), SecureLink(b"token", dials=False)
    flow(dialer, listener, chunk)
    flow(listener, dialer, chunk)
    dialer.send({"type": "hello"})
    assert flow(dialer, listener, chunk) == [{"type": "hello"}]
    listener.send([1, b"two", (None, 3.5)])
    listener.send("more")
    assert flow(listener, dialer, chunk) == [[1, b"two", (None, 3.5)], "more"]


def test_both_sides_refuse_another_token() -> None:
    dialer, listener = SecureLink(b"token", dials=True), SecureLink(b"other", dials=False)
    flow(dialer, listener)
    with pytest.raises(LinkRefused, match="different token"):
        flow(listener, dialer)
    forged = SecureLink(b"wrong", dials=True)
    listener = SecureLink(b"token", dials=False)
    flow(forged, listener)
    forged.outgoing.clear()
    with pytest.raises(LinkRefused, match="different token"):
        listener.receive(bytes(32))


def test_a_reflected_proof_is_refused() -> None:
    dialer, listener = SecureLink(b"token", dials=True), SecureLink(b"token", dials=False)
    flow(dialer, listener)
    reply = bytes(listener.outgoing)
    with pytest.raises(LinkRefused):
        listener.receive(reply[-32:])


def test_unauthenticated_data_is_not_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(links.marshal, "loads", lambda data: pytest.fail("decoded"))
    rng = random.Random(5)
    for data in (b"GET / HTTP/1.1\r\n\r\n", rng.randbytes(500), MAGIC + rng.randbytes(500), bytes(100)):
        with pytest.raises(LinkRefused):
            SecureLink(b"token", dials=False).receive(data)
        with pytest.raises(LinkRefused):
            SecureLink(b"token", dials=True).receive(data)


def test_changed_repeated_and_missing_frames_are_refused() -> None:
    for spoil in (
        lambda one, two: one[:-1] + bytes([one[-1] ^ 1]),
        lambda one, two: one + one,
        lambda one, two: two,
        lambda one, two: two + one,
    ):
        dialer, listener = established()
        dialer.send("one")
        one = bytes(dialer.outgoing)
        dialer.outgoing.clear()
        dialer.send("two")
        with pytest.raises(LinkRefused, match="changed"):
            listener.receive(spoil(one, bytes(dialer.outgoing)))


def test_reflected_frames_are_refused() -> None:
    dialer, _listener = established()
    dialer.send("one")
    with pytest.raises(LinkRefused):
        dialer.receive(bytes(dialer.outgoing))


def test_a_frame_has_a_limit() -> None:
    _dialer, listener = established()
    with pytest.raises(LinkRefused, match="a frame has"):
        listener.receive((FRAME_BYTES + 1).to_bytes(4, "little"))


def test_each_link_has_its_own_keys() -> None:
    frames = []
    for _ in range(2):
        dialer, _listener = established()
        dialer.send("the same")
        frames.append(bytes(dialer.outgoing))
    assert frames[0] != frames[1]
    assert marshal.dumps("the same", 4) not in frames[0]
