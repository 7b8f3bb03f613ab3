"""Keeps a `--map` cell from carrying a variable from one element to the next, as the body of a loop can.

1. Each element begins without the variables that the cell assigns (`worker_cell`). So it reads its own value, or fails.
2. If the code shows that an element would fail in this way, the cell is refused before it runs.
3. What the cell loads under `if name is None:` stays in the worker, unless it depends on the element.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Collection

from rustray._base.errors import OptionError
from rustray._runtime.cells.worker_cell import CARRIED
from rustray._ui.notebook.code.uses import Action, Use, Uses, find_uses

_IS_NONE = re.compile(r"(?<![\w.])(\w+) is None")
_LOOKED_UP = re.compile(r"'(\w+)' not in (?:globals|locals|vars|dir)\(\)")


def element_variables(source: str, targets: set[str]) -> frozenset[str]:
    """Return the variables that each element assigns for itself. `targets` are the variables of `--map`.

    Raises OptionError if the cell reads one of them before any statement can have assigned it.
    """
    tree = ast.parse(source)
    uses = find_uses(tree.body, targets)
    own = (assigned_variables(uses) - _loaded(tree, uses, targets)) | targets
    if use := first_carried(uses, own):
        raise OptionError(f"%%remote --map: {CARRIED.format(use.name)}")
    return own


def assigned_variables(uses: Uses) -> frozenset[str]:
    """An import does not count, because it gives each element the same value."""
    return uses.names(Action.ASSIGN, Action.UPDATE, Action.DELETE)


def first_carried(uses: Uses, own: Collection[str]) -> Use | None:
    """Return the first use of an `own` variable before any statement can have assigned it."""
    inputs = {use for use in uses.inputs if not use.is_deferred}
    read_by = {(use.statement, use.name) for use in inputs}
    # A later round of a loop can read what an earlier one has assigned. But `n = n + 1` gives no first value.
    assigned_in = {
        (use.loop, use.name)
        for use in uses.all
        if use.loop and use.action is Action.ASSIGN and (use.statement, use.name) not in read_by
    }
    unassigned = set(own)
    for use in uses.all:
        if use in inputs and use.name in unassigned and (use.loop, use.name) not in assigned_in:
            return use
        if use.action is not Action.READ:
            unassigned.discard(use.name)
    return None


def _loaded(tree: ast.Module, uses: Uses, targets: set[str]) -> set[str]:
    """Return the variables that are only assigned under `if name is None:`, and do not depend on the element."""
    blocks = []
    for node in ast.walk(tree):
        if isinstance(node, ast.If):
            test = ast.unparse(node.test)
            tested = {*_IS_NONE.findall(test), *_LOOKED_UP.findall(test)}
            if tested and tested <= (binds := find_uses(node.body).binds):
                blocks.append((tested, binds))
                node.body = [ast.Pass()]
    varying = _depending_on(targets, uses) | find_uses(tree.body).binds
    return {name for tested, binds in blocks if not tested & varying for name in binds - varying}


def _depending_on(targets: set[str], uses: Uses) -> set[str]:
    varying = set(targets)
    readers: set[ast.stmt] = set()
    for use in uses.all:
        if use.action is Action.READ and use.name in varying:
            readers.add(use.loop or use.statement)
        elif use.action is not Action.READ and (use.loop or use.statement) in readers:
            varying.add(use.name)
    return varying
