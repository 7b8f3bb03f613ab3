"""In the worker of a cell: gives the cell's own lines the sets of the notebook in the order of the notebook.

No copy of a set can have that order. So the lines get a list instead, and the set keeps its type. A function is
compiled already, so it gets a subclass, as a loop does: see `_pickling.ordered_sets`. `code/set_orders.py` finds these
sets.
"""

import ast
from collections.abc import Mapping
from typing import Any, NamedTuple

from rustray._base.errors import UnsupportedError
from rustray._pickling.possible_values import called
from rustray._pickling.set_uses import PASSES_ITEMS, USES_POSITIONS

IN_ORDER = "__cell_in_order__"
"""The variable with `in_order`."""


class SetOrder(NamedTuple):
    """A set from which code builds a sequence, with the order and the hashes that it has in the notebook.

    Unless it `gives_positions`, it only gives the keys of a dict. Few programs need their order, so it causes no error.
    """

    members: Any
    order: list[object]
    hashes: list[int]
    is_in_function: bool
    gives_positions: bool

    def differs(self) -> bool:
        """With other hashes, the order is the same only by chance. A refusal must not vary from run to run."""
        return list(self.members) != self.order or list(map(hash, self.members)) != self.hashes


def changed_order(name: str) -> UnsupportedError:
    return UnsupportedError(
        f"The code changes the set `{name}` and builds a sequence from it, but the changed set has another order in "
        f"the worker than in the notebook. Write sorted({name}) wherever its order matters."
    )


def keep_orders(node: ast.AST) -> None:
    """Pass each value that may be such a set through `in_order`, wherever the code iterates over it."""

    def ordered(part: ast.expr, reader: str = "") -> ast.expr:
        is_item = isinstance(part, ast.Call) and called(part) == "get"
        if not (is_item or isinstance(part, ast.Name | ast.Attribute | ast.Subscript)):
            return part
        arguments: list[ast.expr] = [part, ast.Constant(reader)]
        call = ast.Call(ast.Name(IN_ORDER, ast.Load()), arguments, [])
        return ast.fix_missing_locations(ast.copy_location(call, part))

    for child in ast.iter_child_nodes(node):
        if not isinstance(child, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda):
            keep_orders(child)
    match node:
        case ast.For() | ast.comprehension():
            node.iter = ordered(node.iter)
        case ast.Starred(ctx=ast.Load()):
            node.value = ordered(node.value)
        case ast.Call() if called(node) in PASSES_ITEMS | USES_POSITIONS:
            node.args = [ordered(part, called(node)) for part in node.args]


def in_order(orders: Mapping[int, tuple[str, SetOrder]], value: Any, reader: str) -> object:
    """Raises UnsupportedError if the cell has changed the set. Then `next(iter(members))` may still give any member."""
    if id(value) not in orders:
        return value
    name, (members, order, *_rest, gives_positions) = orders[id(value)]
    if len(members) == len(order) and members.issuperset(order):
        return order
    if reader == "iter" or not gives_positions:
        return value
    raise changed_order(name)
