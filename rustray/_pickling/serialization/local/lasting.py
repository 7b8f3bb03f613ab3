"""Gives the modules of a workspace the driver's edits. Like a kernel, a workspace never resets its modules."""

from __future__ import annotations

import importlib
from collections.abc import Collection, Sequence

from rustray._pickling.serialization.bindings import Bindings
from rustray._pickling.serialization.changes import content_hash
from rustray._pickling.serialization.local import homes, importer
from rustray._pickling.serialization.local.edits import Edit, difference, target_of
from rustray._pickling.serialization.local.layers import Layer, PackedModules, clear_caches, import_missing
from rustray._pickling.serialization.local.nodes import read_state


class LastingEdits:
    """The edits in a workspace. Its own changes stay, until the driver changes the same entry."""

    def __init__(self) -> None:
        self._layer = Layer(b"", frozenset())
        self._applied: dict[object, tuple[Edit, bytes]] = {}

    def use(self, packed: PackedModules) -> Layer:
        outdated = importer.use_sources(packed.sources)
        with importer.repeating_driver():
            for local in outdated:
                importlib.reload(local.module)
        import_missing(packed.imports)
        names = frozenset(packed.imports.names)
        if outdated or (packed.digest, names) != (self._layer.digest, self._layer.names):
            layer = Layer(packed.digest, names)
            self._update(layer, layer.load(packed), reloaded={id(local.module) for local in outdated})
            self._layer = layer
        return self._layer

    def _update(self, layer: Layer, edits: Sequence[Edit], reloaded: Collection[int]) -> None:
        scope = layer.scope
        wanted = {target_of(edit): (edit, _hash_of(edit)) for edit in edits}
        has_changed = False
        for target, (edit, _digest) in list(self._applied.items()):
            node = homes.nodes.get(id(edit.owner))
            if node is None or id(edit.owner) in reloaded:
                del self._applied[target]
            elif target not in wanted and node in scope.parents:  # the driver has reverted it
                del self._applied[target]
                has_changed = True
                for undo in difference(node.value, read_state(node.value, node.kind), node.state):
                    if target_of(undo) == target or None in (undo.key, edit.key):
                        undo.apply()
        for target, (edit, digest) in wanted.items():
            if target not in self._applied or self._applied[target][1] != digest:
                self._applied[target] = edit, digest
                has_changed = True
                edit.apply()
        if has_changed:
            clear_caches(scope, kept=())


def _hash_of(edit: Edit) -> bytes:
    return content_hash([type(edit).__name__, edit.value], Bindings(enters_modules=False))
