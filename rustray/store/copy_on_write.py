"""Writable views of shared memory. A write is visible only in the view itself, and not in other views or processes.

A segment is mapped privately (MAP_PRIVATE). Reading costs the same as shared memory. A write copies the page that it
touches. Written pages are discarded before the same range is viewed again.

Two views of the same range at the same time need two mappings, because the views are independent. A third small view
is a copy.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import resource
import sys
import threading
from collections import deque
from collections.abc import Callable
from functools import cache
from typing import Any

COPY_BYTES = 1 << 20
"""A smaller range is copied if MAPPINGS mappings already show it."""
MAPPINGS = 2
MOST_MAPPINGS = 64
"""The limit for one segment. A process can have about 65,000 mappings."""

HUGE_PAGE = 2 << 20

_PAGE = mmap.PAGESIZE
_PROT_NONE, _MAP_FIXED = 0, 0x10
_MAP_NORESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000)
_HAS_PAGEMAP = sys.platform == "linux"
# The last byte of a page's entry in /proc/self/pagemap has 0x80 for a page in memory, 0x40 for a page in swap, and 0x20
# for a page of the file itself. A written page has one of the first two and not the third.
_NOT_WRITTEN = bytes(byte for byte in range(256) if byte & 0x20 or not byte & 0xC0)

_libc = ctypes.CDLL(None, use_errno=True)
_mmap = _libc.mmap
_mmap.restype = ctypes.c_void_p
_mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64]
_munmap = _libc.munmap
_munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
madvise = _libc.madvise
madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
_MAP_FAILED = ctypes.c_void_p(-1).value


class PrivateViews:
    """The writable views of one segment. Thread-safe. `fd` must stay open until `close`."""

    def __init__(self, fd: int, size: int) -> None:
        self._fd = fd
        self.size = size
        self._lock = threading.Lock()
        self._mappings: list[_Mapping] = []

    def view(self, offset: int, size: int, on_release: Callable[[], object]) -> memoryview:
        """Return a writable view of a range. Raises ValueError if the range is outside the segment.

        `on_release` is called once, when the view and everything made from it (slices, arrays) are gone. The call may
        come from any thread between any two instructions. It must not block, take a lock, or raise.
        """
        self._check(offset, offset + size)
        mapping = self._free_mapping(offset, size)
        if mapping is None:
            copy = memoryview(bytearray(size))
            done = 0
            while done < size:
                done += os.preadv(self._fd, [copy[done:]], offset + done)
            on_release()
            return copy
        window = _window_type(size.bit_length()).from_address(mapping.address + offset)
        # Store the number of page faults before the first write. An outdated number only causes a needless check.
        window.use = _Use(mapping, offset, size, mapping.faults or _page_faults(), on_release)
        mapping.faults = 0
        return memoryview(window).cast("B")[:size]

    def discard_written(self) -> None:
        """Free the memory of pages that were written in views that are gone."""
        if any(mapping.released for mapping in self._mappings):
            with self._lock:
                for mapping in self._mappings:
                    mapping.settle()

    def close(self) -> None:
        """Allow no new views. Live views stay valid."""
        self._mappings = []

    def _check(self, start: int, end: int) -> None:
        if self._fd < 0:
            raise ValueError("the mapping of the segment is closed")
        if not 0 <= start <= end <= self.size:
            raise ValueError(
                f"bytes {start} to {end} are outside of the segment, which has {self.size} bytes"
            )

    def _free_mapping(self, offset: int, size: int) -> _Mapping | None:
        with self._lock:
            for mapping in self._mappings:
                if mapping.released:
                    mapping.settle()
                if offset not in mapping.used:
                    mapping.used.add(offset)
                    return mapping
            count = len(self._mappings)
            if not _HAS_PAGEMAP or count >= (MAPPINGS if size < COPY_BYTES else MOST_MAPPINGS):
                return None
            try:
                mapping = _Mapping(self._fd, self.size)
            except OSError:  # too many mappings, or the system does not overcommit memory
                return None
            self._mappings.append(mapping)
            mapping.used.add(offset)
            return mapping


class Pages:
    """A mapping of a whole segment. It is unmapped when nothing refers to it. Raises OSError if mapping fails."""

    def __init__(self, fd: int, size: int, flags: int) -> None:
        self.size = 0  # nothing to unmap yet
        # `__del__` needs these functions, and the module's globals may be gone at exit.
        self._unmap: Callable[[int, int], int] = _munmap
        self.is_exiting: Callable[[], bool] = sys.is_finalizing
        # Huge pages need an aligned address. So reserve a larger range first, and map the segment inside it.
        self._start = _map(0, size + HUGE_PAGE, _PROT_NONE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1)
        self.size = size
        aligned = -(-self._start // HUGE_PAGE) * HUGE_PAGE
        self.address = _map(aligned, size, mmap.PROT_READ | mmap.PROT_WRITE, flags | _MAP_FIXED, fd)

    def __del__(self) -> None:
        if self.size and not self.is_exiting():
            self._unmap(self._start, self.size + HUGE_PAGE)


def _map(address: int, size: int, protection: int, flags: int, fd: int) -> int:
    mapped: int = _mmap(address, size, protection, flags, fd, 0)
    if mapped == _MAP_FAILED:
        error = ctypes.get_errno()
        raise OSError(error, f"cannot map {size:,} bytes: {os.strerror(error)}")
    return mapped


class _Mapping(Pages):
    """A private mapping.

    Attributes
    ----------
    used: offsets of the ranges that have a live view.
    faults: the number of page faults at the last `settle`, because counting them takes some microseconds.
    released: offset, size and earlier page faults of views that are gone. Filled by any thread, without the lock.
    """

    def __init__(self, fd: int, size: int) -> None:
        super().__init__(fd, size, mmap.MAP_PRIVATE | _MAP_NORESERVE)
        self.used: set[int] = set()
        self.released: deque[tuple[int, int, int]] = deque()
        self.faults = 0

    def settle(self) -> None:
        """Discard the pages that were written in released views, and make their ranges available again."""
        # Count the views before the page faults, because more views may be released now.
        count = len(self.released)
        self.faults = _page_faults()
        for _ in range(count):
            offset, size, faults = self.released.popleft()
            # The first write to a page is a page fault. Without new page faults, nothing was written.
            if self.faults != faults and _is_written(self.address + offset, size):
                madvise(self.address + offset, -(-size // _PAGE) * _PAGE, mmap.MADV_DONTNEED)
            self.used.discard(offset)


class _Use:
    """Exists as long as a view does. It keeps the mapping, and reports when the view is gone."""

    __slots__ = ("_mapping", "_on_release", "_range")

    def __init__(
        self, mapping: _Mapping, offset: int, size: int, faults: int, on_release: Callable[[], object]
    ) -> None:
        self._mapping = mapping
        self._range = offset, size, faults
        self._on_release = on_release

    def __del__(self) -> None:
        try:
            on_release = self._on_release
        except AttributeError:
            return  # __init__ was interrupted
        if not self._mapping.is_exiting():
            self._mapping.released.append(self._range)
            on_release()


@cache
def _window_type(bits: int) -> Any:
    """Return a ctypes array type of 2**bits bytes. Creating a type is slow, so there is one for each power of two.

    The view is cut to the right size, so the end of the array is never accessed.
    """
    return type(f"_Window{bits}", (ctypes.c_ubyte * (1 << bits),), {"__slots__": ("use",)})


def _page_faults() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt


def _is_written(address: int, size: int) -> bool:
    first, last = address // _PAGE, -(-(address + size) // _PAGE)
    try:
        with open("/proc/self/pagemap", "rb", buffering=0) as pagemap:
            entries = os.pread(pagemap.fileno(), (last - first) * 8, first * 8)
    except OSError:
        return True
    return len(entries) < (last - first) * 8 or bool(entries[7::8].translate(None, _NOT_WRITTEN))
