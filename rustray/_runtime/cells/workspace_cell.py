"""Runs a cell with `-w` in one rank of its workspace."""

from __future__ import annotations

import builtins
import dis
import importlib
import sys
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any

from rustray._base import patches
from rustray._integrations.autoreload import autoreloaded
from rustray._pickling.serialization import modules
from rustray._pickling.serialization.copies import workspace_globals
from rustray._runtime.cells.variables import pickles
from rustray._runtime.cells.variables.digests import digest
from rustray._runtime.cells.variables.sharing import SHARED_NAME, report_separation
from rustray._runtime.cells.worker_cell import VALUE_NAME, compiled, execute, prepare_globals, show_figures
from rustray._runtime.cells.workspace_value import display_shell, pack_value
from rustray._runtime.workspaces import rank

AUTORELOAD_NAME = "__cell_autoreload__"
"""The variable with the modules to reload if their files have changed, because the notebook has `%autoreload`."""
SHELL_NAME = "__cell_shell__"
CHANGED = (
    "rustray: This cell has changed its copy of the notebook's `{0}`. The next cell gets a new copy, without the "
    "change. To keep a variable in the workspace, assign it there first, as in `x = x`."
)


class WorkspaceCell:
    """A cell with `-w`, as one rank runs it. The variables that it assigns stay in the workspace.

    `wanted` are the names of the option `-o`, and `waited_for` is whether the notebook waits for the cell.

    Attributes
    ----------
    results
        The value and the `wanted` variables, by their positions among the results of the task.
    """

    def __init__(
        self, source: str, file: str, wanted: Sequence[str], waited_for: bool, variables: dict[str, Any]
    ) -> None:
        self._autoreloaded = variables.pop(AUTORELOAD_NAME, ())
        variables |= pickles.load_waiting(variables, workspace_globals)
        self._shared = variables.pop(SHARED_NAME, ())
        rank.borrow(variables)
        prepare_globals(source, file, workspace_globals)
        if "get_ipython()" in source:  # all cells share one shell, which keeps its extensions
            shell = workspace_globals.setdefault(SHELL_NAME, workspace_globals["get_ipython"]())
            workspace_globals["get_ipython"] = shell.get_ipython
        # As in a kernel. SymPy's `init_printing` finds the formatters in this way.
        if not hasattr(builtins, "get_ipython"):
            patches.replace(builtins, "get_ipython", display_shell)
        self._code = compiled(source, file)
        self._wanted = wanted
        self._waited_for = waited_for
        self.results: dict[int, object] = {}

    def __call__(self, _element: object) -> None:
        report_separation(self._shared, workspace_globals)
        # Changes inside a module stay in the workspace.
        digests = {
            name: digest(value) for name, value in rank.borrowed.items() if not isinstance(value, ModuleType)
        }
        # Ordinary variables are faster, and are enough if the cell assigns no name of the notebook.
        stores = {step.argval for step in dis.get_instructions(self._code) if step.opname == "STORE_NAME"}
        local = workspace_globals if stores.isdisjoint(rank.borrowed) else rank.Assignments()
        try:
            rank.run_user_code(self._execute, local)
        finally:
            # A failed cell also returns its variables.
            self.results = {
                at: workspace_globals.get(name, rank.UNASSIGNED) for at, name in enumerate(self._wanted, 2)
            }
            value = workspace_globals.pop(VALUE_NAME, rank.UNASSIGNED)
            is_drawing = show_figures(value)
        self.results = {1: self._result(value, is_drawing), **self.results}
        if value is not None and value is not rank.UNASSIGNED:
            vars(builtins)["_"] = value  # as at Python's prompt
        own = rank.own_names()
        for name, before in digests.items():
            if name not in own and name in workspace_globals and digest(workspace_globals[name]) != before:
                print(CHANGED.format(name), file=sys.stderr)

    def _execute(self, local: Mapping[str, object]) -> None:
        names = set(self._autoreloaded)
        if SHELL_NAME in workspace_globals:
            names.update(autoreloaded(workspace_globals[SHELL_NAME], list(modules.recorded)))
        for module in modules.all_local():
            if module.name in names and modules.read_file(module.source.file) not in (
                None,
                module.source.text,
            ):
                importlib.reload(module.module)
        execute(self._code, workspace_globals, local)

    def _result(self, value: object, is_drawing: bool) -> object:
        # A variable of `-o` that no rank has gets the value. Then it must be the real value, or an error.
        may_be_assigned = any(name not in workspace_globals for name in self._wanted)
        if value is None or value is rank.UNASSIGNED or may_be_assigned:
            return value
        if self._waited_for and is_drawing:
            return None
        return pack_value(value, is_shown=self._waited_for)
