"""Notices when objects refer to other objects than before. None of their code runs."""

from __future__ import annotations

import gc
from collections import OrderedDict
from collections.abc import Iterable, Sized
from itertools import chain
from types import CellType, FunctionType
from typing import Any

from rustray._pickling.integrations import cpython

_SEPARATOR = (object(),)
"""Without it, an entry could move from the end of one object to the start of the next one unnoticed."""


class Identities:
    """Records what some objects refer to. It keeps these entries alive, so that their addresses stay unique."""

    def __init__(self, objects: Iterable[Any]) -> None:
        fixed = []
        tables = []
        self._sized: list[Sized] = []
        self._holders: list[object] = []
        self._views: list[Iterable[object]] = []
        for value in objects:
            cls = type(value)
            if cls is FunctionType or cls is CellType:
                fixed.append(value)
            elif cls is list or cls is set:
                self._sized.append(value)
                if value:
                    self._holders.append(value)
            elif cls is not dict:
                self._holders += value, _SEPARATOR
            if issubclass(cls, dict):
                tables.append(value)
            if issubclass(cls, OrderedDict):
                self._views.append(OrderedDict.keys(value))
        if cpython.DICTS_HAVE_VERSIONS:
            self._fields = cpython.Fields(tables, fixed)
        else:
            self._fields = cpython.Fields((), fixed)
            self._sized += map(dict.keys, tables)
            for table in filter(dict.__len__, tables):
                self._views += dict.keys(table), dict.values(table)
        entries = self._entries()
        self._kept = entries, gc.get_referents(*fixed)
        self._state = self._read(entries)

    def _entries(self) -> tuple[object, ...]:
        entries = gc.get_referents(*self._holders)
        entries += chain.from_iterable(self._views)
        return tuple(entries)

    def _read(self, entries: tuple[object, ...]) -> object:
        return self._fields.read(), list(map(len, self._sized)), cpython.addresses(entries)

    def may_have_changed(self) -> bool:
        """The result is also True for some changes that were undone."""
        return self._state != self._read(self._entries())
