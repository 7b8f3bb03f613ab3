"""Follows the cells that run in the kernel, for the variables whose newest values are on the cluster."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from rustray._runtime.console.tracebacks import running_shell
from rustray._ui.notebook.cell_source import read_cell
from rustray._ui.notebook.variables.left_behind import left_behind

if TYPE_CHECKING:
    from IPython.core.interactiveshell import ExecutionResult


def after_cell(result: ExecutionResult | None) -> None:
    """IPython calls this after each cell. There is no result if the shell was interrupted outside the cell's code."""
    if result is None or result.info is None:
        return
    shell = running_shell()
    table = left_behind(shell.user_ns)
    if hint := table.hint(result.error_in_exec):
        print(f"rustray: {hint}", file=sys.stderr)
    source = result.info.raw_cell or ""
    has_names = any(name in source for name in table.groups())
    if not has_names or not result.success:
        return
    source = shell.transform_cell(source)
    if "%%remote" in source or "run_cell_magic('remote'" in source:
        return
    try:
        code = read_cell(source, "<cell>")
    except (SyntaxError, ValueError):  # the argument of a magic only looks like Python
        return
    # The table itself sees a new object in a variable, but not a repeated `model = None`.
    table.forget(code.always_binds)
    table.note_edited(code.targets.edited)
