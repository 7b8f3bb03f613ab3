"""Reads the memory of CPython's objects, to notice changes much faster than a loop can. It never writes."""

from __future__ import annotations

import functools
import struct
import sys
from collections.abc import Iterable
from types import CellType, FunctionType
from typing import Any

_WORD = struct.calcsize("P")
_HEADER = object.__basicsize__

DICTS_HAVE_VERSIONS = sys.version_info < (3, 13)
"""Whether each change of a dict increases a counter behind its length (PEP 509)."""


def addresses(entries: tuple[object, ...]) -> bytes:
    """Return the `id` of each entry."""
    import ctypes

    return ctypes.string_at(id(entries) + tuple.__basicsize__, len(entries) * _WORD)


class Fields:
    """Reads the versions of dicts, and all fields of functions and cells. It keeps these objects alive."""

    def __init__(
        self, tables: Iterable[dict[object, object]], fixed: Iterable[FunctionType | CellType]
    ) -> None:
        self._tables = list(tables)
        self._fixed = list(fixed)
        sizes = {id(table) + _HEADER + _WORD: 8 for table in self._tables}
        sizes |= {id(value) + _HEADER: type(value).__basicsize__ - _HEADER for value in self._fixed}
        start = end = min(sizes, default=id(self))
        layout = []
        for address, size in sorted(sizes.items()):
            layout.append(f"{address - end}x{size}s")  # `struct` skips the memory in between
            end = address + size
        self._layout = struct.Struct("".join(layout))
        self._start = start

    def read(self) -> bytes:
        # No variable may keep this array, because a debugger would try to read all of it.
        return b"".join(self._layout.unpack_from(_memory_type().from_address(self._start)))


@functools.cache
def _memory_type() -> Any:
    import ctypes

    return ctypes.c_char * sys.maxsize
