"""Lets the threads of a Dask worker take turns, if their tasks need different states of the same local modules."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING
from weakref import WeakSet

from rustray._pickling.serialization.local import layers
from rustray._pickling.serialization.local.layers import Layer, PackedModules
from rustray._pickling.serialization.local.nodes import Node, State

if TYPE_CHECKING:
    from rustray._pickling.serialization.copies import Copy

lock = threading.Condition(threading.RLock())
current: ContextVar[Turn | None] = ContextVar("turn", default=None)
"""None in a worker that runs one task at a time."""
_holders: list[Turn] = []
_paused: WeakSet[Turn] = WeakSet()
_yielding: WeakSet[Turn] = WeakSet()


def _conflict(first: PackedModules, second: PackedModules) -> bool:
    if set(first.imports.names).isdisjoint(second.imports.names):
        return False
    is_same = (first.digest, first.sources) == (second.digest, second.sources)
    return first.is_exclusive or second.is_exclusive or not is_same


def layers_in_use() -> list[Layer]:
    return [copy.layer for turn in (*_holders, *_paused) for copy in turn.copies if copy.layer]


class Turn:
    """The use of local modules by one task or actor. `copies` are its active snapshots."""

    def __init__(self) -> None:
        self.copies: list[Copy] = []
        self._claims: list[PackedModules] = []
        self._saved: dict[Node, State] | None = None

    def claim(self, modules: PackedModules) -> None:
        """Wait until no other task needs another state of these modules."""
        with lock:
            if not any(claimed is modules for claimed in self._claims):
                self._claims.append(modules)
            if self not in _holders or self._rivals(_holders):
                is_yielding = self in _yielding
                self.pause()
                self.resume()
                if is_yielding:
                    self._give_way()

    def _rivals(self, turns: list[Turn]) -> list[Turn]:
        def is_rival(other: Turn) -> bool:
            return any(_conflict(mine, theirs) for mine in self._claims for theirs in other._claims)

        return [other for other in turns if other is not self and is_rival(other)]

    def layers_of_others(self) -> list[Layer]:
        """Return the layers that other threads are using now."""
        return [copy.layer for other in _holders if other is not self for copy in other.copies if copy.layer]

    def pause(self) -> None:
        """Let other tasks use the modules, because this task waits, perhaps for one of them."""
        if not self._claims:
            return
        with lock:
            if self in _holders:
                _holders.remove(self)
                _paused.add(self)
                self._pass_on()

    def give_way(self) -> None:
        """Pause a task that will continue without a call of `resume`. It gets its modules back after each rival."""
        # The caller must not wait for the lock, which a thread holds while it fetches a snapshot.
        if self in _holders:
            threading.Thread(target=self._give_way, name="rustray-turn", daemon=True).start()

    def _give_way(self) -> None:
        with lock:
            self.pause()
            if self in _paused:
                _yielding.add(self)

    def resume(self) -> None:
        if not self._claims:
            return
        with lock:
            if self not in _holders:
                lock.wait_for(lambda: not self._rivals(_holders))
                self._take_modules()
                _paused.discard(self)
                _yielding.discard(self)
                _holders.append(self)

    def close(self) -> None:
        with lock:
            _yielding.discard(self)
            self.pause()
            _paused.discard(self)

    def _pass_on(self) -> None:
        for other in list(_yielding):
            if other._saved is not None and not other._rivals(_holders):
                other._take_modules()
        lock.notify_all()

    def _take_modules(self) -> None:
        """Give the modules the state that this task has left them in."""
        for other in self._rivals(list(_paused)):
            if other._saved is None:
                other._saved = layers.read_states([copy.layer for copy in other.copies if copy.layer])
        if any(copy.layer and copy.layer.is_removed for copy in self.copies) or self._saved is not None:
            others = self.layers_of_others()
            own: list[Layer] = []
            for copy in self.copies:
                if copy.modules is not None:
                    own.append(copy.use_layer([*others, *own]))
            if self._saved is not None:
                layers.write_states([layer for layer in own if layer not in others], self._saved)
            self._saved = None

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run code of this task or actor in this thread. It is paused afterwards."""
        token = current.set(self)
        try:
            self.resume()
            yield
        finally:
            current.reset(token)
            self.pause()
