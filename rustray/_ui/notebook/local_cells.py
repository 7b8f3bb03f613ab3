"""Follows the cells that run in the kernel, for the variables whose newest values are on the cluster."""

from __future__ import annotations

import re
import sys
from typing import TYPE_CHECKING

from rustray._runtime.console.tracebacks import running_shell
from rustray._ui.notebook.cell_source import CellCode, read_cell
from rustray._ui.notebook.variables.left_behind import LeftBehind, left_behind

if TYPE_CHECKING:
    from IPython.core.interactiveshell import ExecutionResult, InteractiveShell


def after_cell(result: ExecutionResult | None) -> None:
    """IPython calls this after each cell. There is no result if the shell was interrupted outside the cell's code."""
    if result is None or result.info is None:
        return
    shell = running_shell()
    table = left_behind(shell.user_ns)
    if hint := table.hint(result.error_in_exec):
        print(f"rustray: {hint}", file=sys.stderr)
    if code := _local_code(shell, table, result.info.raw_cell or ""):
        if reminder := table.reminder(code.reads):
            print(f"rustray: {reminder}", file=sys.stderr)
        if result.success:
            # The table itself sees a new object in a variable, but not a repeated `model = None`.
            table.forget(code.always_binds)
            table.note_edited(code.targets.edited)
    for cell in table.background():
        cell.compare(shell.user_ns)


def _local_code(shell: InteractiveShell, table: LeftBehind, source: str) -> CellCode | None:
    """Return the code of a cell that has run in the kernel, unless it cannot concern the table."""
    if not table.background() and not any(name in source for name in table.groups()):
        return None
    source = shell.transform_cell(source)
    if "%%remote" in source or re.search(r"run_cell_magic\(['\"]remote", source):
        return None
    try:
        return read_cell(source, "<cell>")
    except (SyntaxError, ValueError):  # the cell, or the argument of a magic, is not valid Python
        return None
