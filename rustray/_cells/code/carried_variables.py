"""Keeps a `--map` cell from carrying a variable from one element to the next, as the body of a loop can.

1. Each element begins without the variables that the cell assigns (`worker_cell`). So it reads its own value, or fails.
2. If the code shows that an element would fail in this way, the cell is refused before it runs.
3. What the cell loads under `if name is None:` stays in the worker, unless it depends on the element.
"""

from __future__ import annotations

import ast
import copy
import re
from collections.abc import Collection

from rustray._base.errors import OptionError
from rustray._cells.code.cell_source import CellCode
from rustray._cells.code.uses import Action, Use, Uses, find_uses
from rustray._cells.worker_cell import CARRIED

_IS_NONE = re.compile(r"(?<![\w.])(\w+) is None")
_LOOKED_UP = re.compile(r"'(\w+)' not in (?:globals|locals|vars|dir)\(\)")


def element_variables(code: CellCode, targets: set[str]) -> frozenset[str]:
    """Return the variables that each element assigns for itself. `targets` are the variables of `--map`.

    Raises OptionError if the cell reads one of them before any statement can have assigned it.
    """
    own = (assigned_variables(code.uses) - _loaded(code.tree, code.uses, targets)) | targets
    for use in carried_uses(code.uses, own):
        raise OptionError(f"%%remote --map: {CARRIED.format(use.name)}")
    return own


def assigned_variables(uses: Uses) -> frozenset[str]:
    """An import does not count, because it gives each element the same value."""
    return uses.names(Action.ASSIGN, Action.UPDATE, Action.DELETE)


def carried_uses(uses: Uses, own: Collection[str]) -> list[Use]:
    """Return the uses of `own` variables that come before any statement can have assigned them."""
    inputs = [use for use in uses.inputs if use.name in own and not use.is_deferred]
    read_by = {(use.statement, use.name, use.is_guarded) for use in inputs}
    # A later round of a loop can read what an earlier one has assigned. But `n = n + 1` gives no first value.
    assigned_in = {
        (use.loop, use.name)
        for use in uses.all
        if use.loop
        and use.action is Action.ASSIGN
        and (use.statement, use.name, use.is_guarded) not in read_by
    }
    carried = []
    for use in inputs:
        is_of_earlier_round = use.is_guarded and (use.loop, use.name) in assigned_in
        if not (use.may_be_assigned or is_of_earlier_round):
            carried.append(use)
    return carried


def _loaded(tree: ast.Module, uses: Uses, targets: set[str]) -> set[str]:
    """Return the variables that are only assigned under `if name is None:`, and do not depend on the element."""
    tree = copy.deepcopy(tree)
    blocks = []
    for node in ast.walk(tree):
        if isinstance(node, ast.If):
            test = ast.unparse(node.test)
            tested = {*_IS_NONE.findall(test), *_LOOKED_UP.findall(test)}
            if tested and tested <= (binds := find_uses(node.body).binds):
                blocks.append((tested, binds))
                node.body = [ast.Pass()]
    varying = depending_on(targets, uses) | find_uses(tree.body).binds
    return {name for tested, binds in blocks if not tested & varying for name in binds - varying}


def depending_on(targets: set[str], uses: Uses) -> set[str]:
    varying = set(targets)
    readers: set[ast.stmt] = set()
    for use in uses.all:
        if use.action is Action.READ and use.name in varying:
            readers.add(use.loop or use.statement)
        elif use.action is not Action.READ and (use.loop or use.statement) in readers:
            varying.add(use.name)
    return varying
