"""Finds the notebook's objects for which an expression may stand, without running any code.

It follows variables, attributes, keys, assignments and the arguments of the notebook's functions. It may find too many.
"""

import ast
import contextlib
import inspect
import itertools
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any, NamedTuple

from rustray._pickling.definitions import Definition, definitions_of
from rustray._pickling.global_names import global_names

MAX_ITEMS = 100_000
"""So many items of one container are searched."""


class Scope(NamedTuple):
    """The syntax of the cell or of a function, and its local variables."""

    tree: ast.AST
    own: Collection[str] = ()


class _Source(NamedTuple):
    """An expression from which a variable gets its value."""

    node: ast.expr
    scope: Scope


class PossibleValues:
    """`scopes` has the cell, the given `functions`, and the notebook's functions that these may call.

    The cell `reads` some variables of `space`. The `hidden` ones are not sent.
    """

    def __init__(
        self,
        cell: ast.AST,
        reads: Iterable[str],
        space: dict[str, Any],
        hidden: Collection[str] = (),
        functions: Iterable[FunctionType] = (),
    ) -> None:
        self._variables: dict[str, object] = {}
        self.scopes = [Scope(cell)]
        self._functions: dict[str, list[Scope]] = defaultdict(list)
        self._sources: dict[tuple[ast.AST, str], list[_Source]] = defaultdict(list)
        self._instances: dict[tuple[ast.AST, str], list[object]] = defaultdict(list)
        self._known: dict[tuple[ast.AST, str], list[object]] = {}
        names = list(reads)
        for function in functions:
            self._add_function(function, function.__name__, function)
            names += global_names(function).used
        for name in names:  # the list grows during the loop
            if name in space and name not in self._variables and name not in hidden:
                self._variables[name] = space[name]
                for function in _functions_in(space[name], space):
                    self._add_function(function, name, space[name])
                    names += global_names(function).used
        for node in ast.walk(cell):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                self._functions[node.name].append(Scope(node, self.scopes[0].own))
        for scope in self.scopes:
            for node in ast.walk(scope.tree):
                self._add_sources(node, scope)

    def _add_function(self, function: FunctionType, variable: str, value: object) -> None:
        """The `value` of the `variable` is the function itself, or an object or a class with this method."""
        code = function.__code__
        for definition in definitions_of(code):
            scope = Scope(definition, (*code.co_varnames, *code.co_cellvars, *code.co_freevars))
            if scope not in self.scopes:
                self.scopes.append(scope)
            named = self._functions[variable if function is value else code.co_name]
            if scope not in named:
                named.append(scope)
            for name, content in _bound_variables(function):
                self._instances[definition, name].append(content)
            if function is not value and code.co_argcount:
                self._instances[definition, code.co_varnames[0]].append(value)

    def _key(self, name: str, scope: Scope) -> tuple[ast.AST, str]:
        return scope.tree if name in scope.own else self.scopes[0].tree, name

    def _add_sources(self, node: ast.AST, scope: Scope) -> None:
        match node:
            case ast.Assign([target], value) | ast.NamedExpr(target, value):
                self._assign(target, value, scope)
            case ast.For(target, items) | ast.comprehension(target, items):
                match target, items:
                    case ast.Tuple([_, second]), ast.Call(ast.Attribute(table, "items")):
                        self._assign(second, ast.Subscript(table, ast.Slice()), scope)
                    case _, ast.Call(ast.Attribute(table, "values")):
                        self._assign(target, ast.Subscript(table, ast.Slice()), scope)
                    case _:
                        self._assign(target, ast.Subscript(items, ast.Slice()), scope)
            case ast.Call(function, arguments, keywords):
                for callee in self._functions.get(called(node), ()):
                    assert isinstance(callee.tree, Definition)
                    names = [part.arg for part in callee.tree.args.args][
                        isinstance(function, ast.Attribute) :
                    ]
                    named = ((part.arg, part.value) for part in keywords if part.arg)
                    for name, argument in (*zip(names, arguments, strict=False), *named):
                        self._sources[self._key(name, callee)].append(_Source(argument, scope))

    def _assign(self, target: ast.expr, value: ast.expr, scope: Scope) -> None:
        match target, value:
            case ast.Name(name), _:
                self._sources[self._key(name, scope)].append(_Source(value, scope))
            case ast.Tuple(targets), ast.Tuple(values):
                for pair in zip(targets, values, strict=False):
                    self._assign(*pair, scope)

    def of(self, node: ast.expr, scope: Scope) -> list[object]:
        match node:
            case ast.Name(name):
                return self._of_variable(name, scope)
            case ast.Attribute(holder, name):
                return [part for value in self.of(holder, scope) for part in _attribute(value, name)]
            case ast.Subscript(holder, key) | ast.Call(ast.Attribute(holder, "get"), [key, *_]):
                return [part for value in self.of(holder, scope) for part in _items(value, key)]
        return []

    def _of_variable(self, name: str, scope: Scope) -> list[object]:
        key = self._key(name, scope)
        if key not in self._known:
            self._known[key] = []  # for `node = node.parent`
            values = list(self._instances.get(key, ()))
            if name not in scope.own and name in self._variables:
                values.append(self._variables[name])
            self._known[key] = values
            found = [value for source in self._sources.get(key, ()) for value in self.of(*source)]
            self._known[key] = list({id(value): value for value in (*values, *found)}.values())
        return self._known[key]


def called(call: ast.Call) -> str:
    return str(getattr(call.func, "id", None) or getattr(call.func, "attr", "?"))


def _bound_variables(function: FunctionType) -> Iterator[tuple[str, object]]:
    """Yield the default values of a function, and the variables of its closure."""
    code = function.__code__
    last_first = reversed(code.co_varnames[: code.co_argcount])
    yield from zip(last_first, reversed(function.__defaults__ or ()), strict=False)
    yield from (function.__kwdefaults__ or {}).items()
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # it has no value yet
            yield name, cell.cell_contents


def _functions_in(value: object, space: object) -> Iterator[FunctionType]:
    """Yield a function of the notebook, or the methods of one of its classes or of their instances."""
    kind = value if issubclass(type(value), type) else type(value)
    assert isinstance(kind, type)
    methods = (vars(base).values() for base in kind.__mro__ if base.__module__ == "__main__")
    for part in (value, *itertools.chain(*methods)):
        if type(part) is FunctionType and part.__globals__ is space:
            yield part


def _attribute(value: object, name: str) -> Iterator[object]:
    if issubclass(type(value), ModuleType):
        return  # the worker uses the sets of its own import
    part = inspect.getattr_static(value, name, None)
    if (
        type(part) is MemberDescriptorType or type(part).__name__ == "_tuplegetter"
    ):  # a slot, or a field of a tuple
        part = getattr(value, name, None)
    yield part


def _items(value: Any, key: ast.expr) -> Iterable[object]:
    if issubclass(type(value), dict):
        if isinstance(key, ast.Constant):
            return [dict.get(value, key.value)]
        return itertools.islice(dict.values(value), MAX_ITEMS)
    return value[:MAX_ITEMS] if type(value) is list or type(value) is tuple else ()
