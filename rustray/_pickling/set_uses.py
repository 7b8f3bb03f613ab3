"""Finds the program's sets from which remote code builds a sequence, or the keys of a dict.

The order of a set depends on the hashes and the addresses of its process. The program may later label such a sequence
in its own order, as with `zip(words, counts)`. So the worker gets that order: see `ordered_sets`.
"""

import ast
import gc
from collections.abc import Iterable, Iterator
from types import CodeType, FunctionType
from typing import Any, NamedTuple

from rustray._pickling.bindings import Bindings, is_code
from rustray._pickling.possible_values import PossibleValues, Scope, called

PASSES_ITEMS = frozenset({"filter", "iter", "list", "map", "product", "tqdm", "tuple"})
USES_POSITIONS = frozenset({"enumerate", "fromiter", "join", "zip"})
_IGNORES_ORDER = frozenset(
    {
        *("Counter", "all", "any", "dict", "difference", "frozenset", "fsum", "intersection", "isin", "len"),
        *("max", "mean", "median", "min", "prod", "set", "sorted", "std", "sum", "union", "unique", "update"),
    }
)
_APPENDS = frozenset({"append", "appendleft", "extend", "insert", "writerow"})
_SEARCHED_OBJECTS = 2000


class SetUse(NamedTuple):
    """An expression that may be the set `members`. Unless it `gives_positions`, it gives the keys of a dict."""

    scope: Scope
    node: ast.expr
    members: Any
    gives_positions: bool


def sets_of_functions(bindings: Bindings) -> list[Any]:
    """Return these sets for the program's functions in a snapshot, if a worker may give them another order."""
    functions = [
        code
        for code in bindings.code.values()
        if type(code) is FunctionType
        and code.__globals__.get("__name__") == "__main__"
        and bindings.has_variables_of(code)
    ]
    if not (functions and _may_hold_set(variable.value for variable in bindings.variables)):
        return []
    values = PossibleValues(ast.Module([], []), (), functions[0].__globals__, functions=functions)
    found = {id(use.members): use.members for use in uses_in_order(values)}
    return list(filter(may_differ, found.values()))


def _may_hold_set(values: Iterable[object]) -> bool:
    """Reading the source would be most of the cost of a small snapshot. Beside many objects, it does not matter."""
    parts = list(values)
    for part in parts:  # the list grows during the loop
        if type(part) in (set, frozenset) or len(parts) > _SEARCHED_OBJECTS:
            return True
        if type(part) is not CodeType and not is_code(part):
            parts += gc.get_referents(part)
    return False


def uses_in_order(values: PossibleValues) -> Iterator[SetUse]:
    for finder in ordered_parts, keyed_parts:
        for scope in values.scopes:
            for node in finder(scope.tree):
                sets = (value for value in values.of(node, scope) if type(value) in (set, frozenset))
                yield from (SetUse(scope, node, members, finder is ordered_parts) for members in sets)


def may_differ(members: Iterable[object]) -> bool:
    """Numbers have the same hashes everywhere. But a set that has lost members may have another order than its copy."""
    order = list(members)
    is_numeric = {int, float}.issuperset(map(type, order))
    return len(order) > 1 and (not is_numeric or order != list(set(order)))


def ordered_parts(node: ast.AST, is_kept: bool = True) -> Iterator[ast.expr]:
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
                yield from ordered_parts(iterable, is_kept=False)
    yield from iterated
    for child in children:
        yield from ordered_parts(child, keeps)


def keyed_parts(tree: ast.AST) -> Iterator[ast.expr]:
    """Yield the expressions whose members become the keys of a dict, or the columns of a table."""
    for node in ast.walk(tree):
        match node:
            case ast.DictComp(generators=parts):
                yield from (part.iter for part in parts)
            case ast.Call(ast.Attribute(attr="fromkeys"), [keys, *_]):
                yield keys
            case ast.For(target, iterable) if _variables_in(target) & _stored_keys(node):
                yield iterable


def _stored_keys(loop: ast.For) -> set[str]:
    """Return the variables that choose the items which a loop assigns."""
    items = (node for node in ast.walk(loop) if isinstance(node, ast.Subscript))
    return {name for item in items if isinstance(item.ctx, ast.Store) for name in _variables_in(item.slice)}


def _appends(loop: ast.For) -> bool:
    """Return whether a loop adds to a sequence. A list for each member, as in `found[word].append(i)`, has no order."""
    members = _variables_in(loop.target)
    steps = (node.target for node in ast.walk(loop) if isinstance(node, ast.AugAssign))
    counters = {step.id for step in steps if isinstance(step, ast.Name)}
    for node in ast.walk(loop):
        match node:
            case ast.Yield() | ast.AugAssign(value=ast.List() | ast.Tuple()):
                return True
            case ast.Call(ast.Attribute(receiver, method)) if method in _APPENDS:
                if members.isdisjoint(_variables_in(receiver)):
                    return True
    return bool(counters & _stored_keys(loop))


def _variables_in(node: ast.AST) -> set[str]:
    return {part.id for part in ast.walk(node) if isinstance(part, ast.Name)}
