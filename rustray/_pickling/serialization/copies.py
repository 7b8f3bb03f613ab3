"""Loads snapshots in a worker.

A process has each module and class only once. So one `Copy` of a snapshot is active at a time. An *addition* is a
further snapshot, with the local modules of the code among the arguments of a call.
"""

from __future__ import annotations

import builtins
import importlib
import threading
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from rustray._pickling import serialization
from rustray._pickling.serialization import classes
from rustray._pickling.serialization.local import importer, layers
from rustray._pickling.serialization.local.layers import (
    LastingEdits,
    Layer,
    PackedModules,
    ReferenceUnpickler,
)


@dataclass
class Snapshot:
    """What a worker receives.

    Attributes
    ----------
    pieces, buffers
        The pickle of the value, followed by the pickle of the random generators.
    submodules
        The installed modules to import first.
    is_shared
        Whether tasks with other snapshots may run at the same time in the worker's process.
    """

    pieces: list[Any]
    buffers: list[Any]
    submodules: Sequence[str]
    local: PackedModules | None = None
    is_shared: bool = False


lasting: dict[str, Any] = {"__name__": "__main__", "__builtins__": builtins}
"""The global variables of the workspace that this process hosts."""


def find_lasting() -> dict[str, Any]:
    return lasting


def variables_of(module: str) -> dict[str, Any]:
    return vars(importlib.import_module(module))


_lock = threading.RLock()
_active: list[Copy] = []
"""The copy of the running task, followed by its additions."""
_is_actor = False
_workspace: LastingEdits | None = None


class Copy:
    """A worker's copy of a snapshot. Creating it makes it the active copy, or an addition to the active copy.

    `code` is a pickle of the `Snapshot`. With `is_fresh`, local modules lose what earlier tasks have loaded into them.
    Raises DeserializationError.

    Attributes
    ----------
    value
        The value that the driver has passed to `take`.
    generators
        The copies of `Taken.generators`.
    """

    value: Any
    generators: list[object]
    was_used = False

    def __init__(self, code: bytes, is_addition: bool = False, *, is_fresh: bool = False) -> None:
        snapshot: Snapshot = serialization.deserialize(code)
        self._is_addition = is_addition
        self._is_shared = snapshot.is_shared
        self._local = snapshot.local
        self._layer: Layer | None = None
        with _lock:
            self._make_room()
            if self._local is not None and _workspace is not None:
                self._layer = _workspace.use(self._local)
            elif self._local is not None:
                active = [copy._layer for copy in _active if copy._layer is not None]
                self._layer = layers.use(self._local, active, is_fresh=is_fresh)
            importer.import_all(snapshot.submodules, required=snapshot.submodules)
            unpickler = ReferenceUnpickler(
                snapshot.pieces, snapshot.buffers, self._layer.shared if self._layer else {}
            )
            with classes.recording() as self._updates:
                _large, self.value = unpickler.read()
            self.generators = unpickler.read()
            self._activate(updates=[])

    def _make_room(self) -> None:
        if not self._is_addition:
            leave()
            classes.forget_order()

    def _activate(self, updates: list[classes.Update]) -> None:
        _active.append(self)
        in_edits = self._layer.updates if self._layer else []
        if self._local and self._layer and self._layer.guard:
            if not self._is_addition:
                self._layer.guard.task_names.clear()
            self._layer.guard.task_names.update(self._local.task_names)
        if not self._is_addition:
            for update in (*in_edits, *updates):
                update()
            classes.pin([*in_edits, *self._updates])

    def enter(self, *, is_new_task: bool = False) -> bool:
        """Make this copy active again, with the changes that its tasks have made. Return False if it is out of date.

        The elements of a map share their changes of local modules. A new task does not get a changed setting.
        """
        if _active and _active[-1] is self and self._layer is None:
            return True
        with _lock:
            is_active = self in _active
            if is_active and not self._is_addition and not _is_actor:
                del _active[1:]
            if self._layer is not None and not _is_actor:
                # The copy of the task has already checked a layer that it shares with this addition.
                is_checked = self._is_addition and any(copy._layer is self._layer for copy in _active[:1])
                must_check = (is_new_task or not is_active) and not is_checked
                if self._layer.is_removed or (must_check and not self._layer.is_intact()):
                    self.leave()
                    return False
            if not is_active:
                self._make_room()
                self._activate(self._updates)
            return True

    def leave(self) -> None:
        if self in _active:
            _active.remove(self)


def leave() -> None:
    """Let no copy be active, so that nothing refers to its values any more. An actor keeps its copy."""
    with _lock:
        if not _is_actor:
            _active.clear()


def release() -> None:
    """Let this idle worker keep no stored objects and no open files."""
    with _lock:
        leave()
        layers.release()


def keep_changes() -> None:
    """In a workspace, the next copy replaces the variables that it has. All other changes of earlier copies stay."""
    global _is_actor, _workspace
    _is_actor = False
    _workspace = _workspace or LastingEdits()
    _active.clear()


def is_actor() -> bool:
    return _is_actor


def become_actor() -> None:
    """Let the active copy stay for the life of this process. Later copies of a class still update the class."""
    global _is_actor
    _is_actor = not (_active and _active[0]._is_shared)
    classes.pin([])
