"""Maps files into memory. Python's `mmap` is not used, because it keeps a file descriptor open for each mapping."""

import ctypes
import errno
import functools
import mmap
import os
import sys
import time

from rustray._base.system.files import uncounted_read
from rustray._base.system.memory import memory_file

HUGE_PAGE = 2 << 20
MAX_MAPPINGS = 65_530
"""The mappings that Linux allows one process by default (vm.max_map_count). Threads and `malloc` need some of them."""

_IS_LINUX = sys.platform == "linux"
_PROT_NONE = 0
_PROT_READ_WRITE = mmap.PROT_READ | mmap.PROT_WRITE
_MAP_FIXED = 0x10
# Without this flag, Linux refuses a private mapping that is larger than the memory. macOS never reserves memory.
_MAP_NORESERVE = getattr(mmap, "MAP_NORESERVE", 0x4000) if _IS_LINUX else 0
# Since Linux 5.14.
_MADV_POPULATE_READ = 22
_MADV_POPULATE_WRITE = 23
_MADV_COLLAPSE = 25  # since Linux 6.1; it works even if the system does not use huge pages for shared memory
_F_GET_SEALS = 1034
_MAP_FAILED = ctypes.c_void_p(-1).value
# The highest byte of an entry in the page map. A written page is in memory or in swap, and no longer belongs to a file.
_PRESENT = 0x80
_SWAPPED = 0x40
_OF_FILE = 0x20
_FLAGS_OF_PRIVATE_PAGES = [
    flags for flags in range(256) if flags & (_PRESENT | _SWAPPED) and not flags & _OF_FILE
]

_libc = ctypes.CDLL(None, use_errno=True)
_mmap = _libc.mmap
_mmap.restype = ctypes.c_void_p
_mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64]
unmap = _libc.munmap
unmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_madvise = _libc.madvise
_madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]
_mincore = _libc.mincore
_mincore.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_char_p]


def map_private(fd: int, offset: int, size: int) -> int:
    """Map a range that starts on a page, and return its address. A write copies the page. Raises OSError."""
    return _map_file(fd, offset, size, mmap.MAP_PRIVATE | _MAP_NORESERVE)


def is_unwritten(address: int, size: int) -> bool:
    """Return whether the system confirms that a range of a private mapping still shows the pages of its file.

    For 540 MB, this takes 0.01 s, and a comparison takes 0.3 s. Without such a confirmation, the caller must compare.
    """
    try:
        return _reports_writes() and not _has_private_page(address, size)
    except OSError:  # /proc may be missing or forbidden
        return False


def _has_private_page(address: int, size: int) -> bool:
    """Read the entries of these pages. The source is the manual page proc_pid_pagemap(5) of Linux."""
    first = address // mmap.PAGESIZE
    count = (address + size - 1) // mmap.PAGESIZE + 1 - first
    with open("/proc/self/pagemap", "rb", buffering=0) as file:
        entries = uncounted_read(file.fileno(), 8 * count, 8 * first)
    if len(entries) != 8 * count:
        raise OSError("the page map is incomplete")
    highest_bytes = entries[7::8] if sys.byteorder == "little" else entries[::8]
    return any(flags in highest_bytes for flags in _FLAGS_OF_PRIVATE_PAGES)


@functools.cache
def _reports_writes() -> bool:
    """Try the page map in this process. Sandboxes such as gVisor imitate Linux, and may report nothing."""
    if not _IS_LINUX:
        return False
    fd = memory_file("rustray-probe", 2 * mmap.PAGESIZE)
    try:
        read = map_private(fd, 0, 2 * mmap.PAGESIZE)
    finally:
        os.close(fd)
    written = read + mmap.PAGESIZE
    try:
        ctypes.string_at(read, 1)
        ctypes.memset(written, 1, 1)
        return _has_private_page(written, 1) and not _has_private_page(read, 1)
    finally:
        unmap(read, 2 * mmap.PAGESIZE)


def is_in_page_cache(fd: int, size: int) -> bool:
    """Return whether the system confirms that reading the first `size` bytes of a file would not use the disk."""
    try:
        return _reports_missing_pages() and _has_all_pages(fd, size)
    except OSError:  # not every file can be mapped
        return False


def _has_all_pages(fd: int, size: int) -> bool:
    flags = ctypes.create_string_buffer(-(-size // mmap.PAGESIZE))
    address = _map(0, size, _PROT_NONE, mmap.MAP_SHARED, fd, 0)
    try:
        return not _mincore(address, size, flags) and flags.raw.count(1) == len(flags)
    finally:
        unmap(address, size)


@functools.cache
def _reports_missing_pages() -> bool:
    """Try a file without pages. Sandboxes such as gVisor report that every page is in memory."""
    if not _IS_LINUX:
        return False
    fd = memory_file("rustray-probe", mmap.PAGESIZE)
    try:
        return not _has_all_pages(fd, mmap.PAGESIZE)
    finally:
        os.close(fd)


def can_use_huge_pages(fd: int) -> bool:
    """Return whether `SharedPages.use_huge_pages` can help. The file must be in memory: only such files have seals."""
    return _IS_LINUX and _libc.fcntl(fd, _F_GET_SEALS) >= 0


class SharedPages:
    """A shared mapping of a whole file. It is unmapped when nothing refers to it. Raises OSError if mapping fails."""

    # `__del__` needs these functions, and the module's globals may be gone at exit.
    _unmap = staticmethod(unmap)
    _is_exiting = staticmethod(sys.is_finalizing)
    _size = 0

    def __init__(self, fd: int, size: int) -> None:
        self.address = _map_file(fd, 0, size, mmap.MAP_SHARED)
        self._size = size

    def populate_or_raise(self, offset: int, size: int) -> None:
        """Map all pages of a range for writing, if the system can do that. Raises OSError if memory is short."""
        has_failed = _IS_LINUX and _madvise(self.address + offset, size, _MADV_POPULATE_WRITE)
        if has_failed and ctypes.get_errno() == errno.ENOMEM:
            raise OSError(errno.ENOMEM, f"cannot map {size:,} bytes of shared memory")

    def try_to_populate(self, offset: int, size: int) -> bool:
        """Map all pages of a range of a file in memory. Return whether it is certain that a write will succeed."""
        # _MADV_POPULATE_READ makes pages of shared memory writable too, twice as fast as _MADV_POPULATE_WRITE.
        return _IS_LINUX and not _madvise(self.address + offset, size, _MADV_POPULATE_READ)

    def use_huge_pages(self, offset: int, size: int) -> None:
        """Move a range into huge pages, for all processes. Blocks. The bytes stay the same, even after an error."""
        starts = [*range(-(-offset // HUGE_PAGE) * HUGE_PAGE, offset + size - HUGE_PAGE + 1, HUGE_PAGE)]
        for _attempt in range(10):  # a page cannot move while a reader is mapping or unmapping it
            starts = [
                start
                for start in starts  # one page at a time, because a process cannot end during this call
                if _madvise(self.address + start, HUGE_PAGE, _MADV_COLLAPSE)
                and ctypes.get_errno() == errno.EAGAIN
            ]
            if not starts:
                return
            time.sleep(0.02)

    def __del__(self) -> None:
        if self._size and not self._is_exiting():
            self._unmap(self.address, self._size)


def _map_file(fd: int, offset: int, size: int, flags: int) -> int:
    if not _IS_LINUX or size < 2 * HUGE_PAGE:
        return _map(0, size, _PROT_READ_WRITE, flags, fd, offset)
    # Huge pages need an aligned address. So reserve a larger range, map the file inside it, and return the rest.
    size = -(-size // mmap.PAGESIZE) * mmap.PAGESIZE
    start = _map(0, size + HUGE_PAGE, _PROT_NONE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, 0)
    before = (offset - start) % HUGE_PAGE
    try:
        address = _map(start + before, size, _PROT_READ_WRITE, flags | _MAP_FIXED, fd, offset)
    except OSError:
        unmap(start, size + HUGE_PAGE)
        raise
    if before:
        unmap(start, before)
    unmap(address + size, HUGE_PAGE - before)
    return address


def _map(address: int, size: int, protection: int, flags: int, fd: int, offset: int) -> int:
    mapped: int = _mmap(address, size, protection, flags, fd, offset)
    if mapped == _MAP_FAILED:
        error = ctypes.get_errno()
        raise OSError(error, f"cannot map {size:,} bytes: {os.strerror(error)}")
    return mapped
