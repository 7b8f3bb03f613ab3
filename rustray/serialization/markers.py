"""Keeps the identity of markers such as `MISSING = object()`, so that `is` works in tasks and for their results.

A marker that arrives twice in a process, for example with a function and as its argument, is one object there.
"""

from __future__ import annotations

import os
import sys
import threading
from collections.abc import Callable

_MIN_KEPT = 1000


class _Markers:
    """The markers that this process has sent or received. They have no weak references, so unused ones are searched."""

    def __init__(self) -> None:
        self._by_identity: dict[bytes, object] = {}
        self._identities: dict[int, bytes] = {}
        self._limit = _MIN_KEPT
        self._lock = threading.RLock()

    def identity_of(self, marker: object) -> bytes:
        with self._lock:
            return self._identities.get(id(marker)) or self._add(os.urandom(16), marker)

    def find(self, identity: bytes) -> object:
        with self._lock:
            if identity not in self._by_identity:
                self._add(identity, object())
            return self._by_identity[identity]

    def _add(self, identity: bytes, marker: object) -> bytes:
        markers = self._by_identity
        if len(markers) >= self._limit:
            markers[b""] = object()
            counts = {key: sys.getrefcount(markers[key]) for key in markers}
            for key in [key for key, count in counts.items() if count == counts[b""]]:
                self._identities.pop(id(markers.pop(key)), None)
            self._limit = max(_MIN_KEPT, 2 * len(markers))
        markers[identity], self._identities[id(marker)] = marker, identity
        return identity


_markers = _Markers()


def reduce_marker(marker: object) -> tuple[Callable[[bytes], object], tuple[bytes]]:
    return _marker, (_markers.identity_of(marker),)


def _marker(identity: bytes) -> object:
    return _markers.find(identity)
