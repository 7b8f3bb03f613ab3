"""Keeps the workers of a loop close to the kernel that writes their values early. It has no I/O and no clock.

The kernel writes in order. So values wait behind a slow iteration, and also if the workers are faster than the kernel.
"""

from __future__ import annotations

import heapq
import math

WAITING_BYTES = 96 << 20
"""This many bytes may wait for the kernel, or one batch for each worker if that is more."""
ABSENT_S = 5.0
"""After this time without a call of the kernel, the workers continue without it."""


class EarlyValues:
    """The sizes of the finished values that the kernel has not written yet.

    Attributes
    ----------
    written
        The number of first elements that the kernel has written.
    is_writing
        Whether the kernel writes further values as they arrive.
    """

    def __init__(self) -> None:
        self.written = 0
        self.is_writing = False
        self._pieces: list[tuple[int, int]] = []  # a heap with the last index and the bytes of each piece
        self._bytes = 0

    def add(self, last_index: int, size: int) -> None:
        heapq.heappush(self._pieces, (last_index, size))
        self._bytes += size

    def horizon(self, *, workers: int, batch_bytes: int, silent_s: float) -> float:
        """Return the first index that must not start now. The kernel has asked for no report for `silent_s`."""
        while self._pieces and self._pieces[0][0] < self.written:
            self._bytes -= heapq.heappop(self._pieces)[1]
        limit = max(WAITING_BYTES, workers * batch_bytes)
        if self._bytes <= limit or not self.is_writing or silent_s > ABSENT_S:
            return math.inf
        # The kernel can write the waiting values only after all elements before them.
        return max(self._pieces)[0]
