"""Lets the threads of a Dask worker take turns, if their tasks need different states of the same local modules.

The threads share one copy of each module, so they cannot have two values of `config.RATE` at once. Two tasks with such
a conflict are *rivals*.

1. A task keeps its turn while its code can run. It is paused only in a wait whose end RustRay controls, such as `get`.
   After any other wait, its code would continue with the values of a rival.
2. So a task may keep its turn while it waits for a rival in another way, for example for a future. The rival then fails
   after `BLOCKED_S`, instead of waiting for ever.
"""

from __future__ import annotations

import contextlib
import hashlib
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING
from weakref import WeakSet

from rustray._base.errors import RuntimeEnvSetupError
from rustray._base.system import interrupts
from rustray._base.system.processes import start_thread
from rustray._pickling.local_modules import layers
from rustray._pickling.local_modules.layers import Layer, PackedModules
from rustray._pickling.local_modules.nodes import ObjectNode, ObjectState

if TYPE_CHECKING:
    from rustray._pickling.copies import Copy

BLOCKED_S = 60.0
CHECK_S = 0.2

lock = threading.Condition(threading.RLock())
current: ContextVar[Turn | None] = ContextVar("turn", default=None)
"""The turn of the running task. It is None in a worker that runs one task at a time."""
_holders: list[Turn] = []
_paused: WeakSet[Turn] = WeakSet()


def _conflict(first: PackedModules, second: PackedModules) -> bool:
    """Return whether tasks with these modules cannot run at the same time."""
    if set(first.imports.names).isdisjoint(second.imports.names):
        return False
    if first.is_exclusive or second.is_exclusive:
        return True
    if first.digest == second.digest and bytes(first.sources) == bytes(second.sources):
        return False
    is_nested = _identity(first) in second.inherited or _identity(second) in first.inherited
    # An import would undo the edits for a moment.
    is_imported = all(name in sys.modules for name in (*first.imports.names, *second.imports.names))
    return not (is_nested and is_imported)


def _identity(modules: PackedModules) -> bytes:
    return hashlib.sha1(modules.digest + bytes(modules.sources), usedforsecurity=False).digest()


def inherited(names: Sequence[str]) -> frozenset[bytes]:
    """Return the identities of the running tasks' snapshots, or nothing if a task has changed the modules.

    A running task is about to take a new snapshot of the modules `names`, for a nested task. That snapshot contains the
    same edits in another pickle. With these identities, the nested task can still run beside the outer tasks.
    """
    holders = _holders.copy()
    if not all(layer.is_intact() for layer in set(_layers_of(holders))):
        return frozenset()
    claims = [modules for turn in holders for modules in turn._claims]
    # What a nested task has inherited says nothing about the modules that it does not use.
    ancestors = [modules.inherited for modules in claims if set(names).issubset(modules.imports.names)]
    return frozenset(map(_identity, claims)).union(*ancestors)


def _layers_of(turns: Iterable[Turn]) -> list[Layer]:
    own = [copy.layer for turn in turns for copy in turn.copies if copy.layer]
    return [*own, *(base for layer in own for base in layer.base)]


def layers_in_use() -> list[Layer]:
    return _layers_of([*_holders, *_paused])


class Turn:
    """The use of the worker process by one task or actor.

    Attributes
    ----------
    copies
        Its active snapshots.
    is_concurrent
        Whether it is a concurrent actor. It is not paused while any of its calls runs.
    may_wait
        Whether it may be waiting for another task, although it is not paused.
    on_blocked
        Receives the error of `wait` before it is raised.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.copies: list[Copy] = []
        self.is_concurrent = False
        self.may_wait = False
        self.on_blocked: Callable[[RuntimeEnvSetupError], object] = lambda _error: None
        self._calls = 0
        self._claims: list[PackedModules] = []
        self._saved: dict[ObjectNode, ObjectState] | None = None

    def wait(self, changed: threading.Condition, rivals: Callable[[], Sequence[Turn]], need: str) -> None:
        """Wait until there are no `rivals`. Raises RuntimeEnvSetupError if they may be waiting for this task."""
        since = time.monotonic()
        while ahead := rivals():
            if not all(rival.may_wait for rival in ahead):
                since = time.monotonic()
            elif time.monotonic() - since > BLOCKED_S:
                error = RuntimeEnvSetupError(
                    f"{self.name} cannot run in the same Dask worker as {ahead[0].name}, because it needs {need}. It "
                    f"has waited for {BLOCKED_S:g} seconds, but {ahead[0].name} may be waiting for it in turn. Make "
                    "such changes before you start both, or pass the values as arguments. In a task, wait with "
                    "rustray.get(), and not for futures or threads."
                )
                self.on_blocked(error)
                raise error
            interrupts.checkpoint()
            changed.wait(CHECK_S)

    def claim(self, modules: PackedModules) -> None:
        """Wait until no other task needs another state of these modules."""
        with lock:
            if not any(claimed is modules for claimed in self._claims):
                self._claims.append(modules)
            if self not in _holders or self._rivals(_holders):
                if not self.is_concurrent:
                    self.pause()
                self._hold()

    def _rivals(self, turns: list[Turn]) -> list[Turn]:
        def is_rival(other: Turn) -> bool:
            return any(_conflict(mine, theirs) for mine in self._claims for theirs in other._claims)

        return [other for other in turns if other is not self and is_rival(other)]

    def layers_of_others(self) -> list[Layer]:
        """Return the layers that other threads are using now."""
        return _layers_of(other for other in _holders if other is not self)

    def pause(self) -> None:
        """Let other tasks use the modules, because this task waits, perhaps for one of them."""
        if not self._claims:
            return
        with lock:
            if self in _holders:
                _holders.remove(self)
                _paused.add(self)
                lock.notify_all()

    def resume(self) -> None:
        if not self._claims:
            return
        with lock:
            if self not in _holders:
                self._hold()

    def _hold(self) -> None:
        self.wait(lock, lambda: self._rivals(_holders), "other values in the variables of a local module")
        self._take_modules()
        _paused.discard(self)
        if self not in _holders:
            _holders.append(self)

    def begin_call(self) -> None:
        """Hold the modules of a concurrent actor until `end_call`. Call that also if this method raises."""
        with lock:
            self._calls += 1
            self.resume()

    def end_call(self) -> None:
        with lock:
            self._calls -= 1
            if not self._calls:
                self.pause()

    def abandon(self) -> None:
        """End the turn of a task that cannot be stopped, and whose result nobody will receive."""
        # The caller must not wait for the lock, which a thread holds while it fetches a snapshot.
        if self in _holders:
            start_thread(self.pause, "rustray-turn")

    def close(self) -> None:
        with lock:
            self.pause()
            _paused.discard(self)

    def _take_modules(self) -> None:
        """Give the modules the state that this task has left them in."""
        for other in self._rivals(list(_paused)):
            if other._saved is None:
                other._saved = layers.read_states([copy.layer for copy in other.copies if copy.layer])
        if any(layer.is_removed for layer in _layers_of([self])) or self._saved is not None:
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
