"""Notices what a cell has changed outside its variables, as `config.load()` or `os.chdir` do.

Such changes do not reach the notebook, so a message names them.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from types import ModuleType
from typing import Any

from rustray._base.system.modules import LAZY_IMPORT
from rustray._integrations import class_name
from rustray._pickling.serialization.local.baseline import changed_states
from rustray._pickling.serialization.local.edits import difference
from rustray._pickling.serialization.local.importer import working_directory
from rustray._pickling.serialization.local.nodes import Kind, ObjectNode, ObjectState, is_internal


class ProcessWatch:
    """Records the working directory, the local modules, the modules among a cell's variables, and the display settings.

    `get_ipython` is the variable of that name, which only a cell with magics has.
    """

    def __init__(self, variables: Mapping[str, object], get_ipython: object) -> None:
        self._display_hook = sys.displayhook  # outside a kernel, SymPy's `init_printing` replaces it
        self._shell: Any = getattr(get_ipython, "__self__", None)
        self._display_settings = self._read_display_settings()
        self._directory = working_directory()
        self._states = changed_states()
        # A reload gives a module a new spec.
        self._specs = {value: value.__spec__ for value in variables.values() if type(value) is ModuleType}

    def changes(self) -> set[str]:
        """Return expressions such as "config.RATE"."""
        names = {module.__name__ for module, spec in self._specs.items() if module.__spec__ is not spec}
        if working_directory() != self._directory:
            names.add("os.getcwd()")
        if sys.displayhook is not self._display_hook:
            names.add("sys.displayhook")
        if self._read_display_settings() != self._display_settings:
            names.add("get_ipython().display_formatter")
        states = changed_states()
        for node in self._states.keys() | states.keys():
            names.update(_variables(node, self._states.get(node, node.state), states.get(node, node.state)))
        return names

    def _read_display_settings(self) -> object:
        if class_name(type(self._shell)) != "rustray._integrations.ipython.CellShell":
            return None
        return self._shell.display_settings()


def _variables(node: ObjectNode, old: ObjectState, new: ObjectState) -> Iterator[str]:
    if old is new or not (edits := difference(node.value, old, new)):
        return
    if node.kind is Kind.MODULE:
        for edit in edits:
            name = str(edit.key)
            # An import adds a submodule to its package, and the first use of a lazy import replaces its variable.
            is_module = issubclass(type(new.attributes.get(name)), ModuleType)
            was_lazy = type(old.attributes.get(name)) is LAZY_IMPORT
            if not (is_internal(name) or is_module or was_lazy):
                yield f"{node.value.__name__}.{name}"
    elif node.module in sys.modules:
        # Most private containers are caches.
        for name, value in vars(sys.modules[node.module]).copy().items():
            if value is node.value and not name.startswith("_"):
                yield f"{node.module}.{name}"
