"""Runs the code of a cell in a worker. Workers import this module, so it does not import IPython."""

from __future__ import annotations

import ast
import builtins
import functools
import inspect
import linecache
import sys
import traceback
from collections.abc import Sequence
from types import CodeType
from typing import Any, NamedTuple

from rustray import serialization
from rustray.client.objects import ObjectRef
from rustray.client.records import VALUE, Packed
from rustray.errors import OptionError
from rustray.integrations.cell_settings import use_settings
from rustray.worker.channel import running
from rustray.worker.executor import PartialFailure
from rustray.worker.process_state import after_task

VALUE_NAME = "__cell_value__"
ELEMENT_NAME = "__cell_element__"
GLOBALS_NAME = "__cell_globals__"
"""The variable with a function. The cell uses the global variables of this function."""


def task(
    source: str,
    file: str,
    wanted: Sequence[str],
    target: str,
    names: PickledValue | dict[str, object],
    *element: object,
    settings: PickledValue | None = None,
    waited_for: bool = True,
) -> object:
    """Run a cell as a task. Return its value, or a tuple of its value and the `wanted` variables.

    `element` is assigned to the loop variable `target` of `--map`. If a notebook waits for the cell, the value does not
    contain parts of figures, see `show_figures`.
    """
    variables = names.open() if isinstance(names, PickledValue) else names
    space = getattr(variables.get(GLOBALS_NAME), "__globals__", {})
    # Classes of the notebook stay in this process, and their methods use `space`. Later tasks must not see what the
    # cell assigns. Functions in the result need the assigned values until the result is pickled.
    before = space.copy()
    after_task.append(lambda: space.update(before))
    own = space.keys() | _names_in_functions(_compiled(source, file))
    space.update(variables)
    space.pop(GLOBALS_NAME, None)
    if element:
        value = element[0].open() if isinstance(element[0], PickledValue) else element[0]
        space[ELEMENT_NAME] = value
        exec(_assignment(target, file), {"__builtins__": builtins}, space)
        del space[ELEMENT_NAME]
    value = None
    with use_settings({} if settings is None else settings.open()):
        try:
            value, variables = run(source, file, wanted, space)
        except BaseException as error:
            if wanted and not element:
                # As in a local cell, the notebook gets what the cell has assigned before the error.
                values = {index: space[name] for index, name in enumerate(wanted, 1) if name in space}
                raise PartialFailure(error, values) from None
            raise
        finally:
            is_drawing = show_figures(value)  # before the settings are reset
    for name in space.keys() - own:
        # Functions keep `space` until the next garbage collection, and this value may be large.
        del space[name]
    if waited_for and is_drawing:
        value = None
    return (value, *(variables[name] for name in wanted)) if wanted else value


def _names_in_functions(code: CodeType) -> set[str]:
    """Return the names that the functions and classes in this code use."""
    inner = [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return {name for each in inner for name in (*each.co_names, *_names_in_functions(each))}


def run(
    source: str, file: str, wanted: Sequence[str], names: dict[str, object]
) -> tuple[object, dict[str, object]]:
    """Execute `source` with these variables. `file` is the file name in tracebacks.

    Return the value of the last expression (None if the cell does not end with an expression), and {wanted: value}.
    """
    # Tracebacks are converted to text on the worker, and need the source lines there.
    linecache.cache[file] = (len(source), None, source.splitlines(keepends=True), file)
    code = _compiled(source, file)
    space = names
    space |= {"__name__": "__main__", "__builtins__": builtins}
    if "get_ipython()" in source:
        import IPython  # noqa: F401  # here, because it takes a second. The worker then imports its file for IPython

        from rustray.integrations.ipython import CellShell

        CellShell(space)
    pending = eval(code, space)
    if code.co_flags & inspect.CO_COROUTINE:
        import asyncio  # here: it takes 40 ms

        asyncio.run(pending)
    value = space.get(VALUE_NAME)
    if VALUE_NAME in space:
        space = {**dict.fromkeys(wanted, value), **space}
    missing = [name for name in wanted if name not in space]
    if missing:
        raise OptionError(
            f"%%remote -o {' '.join(missing)}: the cell has not assigned {' and '.join(missing)}."
        )
    return value, {name: space[name] for name in wanted}


def show_figures(value: object) -> bool:
    """Show the figures in the value. Also show and close all open figures, so that the kernel does not repeat them.

    Return whether the value contains only parts of figures.
    """
    if "matplotlib.figure" not in sys.modules:
        return False
    from rustray.integrations import matplotlib_backend

    try:
        try:
            matplotlib_backend.show_closed(value)
        finally:
            matplotlib_backend.show_open(running.get())
    except Exception:  # an error in matplotlib or in the user's artists: print it where the figure would be
        traceback.print_exc()
    return matplotlib_backend.is_drawing(value)


@functools.lru_cache(maxsize=8)
def _compiled(source: str, file: str) -> CodeType:
    """Compile the cell, so that it keeps the value of its last expression, unless a ";" follows.

    The elements of a `--map` share the result.
    """
    tree = ast.parse(source, file)
    if not source.rstrip().endswith(";") and tree.body and isinstance(last := tree.body[-1], ast.Expr):
        assignment = ast.Assign([ast.Name(VALUE_NAME, ast.Store())], last.value)
        tree.body[-1] = ast.fix_missing_locations(ast.copy_location(assignment, last))
    # As in a notebook, `await` is allowed outside functions.
    code: CodeType = compile(tree, file, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
    return code


@functools.lru_cache(maxsize=8)
def _assignment(target: str, file: str) -> CodeType:
    return compile(f"{target} = {ELEMENT_NAME}", file, "exec", dont_inherit=True)


class PickledValue(NamedTuple):
    """A small pickled value without refs in it."""

    packed: Packed

    def open(self) -> Any:
        if isinstance(self.packed, bytes):
            return serialization.deserialize(self.packed)
        return serialization.deserialize(*self.packed)


def value_or_ref(ref: ObjectRef) -> PickledValue | ObjectRef:
    """Return the value if it is small, is in this process and contains no refs. Otherwise return the ref."""
    entry = ref._entry
    if entry.state == VALUE and not entry.contains:
        return PickledValue(entry.payload)
    return ref
