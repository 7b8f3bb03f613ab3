"""Compresses the batches of a channel between two machines with Zstandard, if this saves time.

It saves time if the link is much slower than the compression, and if a sample of the batch shrinks. Both are only
guesses, but a wrong guess costs only time.

A compressed batch is one frame of Zstandard, and the receiver knows it by the first four bytes. Other batches are sent
as they are, without a header, because adding one would copy them. If such a batch happens to begin with the same four
bytes, it is compressed too.
"""

import contextlib
import math

from rustray._base.wire.frames import InvalidFrame

IS_AVAILABLE = False
"""A Python can be built without Zstandard. Then its channels are not compressed."""
with contextlib.suppress(ImportError):
    from compression import zstd

    IS_AVAILABLE = True

MAGIC = b"\x28\xb5\x2f\xfd"
LEVEL = 1
MIN_BYTES = 4 << 10
SAMPLES = 4
SAMPLE_BYTES = 8 << 10
MAX_RATIO = 0.85
"""A sample must shrink to this share. Random floats shrink to 0.94, which is not worth the time."""
FAST_BYTES_PER_S = 40e6
"""Faster links are not compressed. One core compresses about 250 MB/s, so they would gain little. And a fast link
between busy machines may deliver only 60 MB/s. There, compression would take the CPU time that is already short."""
MEMORY_BYTES = 16 << 20
"""The speed of a link is measured over about this many bytes. It is more than the buffers of gRPC and TCP take."""
LATE_S = 0.1
"""A link is slow once it is this far behind a fast link."""
SLOW_BYTES = 64 << 20
"""A slow link is measured again after it has carried this many bytes. Compressed batches cannot show its speed, because
they hardly fill it."""


class Compression:
    """One end of a channel. If the link `is_slow`, as ssh always is, it is never measured."""

    def __init__(self, is_slow: bool) -> None:
        self._slow_bytes = math.inf if is_slow else 0.0
        self._late_s = 0.0
        """How much longer the recent batches took than on a fast link. It is negative on a faster link."""

    def pack(self, batch: bytes) -> bytes:
        if batch.startswith(MAGIC) or (len(batch) >= MIN_BYTES and self._slow_bytes > 0 and _shrinks(batch)):
            return zstd.compress(batch, LEVEL)
        return batch

    def on_written(self, size: int, seconds: float) -> None:
        """Record that writing `size` bytes took `seconds`. Small batches do not count toward the link's speed."""
        if self._slow_bytes > 0:
            self._slow_bytes -= size
        elif size >= MIN_BYTES:
            self._late_s = self._late_s * math.exp(-size / MEMORY_BYTES) + seconds - size / FAST_BYTES_PER_S
            if self._late_s > LATE_S:
                self._slow_bytes = SLOW_BYTES
                self._late_s = 0.0

    def unpack(self, batch: bytes, limit: int) -> bytes:
        """Raises InvalidFrame if the batch is damaged, or expands to more than `limit` bytes."""
        if not batch.startswith(MAGIC):
            return batch
        # The frame also states how much memory the decompressor must reserve.
        decompressor = zstd.ZstdDecompressor(
            options={zstd.DecompressionParameter.window_log_max: limit.bit_length()}
        )
        try:
            content = decompressor.decompress(batch, limit)
        except zstd.ZstdError as error:
            raise InvalidFrame(f"a compressed batch is damaged: {error}") from error
        if not decompressor.eof or decompressor.unused_data:
            raise InvalidFrame(f"a compressed batch is damaged, or expands to more than {limit} bytes")
        return content


def _shrinks(batch: bytes) -> bool:
    step = max(SAMPLE_BYTES, len(batch) // SAMPLES)
    sample = b"".join(batch[at : at + SAMPLE_BYTES] for at in range(0, len(batch), step))
    return len(zstd.compress(sample, LEVEL)) < MAX_RATIO * len(sample)
