"""Notices that iterations collect something in a local module, where the notebook would never see it."""

from __future__ import annotations

import itertools
from collections.abc import Collection

from rustray._pickling import copies
from rustray._pickling.local_modules import origins
from rustray._pickling.local_modules.baseline import changed_states
from rustray._pickling.local_modules.nodes import Kind
from rustray._pickling.local_modules.own_changes import changes_since, is_counted
from rustray._values.shared_data import SharedData, data_in_modules
from rustray._values.watch import WatchedObject


class ModuleGuard:
    """The state of the local modules at the start of a loop, except for the `private` modules and their submodules."""

    def __init__(self, private: Collection[str]) -> None:
        self._private = tuple(f"{name}." for name in private)
        self._modules = copies.sent_modules()
        self._start = changed_states()
        self._has_loaded = False
        self._data = {
            data.label: WatchedObject(data.value) for data in data_in_modules() if _may_collect(data)
        }

    def collected(self) -> str:
        """Return the place of collected data, such as "fits.failed", or ""."""
        changes = changes_since(self._start) if self._modules else []
        if not self._has_loaded and any(change.is_loading for change in changes):
            # A function that loads a model may also count its calls. From now on, it only counts.
            self._has_loaded = True
            self._start = changed_states()
        places = [
            str(change.place)
            for change in changes
            if change.is_collected and change.place.module in self._modules
        ]
        places += [label for label, state in self._data.items() if state.has_changed()]
        return next((place for place in places if not place.startswith(self._private)), "")


def _may_collect(data: SharedData) -> bool:
    """The baseline shows the changes of most objects of the import. An array that is only overwritten is a buffer."""
    if (node := origins.nodes.get(id(data.value))) is not None and node.kind is not Kind.OPAQUE:
        return False
    if type(data.value) is itertools.count or is_counted(data.name, data.functions):
        return True
    return isinstance(data.value, list | dict | set) and not data.is_cache
