"""Batches are compressed only between machines, and only if this saves time."""

from __future__ import annotations

import random

import pytest

from rustray.wire import channels, compression
from rustray.wire.channels import MAX_MESSAGE_BYTES, dial
from rustray.wire.compression import MAGIC, SLOW_BYTES, Compression, zstd
from rustray.wire.frames import InvalidFrame
from rustray.wire.messages.node_node import ObjectChunk
from tests.support.channel_ends import HELLO, SECURITY, TIMEOUT_S, End, Server, run, until

REPEATED = b"station 7,15.5\n" * 70_000
RANDOM = random.Random(0).randbytes(len(REPEATED))


def test_only_batches_that_shrink_are_compressed() -> None:
    link = Compression(is_slow=True)
    for batch in (RANDOM, REPEATED[:100], REPEATED[:1000] + RANDOM):
        assert link.pack(batch) is batch
    for batch in (REPEATED, RANDOM[:50_000] + REPEATED):
        assert len(link.pack(batch)) < len(batch) / 10


@pytest.mark.parametrize("batch", [b"", MAGIC, MAGIC + RANDOM, zstd.compress(REPEATED), REPEATED], ids=len)
@pytest.mark.parametrize("is_slow", [False, True])
def test_each_batch_arrives_unchanged(batch: bytes, is_slow: bool) -> None:
    link = Compression(is_slow)
    assert link.unpack(link.pack(batch), MAX_MESSAGE_BYTES) == batch


def test_compression_follows_the_speed_of_the_link() -> None:
    link = Compression(is_slow=False)
    size = 4 << 20
    link.on_written(size, size / 1e9)
    assert link.pack(REPEATED) is REPEATED
    link.on_written(size, size / 10e6)
    for _ in range(SLOW_BYTES // size):  # compressed batches leave at once, also on a slow link
        assert link.pack(REPEATED) is not REPEATED
        link.on_written(size, 0.0)
    assert link.pack(REPEATED) is REPEATED


def test_a_receiver_limits_the_expanded_size() -> None:
    link, packed = Compression(is_slow=True), zstd.compress(REPEATED)
    assert link.unpack(packed, len(REPEATED)) == REPEATED
    with pytest.raises(InvalidFrame, match="expands to more than"):
        link.unpack(packed, len(REPEATED) - 1)
    for damaged in (packed[:-1], packed + b"more", MAGIC + b"\xff" * 20):
        with pytest.raises(InvalidFrame, match="damaged"):
            link.unpack(damaged, len(REPEATED))


@pytest.mark.parametrize(
    "link", ["one machine", "network", "ssh to the server", "ssh to the gateway", "no library"]
)
def test_both_directions_are_compressed_between_machines(
    link: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    if "ssh" not in link:
        monkeypatch.setattr(compression, "LATE_S", -1.0)  # each link is slow
    if link in ("network", "no library"):
        monkeypatch.setattr(channels, "is_own_host", lambda _host: False)
    monkeypatch.setattr(compression, "IS_AVAILABLE", link != "no library")

    async def test() -> None:
        async with Server() as server:
            server.server.is_behind_ssh = link == "ssh to the gateway"
            via = server.address if link == "ssh to the server" else ""
            near = End(await dial(server.address, HELLO, SECURITY, TIMEOUT_S, via=via))
            (far,) = await until(lambda: server.ends)
            chunks = [RANDOM, *[REPEATED] * 8]
            for sender, receiver in ((near, far), (far, near)):
                for chunk in chunks:
                    sender.channel.send_chunk(1, chunk)
                await until(lambda: len(receiver.messages) == len(chunks) and not sender.channel.backlog)  # noqa: B023
                assert receiver.messages == [ObjectChunk(1, chunk) for chunk in chunks]
                is_compressed = sender.channel.sent < 2 * len(RANDOM)
                assert is_compressed is (link not in ("one machine", "no library"))
            near.channel.close()
            await near.channel.wait_closed()

    run(test, caplog)
