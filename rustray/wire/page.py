"""A page of shared memory between a worker and the client that holds its lease or calls its actor.

The worker writes the number of each task before it runs the task. The page keeps this number after the worker has
crashed. So the client knows which task was running, although the worker could no longer send a message.

    offset  bytes  content                                      written by
         0      8  number of the last started task, or 0        the worker
         8      8  process id of the worker, or 0               the worker
        16      1  1 if the values above may be outdated        the client's node, when the worker's node is gone

Numbers are little-endian. If the worker is on another node, a relay copies the first two values (`node.relays`).
"""

from __future__ import annotations

import mmap
import os
import struct

from rustray.system.memory import memory_file

_NUMBER = struct.Struct("<Q")
_STARTED_AT = 0
_PID_AT = 8
_OUTDATED_AT = 16


def new_page() -> int:
    """Create a page and return its file descriptor. The memory is freed when no process maps it."""
    return memory_file("rustray-page", mmap.PAGESIZE)


class LeasePage:
    """A mapped page. The caller closes `fd`, the descriptor from `new_page`. Clients cannot write to the page."""

    __slots__ = ("_memory",)

    def __init__(self, fd: int, writable: bool) -> None:
        prot = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
        self._memory = mmap.mmap(fd, mmap.PAGESIZE, prot=prot)

    @classmethod
    def received(cls, fd: int, writable: bool = False) -> LeasePage:
        """Map a page whose descriptor arrived with a message, and close the descriptor."""
        page = cls(fd, writable)
        os.close(fd)
        return page

    @property
    def started(self) -> int:
        """The number of the task that the worker started last, or 0."""
        number: int = _NUMBER.unpack_from(self._memory, _STARTED_AT)[0]
        return number

    def begin(self, number: int) -> None:
        _NUMBER.pack_into(self._memory, _STARTED_AT, number)

    @property
    def pid(self) -> int:
        """The process id of the worker, or 0 before it has started."""
        number: int = _NUMBER.unpack_from(self._memory, _PID_AT)[0]
        return number

    @pid.setter
    def pid(self, number: int) -> None:
        _NUMBER.pack_into(self._memory, _PID_AT, number)

    @property
    def is_outdated(self) -> bool:
        """Whether the worker's node is gone. The worker may have started more tasks than `started` shows."""
        return self._memory[_OUTDATED_AT] != 0

    def mark_outdated(self) -> None:
        self._memory[_OUTDATED_AT] = 1

    def close(self) -> None:
        self._memory.close()
