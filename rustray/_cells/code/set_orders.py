"""Finds the notebook's sets from which remote code builds a sequence.

The order of a set depends on the hashes and the addresses of its process. The notebook may later label such a sequence
in its own order, as with `zip(words, counts)`. So the worker gets that order: see `ordered_sets`.
"""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterable, Iterator
from typing import Any

from rustray._cells.code.assigned_names import identifiers_in
from rustray._cells.code.cell_source import CellCode
from rustray._cells.code.possible_values import PossibleValues
from rustray._cells.variables.ordered_sets import PASSES_ITEMS, USES_POSITIONS, SetOrder, called
from rustray._pickling.definitions import Definition

_IGNORES_ORDER = frozenset(
    {
        *("Counter", "all", "any", "dict", "difference", "frozenset", "fsum", "intersection", "isin", "len"),
        *("max", "mean", "median", "min", "prod", "set", "sorted", "std", "sum", "union", "unique", "update"),
    }
)
_APPENDS = frozenset({"append", "appendleft", "extend", "insert", "writerow"})


def orders_in(code: CellCode, space: dict[str, Any], hidden: Collection[str] = ()) -> dict[str, SetOrder]:
    """Return each of these sets that may have another order in a worker, by the expression that names it."""
    values = PossibleValues(code, space, hidden)
    inner = (node for node in ast.walk(code.tree) if isinstance(node, Definition))
    in_functions = {node for definition in inner for node in _ordered(definition)}
    sets: dict[int, tuple[str, Any]] = {}
    used_in_functions: set[int] = set()
    for scope in values.scopes:
        for node in _ordered(scope.tree):
            found = [value for value in values.of(node, scope) if type(value) in (set, frozenset)]
            for members in found:
                sets.setdefault(id(members), (ast.unparse(node), members))
            if scope.tree is not code.tree or node in in_functions:
                used_in_functions.update(map(id, found))
    orders: dict[str, SetOrder] = {}
    for key, (text, members) in sets.items():
        if len(members) > 1 and _may_differ(members):
            order = SetOrder(members, list(members), list(map(hash, members)), key in used_in_functions)
            orders[f"{text} (number {len(orders)})" if text in orders else text] = order
    return dict(sorted(orders.items(), key=lambda item: item[0]))


def _may_differ(members: Iterable[object]) -> bool:
    """Numbers have the same hashes everywhere. But a set that has lost members may have another order than its copy."""
    order = list(members)
    return not {int, float}.issuperset(map(type, order)) or order != list(set(order))


def _ordered(node: ast.AST, is_kept: bool = True) -> Iterator[ast.expr]:
    """Yield the expressions whose order gives positions. With `is_kept`, the order of the node's value counts."""
    iterated: list[ast.expr] = []
    children = list(ast.iter_child_nodes(node))
    keeps = True
    match node:
        case ast.Call(args=arguments) if called(node) in USES_POSITIONS:
            iterated = arguments
        case ast.Call(args=arguments) if called(node) in PASSES_ITEMS:
            iterated, keeps = arguments if is_kept else [], is_kept
        case ast.Call():
            keeps = called(node) not in _IGNORES_ORDER
        case ast.ListComp(generators=parts) | ast.GeneratorExp(generators=parts) if is_kept:
            iterated = [part.iter for part in parts]
        case ast.List(items) | ast.Tuple(items) if is_kept:
            iterated = [item.value for item in items if isinstance(item, ast.Starred)]
        case ast.ListComp() | ast.GeneratorExp() | ast.SetComp() | ast.DictComp() | ast.comprehension():
            keeps = isinstance(node, ast.comprehension) and is_kept
        case ast.For(iter=iterable):
            if _appends(node):
                iterated = [iterable]
            else:
                children.remove(iterable)
                yield from _ordered(iterable, is_kept=False)
    yield from iterated
    for child in children:
        yield from _ordered(child, keeps)


def _appends(loop: ast.For) -> bool:
    """Return whether a loop adds to a sequence. A list for each member, as in `found[word].append(i)`, has no order."""
    members = identifiers_in(loop.target)
    for node in ast.walk(loop):
        match node:
            case ast.Yield() | ast.AugAssign(value=ast.List() | ast.Tuple()):
                return True
            case ast.Call(ast.Attribute(receiver, method)) if method in _APPENDS:
                if members.isdisjoint(identifiers_in(receiver)):
                    return True
    return False
