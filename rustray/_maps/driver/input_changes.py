"""Finds out whether a function can change its arguments, or compares them with `is`. The result is only for a note.

Each function is read by itself, so a helper that changes its argument counts even if it never gets the input.
A library's function counts as a reader, unless its name or an argument such as `out=` says otherwise. With the
opposite rule, each call of NumPy would cause the note.

It reads the source, and not the bytecode as `written_names` does. After `x = x.copy()`, the name no longer means
the input. In bytecode, only a simulation of the stack would show that, and the stack differs in each version of Python.
"""

from __future__ import annotations

import ast
from types import FunctionType

from rustray._base.errors import sources
from rustray._pickling.definitions import Definition, definitions_of
from rustray._pickling.local_modules.writers import CHANGING_METHODS
from rustray._pickling.modules import is_installed

_CHANGING_METHODS = CHANGING_METHODS | {
    *("difference_update", "extendleft", "intersection_update", "resize", "rotate", "subtract"),
    *("symmetric_difference_update", "__delitem__", "__setitem__"),
}
_CHANGING_FUNCTIONS = frozenset(
    {
        *(
            "at",
            "copyto",
            "delattr",
            "delitem",
            "fill_diagonal",
            "heapify",
            "heappop",
            "heappush",
            "id",
            "insort",
        ),
        *("place", "put", "putmask", "setattr", "setitem", "shuffle"),
    }
)
"""Functions of libraries that change their first argument, or reveal its identity."""
_VIEWS = frozenset(
    {
        *("asarray", "detach", "numpy", "ravel", "reshape", "squeeze", "to_numpy", "transpose", "view"),
        *("enumerate", "get", "getattr", "items", "iter", "next", "reversed", "values", "zip"),
    }
)
"""Their results share the memory of an array, or give the parts of a container."""


def can_change_arguments(function: FunctionType, *, has_parts: bool) -> bool:
    """Without `has_parts`, the items of the inputs are immutable, such as numbers."""
    file = function.__code__.co_filename
    if is_installed(str(function.__module__), file):
        return False
    with sources.as_imported([file]):
        definitions = definitions_of(function.__code__)
    if not definitions:  # code from `exec` may do anything, unless it is a generated method of a dataclass
        return not function.__name__.startswith("__")
    return any(_can_change(definition, has_parts) for definition in definitions)


def _can_change(definition: Definition, has_parts: bool) -> bool:
    names = {node.arg for node in ast.walk(definition) if isinstance(node, ast.arg)} - {"self"}
    for statement in ast.iter_child_nodes(definition):
        for node in ast.walk(statement):
            names |= _new_aliases(node, names, has_parts)
        if any(_refers_to(part, names) for node in ast.walk(statement) for part in _changed_by(node)):
            return True
        match statement:  # an assignment inside a block may not run, so it ends no alias
            case ast.Assign([ast.Name(name)], value) if not _refers_to(value, names):
                names.discard(name)
    return False


def _new_aliases(node: ast.AST, names: set[str], has_parts: bool) -> set[str]:
    """Return the variables to which a node assigns an argument, a view of it, or a mutable part."""
    match node:
        case ast.Assign([target, *_], value) | ast.AnnAssign(target, _, ast.expr() as value):
            is_item = isinstance(value, ast.Subscript) and ":" not in ast.unparse(value.slice)
            is_part = is_item or not isinstance(target, ast.Name)
        case ast.For(target, value) | ast.comprehension(target, value):
            is_part = True
        case _:
            return set()
    if (is_part and not has_parts) or not _refers_to(value, names):
        return set()
    return {
        part.id for part in ast.walk(target) if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store)
    }


def _refers_to(node: ast.AST, names: set[str]) -> bool:
    """Return False if the value of an expression is a new object, or has nothing to do with these variables."""
    match node:
        case ast.Name(name):
            return name in names
        case ast.Subscript(slice=ast.Slice(None, None, None) | ast.Compare() | ast.List()):
            return False  # the copy of a list, or a selection of rows or columns
        case ast.Subscript(owner) | ast.Attribute(owner):
            return _refers_to(owner, names)
        case ast.Call(function) if _last_name(function) not in _VIEWS:
            return False
        case ast.Call() | ast.IfExp() | ast.BoolOp() | ast.Tuple():
            return any(_refers_to(part, names) for part in ast.iter_child_nodes(node))
    return False


def _changed_by(node: ast.AST) -> list[ast.expr]:
    """Return the objects that a node changes, or compares by their identity."""
    match node:
        case ast.Subscript(owner, ctx=ast.Store() | ast.Del()) | ast.Attribute(
            owner, ctx=ast.Store() | ast.Del()
        ):
            return [owner]
        case ast.AugAssign(ast.Name() as target):
            return [target]
        case ast.Compare(left, [ast.Is() | ast.IsNot()], [right]) if not isinstance(right, ast.Constant):
            return [left, right]
        case ast.keyword("out", value):
            return [value]
        case ast.Call(function, arguments):
            name = _last_name(function)
            # PyTorch marks its in-place functions with an underscore.
            is_in_place = name.endswith("_") and not name.endswith("__")
            if (
                is_in_place
                or name in _CHANGING_FUNCTIONS
                or "inplace=True" in map(ast.unparse, node.keywords)
            ):
                return [function, *arguments[:1]]
            if name in _CHANGING_METHODS:
                return [function]
    return []


def _last_name(function: ast.expr) -> str:
    """Return "fit" for `fit` and for `model.fit`."""
    return ast.unparse(function).rpartition(".")[2]
