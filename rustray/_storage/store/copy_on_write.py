"""Writable views of a block. A view never changes, except by writes through the view itself.

Each view is a new private mapping (MAP_PRIVATE) of its block. Reading shares the pages with all other views, and a
write copies the page that it touches. Linux can report whether a view was written to (`origin_of`). That saves the
comparison of a large array with its block.

The unwritten pages of a view show the block itself. So the node must not reuse the block while a mapping exists:

1. A client reports when its last view of a block is gone. Until then, the block stays.
2. Sometimes no such report can come: the session has ended, or a forked process has inherited the view. Then the node
   *retires* the block, and nothing is ever written to this range again. The node closes the segment when its other
   blocks are gone, and the system frees it with the last mapping.

One hole remains: Python is not notified if C code forks, and the child continues without `exec`.
"""

import ctypes
import itertools
import mmap
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any, ClassVar, NamedTuple

from rustray._base.system.buffers import address_of
from rustray._base.system.files import uncounted_read
from rustray._base.system.mappings import MAX_MAPPINGS, is_unwritten, map_private, unmap

MAX_VIEWS = MAX_MAPPINGS * 3 // 4
"""If a process has this many views, further views are copies."""
MAX_SMALL_VIEWS = MAX_MAPPINGS // 2
"""The same limit for a view of less than SMALL_BYTES. So small views leave space for large ones."""
SMALL_BYTES = 1 << 20

OnRelease = Callable[[bool], object]
"""Called with whether a forked process may still have the view."""


def private_view(fd: int, offset: int, size: int, on_release: OnRelease) -> memoryview:
    """Return a writable view of a range of a file. The view does not need `fd` to stay open.

    `on_release` is called once, when the view and everything made from it (slices, arrays) are gone. The call may come
    from any thread between any two instructions. It must not block, take a lock, or raise.
    """
    if len(_ViewMapping.addresses) < (MAX_SMALL_VIEWS if size < SMALL_BYTES else MAX_VIEWS):
        before = offset % mmap.PAGESIZE
        with suppress(OSError):  # the system allows no further mapping, so try a copy
            view = _ViewMapping(fd, offset - before, before + size, on_release)
            window = _window_type(size.bit_length()).from_address(view.address + before)
            window.view = view
            return memoryview(window).cast("B")[:size]
    try:
        return _copy(fd, offset, size)
    finally:
        on_release(False)  # noqa: FBT003


class MappedRange(NamedTuple):
    """The range of a file that some memory shows. `view` is a number that no other view of this process gets."""

    view: int
    file: tuple[int, int]  # the device and the inode
    offset: int
    size: int


def origin_of(buffer: memoryview) -> MappedRange | None:
    """Return the origin of a large buffer that is an unwritten part of a view. Return None in all other cases."""
    size = buffer.nbytes
    if size < SMALL_BYTES or not _ViewMapping.large:
        return None
    address = address_of(buffer)
    for start, whole in _ViewMapping.large.copy().items():
        if start <= address and address + size <= start + whole.size and is_unwritten(address, size):
            return whole._replace(offset=whole.offset + address - start, size=size)
    return None


def show_same_range(first: memoryview, second: memoryview) -> bool:
    """Return whether two buffers are known to be equal, because they are unwritten views of the same range."""
    if (ours := origin_of(first)) is None or (theirs := origin_of(second)) is None:
        return False
    return ours == theirs._replace(view=ours.view)


def has_views() -> bool:
    return bool(_ViewMapping.addresses)


def _copy(fd: int, offset: int, size: int) -> memoryview:
    copy = memoryview(bytearray(size))
    done = 0
    while done < size:
        piece = uncounted_read(fd, min(size - done, SMALL_BYTES), offset + done)
        if not piece:
            raise OSError(
                f"a file of the object store ends {size - done:,} bytes before the end of its object"
            )
        copy[done : done + len(piece)] = piece
        done += len(piece)
    return copy


class _Forks:
    """Counts the forks of this process. Other threads can run between the beginning of a fork and its end."""

    begun = ended = 0

    def begin(self) -> None:
        self.begun += 1

    def end(self) -> None:
        self.ended += 1

    def reset(self) -> None:
        self.ended = self.begun


_forks = _Forks()
os.register_at_fork(before=_forks.begin, after_in_parent=_forks.end, after_in_child=_forks.reset)


class _ViewMapping:
    """The mapping of one view. It exists as long as the view does."""

    __slots__ = ("_earlier_forks", "_on_release", "_size", "address")

    addresses: ClassVar[set[int]] = set()
    """The addresses of all views of this process."""
    large: ClassVar[dict[int, MappedRange]] = {}
    """The views with at least `SMALL_BYTES`, by their addresses."""
    _numbers = itertools.count()
    # `__del__` needs these, and the module's globals may be gone at exit.
    _unmap = staticmethod(unmap)
    _is_exiting = staticmethod(sys.is_finalizing)
    _forks = _forks

    def __init__(self, fd: int, offset: int, size: int, on_release: OnRelease) -> None:
        self._earlier_forks = _forks.ended
        self._on_release = on_release
        self._size = size
        self.address = map_private(fd, offset, size)
        self.addresses.add(self.address)
        if size >= SMALL_BYTES:
            file = os.fstat(fd)
            self.large[self.address] = MappedRange(
                next(self._numbers), (file.st_dev, file.st_ino), offset, size
            )

    def __del__(self) -> None:
        if hasattr(self, "address") and not self._is_exiting():
            self.addresses.discard(self.address)
            self.large.pop(self.address, None)
            self._unmap(self.address, self._size)
            self._on_release(not self._earlier_forks == self._forks.begun == self._forks.ended)


@cache
def _window_type(bits: int) -> Any:
    """Return a ctypes array type of 2**bits bytes. Creating a type is slow, so there is one for each power of two.

    The view is cut to the right size, so the end of the array is never accessed.
    """
    return type(f"_Window{bits}", (ctypes.c_ubyte * (1 << bits),), {"__slots__": ("view",)})
