"""`%%remote --setup`: a cell as a step of `rustray.setup`."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterable
from types import CodeType, FunctionType
from typing import TYPE_CHECKING

from rustray._api.setup import add_step
from rustray._base.errors import OptionError
from rustray._cells.code.cell_source import CellCode
from rustray._cells.kernel.cell import cell_id
from rustray._cells.kernel.cell_inputs import fetch_for_kernel, remind
from rustray._cells.kernel.setting_watch import listen_in
from rustray._cells.options import RemoteOptions
from rustray._integrations import worker_setup

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell


def run_setup_cell(shell: InteractiveShell, code: CellCode, number: int, options: RemoteOptions) -> None:
    """Run the cell in the notebook, and register it for the workers."""
    if options.given - {"setup", "name"}:
        raise OptionError("%%remote: --setup can only be combined with --name. Remove the other options.")
    fetch_for_kernel(shell, code.tree.body)
    remind(shell, code.reads)
    compiled = _compile(code.source, shell.compile.cache(code.source, number))
    listen_in(compiled, ast.parse(code.source), shell.user_ns)
    variables = _variables(shell, code.reads)

    def run_here() -> None:
        exec(compiled, shell.user_ns)
        variables.update(_variables(shell, [*code.reads, *code.binds]))  # `add_step` reads them afterwards

    # Without an id from the frontend, an edited cell is a further step. Workers then run both, as the notebook has.
    name = options.name or cell_id(shell) or code.source
    title = f"The setup cell {options.name or f'In[{number}]'}"
    # Snapshots and the cache find all that a function reads. The code of a module can be the body of a function.
    add_step(name, title, FunctionType(compiled, variables), run_here)


def _variables(shell: InteractiveShell, names: Iterable[str]) -> dict[str, object]:
    variables = {name: shell.user_ns[name] for name in names if name in shell.user_ns}
    return variables | {"__name__": "__main__", "get_ipython": worker_setup.get_ipython}


def _compile(source: str, file: str) -> CodeType:
    code: CodeType = compile(source, file, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    if code.co_flags & inspect.CO_COROUTINE:
        raise OptionError("%%remote: a cell with --setup cannot use `await`. Move that line to another cell.")
    return code
