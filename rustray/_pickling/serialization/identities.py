"""Notices when a container refers to other objects than before, in a few nanoseconds for each entry."""

from __future__ import annotations

import gc
from collections.abc import Iterable, Sequence, Sized
from itertools import chain


class Identities:
    """Records what some objects refer to. It keeps these entries alive, so that their addresses stay unique.

    Parameters
    ----------
    views
        Live views of built-in containers, such as a list or `dict.values(table)`.
    holders
        Other objects, such as functions. The garbage collector lists what they refer to, so none of their code runs.
    sized
        The containers whose lengths count. Without them, an entry could move to its neighbour unnoticed.
    """

    def __init__(
        self, views: Sequence[Iterable[object]], holders: Sequence[object] = (), sized: Sequence[Sized] = ()
    ) -> None:
        self._views = views
        self._holders = tuple(holders)
        self._sized = sized
        self._lengths = list(map(len, sized))
        self._entries = self._read()
        self._addresses = _addresses(self._entries)

    def _read(self) -> tuple[object, ...]:
        entries = gc.get_referents(*self._holders)
        entries += chain.from_iterable(self._views)
        return tuple(entries)

    def have_changed(self) -> bool:
        return self._lengths != list(map(len, self._sized)) or self._addresses != _addresses(self._read())


def _addresses(entries: tuple[object, ...]) -> bytes:
    """Return the `id` of each entry. CPython stores them behind the tuple's header, and a loop is 50 times slower."""
    import ctypes

    return ctypes.string_at(id(entries) + tuple.__basicsize__, len(entries) * tuple.__itemsize__)
