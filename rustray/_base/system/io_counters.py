"""Counts the bytes that a process reads and writes, without the reads that are no data of a task.

Each such read must be hidden exactly once. Otherwise it would also hide the same amount of a task's own reads.
"""

import contextlib
import os
import threading
from collections.abc import Iterator
from typing import NamedTuple

from rustray._base.system.files import read_system_file

_OWN_BYTES = 512
"""The texts of the counters have fewer bytes."""
_ATTEMPTS = 5


class IoCounters(NamedTuple):
    read: int
    written: int


_uncounted_bytes = 0
_uncounted_threads: set[int] = set()
os.register_at_fork(after_in_child=_uncounted_threads.clear)


@contextlib.contextmanager
def uncounted_thread() -> Iterator[None]:
    """Hide all reads of this thread, which must end with the block."""
    _uncounted_threads.add(thread := threading.get_native_id())
    try:
        yield
    finally:
        _uncounted_threads.discard(thread)


def is_thread_uncounted() -> bool:
    return threading.get_native_id() in _uncounted_threads


def uncount(size: int) -> None:
    """Hide bytes that this thread has read."""
    global _uncounted_bytes
    if not is_thread_uncounted():
        _uncounted_bytes += size


def uncounted_read(fd: int, size: int, offset: int) -> bytes:
    """Do the same as `os.pread`, but hide the bytes."""
    data = os.pread(fd, size, offset)
    uncount(len(data))
    return data


def io_counters() -> IoCounters | None:
    """Return the bytes of the calls of `read` and `write` in this process, or None on systems without /proc."""
    try:
        after = _read_by_uncounted_threads()
        for _attempt in range(_ATTEMPTS):
            uncounted = _uncounted_bytes
            process = _read_counters("/proc/self/io")
            before, after = after, _read_by_uncounted_threads()
            if after - before < _OWN_BYTES:  # otherwise it is unknown whether `process` includes these bytes
                break
    except OSError:
        return None
    return process._replace(read=process.read - uncounted - after)


def _read_by_uncounted_threads() -> int:
    read = 0
    for thread in _uncounted_threads.copy():
        with contextlib.suppress(OSError):  # it has just ended
            read += _read_counters(_file_of(thread)).read
    return read


def bytes_read_by_thread() -> int:
    """Return the bytes of all calls of `read` in this thread, also the hidden ones. 0 if they are unknown."""
    try:
        return _counters_in(read_system_file(_file_of(threading.get_native_id()))).read
    except OSError:
        return 0


def _file_of(thread: int) -> str:
    return f"/proc/self/task/{thread}/io"


def _read_counters(path: str) -> IoCounters:
    text = read_system_file(path)
    uncount(len(text))
    return _counters_in(text)


def _counters_in(text: bytes) -> IoCounters:
    words = text.split()
    return IoCounters(read=int(words[1]), written=int(words[3]))  # "rchar" and "wchar" in proc_pid_io(5)
