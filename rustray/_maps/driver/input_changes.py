"""Finds out whether a function can change its input, or compares it with `is`. The result is only for a note.

The search follows the input through names, items and attributes, and into the user's functions. It takes a library's
function for a reader, unless its name or an argument such as `out=` says otherwise. With the opposite rule, each call
of NumPy would cause the note.

It reads the source, and not the bytecode as `written_names` does. After `x = x.copy()`, the name no longer means
the input. In bytecode, only a simulation of the stack would show that, and the stack differs in each version of Python.
"""

from __future__ import annotations

import ast
import functools
import inspect
import linecache
import warnings
from collections import defaultdict
from collections.abc import Iterable
from enum import Enum
from types import FunctionType, MethodType

from rustray._base.errors import sources
from rustray._pickling.local_modules.writers import CHANGING_METHODS
from rustray._pickling.modules import is_installed

_CHANGING_METHODS = CHANGING_METHODS | {
    *("difference_update", "extendleft", "intersection_update", "put", "resize", "rotate", "subtract"),
    *("symmetric_difference_update", "__delitem__", "__setitem__"),
}
_CHANGING_FUNCTIONS = frozenset(
    {
        *("at", "copyto", "delattr", "delitem", "fill_diagonal", "heapify", "heappop", "heappush", "insort"),
        *("place", "put", "putmask", "setattr", "setitem", "shuffle"),
    }
)
"""Functions of libraries that change their first argument."""
_VIEWS = frozenset(
    {"asarray", "detach", "numpy", "ravel", "reshape", "squeeze", "to_numpy", "transpose", "view"}
)
"""Their results share the memory of an array."""
_VIEW_ATTRIBUTES = frozenset({"T", "data", "flat", "grad", "imag", "real", "values"})
_PARTS = frozenset({"enumerate", "get", "getattr", "items", "iter", "next", "reversed", "values", "zip"})
"""Their results are parts of a container, or yield such parts."""

_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


class _Alias(Enum):
    """What an expression may be."""

    INPUT = "the input, or a view of it"
    PART = "something inside the input, perhaps only a number"


_Names = dict[str, _Alias]


class InputChanges:
    """One search.

    Parameters
    ----------
    functions
        The functions that the code can reach, each with a name under which it may be called.
    has_parts
        Whether the inputs contain mutable objects.
    has_instances
        Whether some of these objects are neither arrays, tables nor plain containers. Any method may change them.
    """

    def __init__(
        self, functions: Iterable[tuple[str, object]], *, has_parts: bool, has_instances: bool
    ) -> None:
        self._has_parts = has_parts
        self._has_instances = has_instances
        self._functions: dict[str, list[FunctionType | _Definition]] = defaultdict(list)
        for name, function in functions:
            if type(function) is FunctionType:
                self._functions[name].append(function)
        self._trees: dict[str, list[_Definition]] = {}
        self._followed: set[object] = set()
        self._is_found = False

    def in_callable(self, function: object, bound: int = 0, keywords: Iterable[str] = ()) -> bool:
        """The first `bound` parameters and the `keywords` get no input."""
        if isinstance(function, functools.partial):
            return self.in_callable(
                function.func, bound + len(function.args), [*keywords, *function.keywords]
            )
        if isinstance(function, MethodType):
            return self.in_callable(function.__func__, bound + 1, keywords)
        if wrapped := getattr(function, "__dict__", {}).get("__wrapped__"):
            return self.in_callable(wrapped, bound, keywords)
        if not isinstance(function, FunctionType):
            name = "__init__" if isinstance(function, type) else "__call__"
            method = inspect.getattr_static(function, name, None)
            return type(method) is FunctionType and self.in_callable(method, bound + 1, keywords)
        for definition in self._definitions(function):
            parameters = [name for name in _parameters(definition)[bound:] if name not in keywords]
            self._enter(definition, dict.fromkeys(parameters, _Alias.INPUT))
        return self._is_found

    # -- functions -------------------------------------------------------------------------------------

    def _definitions(self, function: FunctionType) -> list[_Definition]:
        """Return the syntax of a user's function. There are several results if lambdas share a line."""
        code = function.__code__
        file = code.co_filename
        if is_installed(str(function.__module__), file):
            return []
        if file not in self._trees:
            with sources.as_imported([file]):
                tree = _parse("".join(linecache.getlines(file)))
            self._trees[file] = [node for node in ast.walk(tree) if isinstance(node, _Definition)]
        definitions = [
            node
            for node in self._trees[file]
            if getattr(node, "name", "<lambda>") == code.co_name
            and min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
            == code.co_firstlineno
        ]
        if not definitions:  # code without a source, as from `exec`, may do anything
            self._is_found = True
        return definitions

    def _enter(self, definition: _Definition, names: _Names) -> None:
        key = definition, frozenset(names.items())
        if key not in self._followed:
            self._followed.add(key)
            body = definition.body
            self._visit_all(body if isinstance(body, list) else [body], names)

    def _follow_call(self, name: str, call: ast.Call, names: _Names) -> None:
        """Search the user's functions of this name, if they get the input."""
        positional = [self._alias(argument, names) for argument in call.args]
        by_keyword = {keyword.arg: self._alias(keyword.value, names) for keyword in call.keywords}
        if not (any(positional) or any(by_keyword.values())):
            return
        is_spread = by_keyword.get(None) or any(
            alias and isinstance(argument, ast.Starred)
            for alias, argument in zip(positional, call.args, strict=True)
        )
        for function in tuple(self._functions.get(name, ())):
            for definition in (
                self._definitions(function) if isinstance(function, FunctionType) else [function]
            ):
                parameters = _parameters(definition)
                if parameters[:1] in (["self"], ["cls"]) and isinstance(call.func, ast.Attribute):
                    del parameters[0]
                passed = dict(zip(parameters, positional, strict=False)) | by_keyword
                if is_spread:
                    passed = dict.fromkeys(parameters, _Alias.INPUT)
                self._enter(definition, {key: alias for key, alias in passed.items() if key and alias})

    # -- statements ------------------------------------------------------------------------------------

    def _visit_all(self, nodes: Iterable[ast.AST], names: _Names) -> None:
        for node in nodes:
            self._visit(node, names)

    def _visit(self, node: ast.AST, names: _Names) -> None:
        """Search a node. `names` has the variables that may refer to the input, and follows the assignments."""
        self._is_found |= self._is_change(node, names)
        match node:
            case ast.Assign(targets=targets, value=value):
                self._assign(targets, value, names)
            case ast.AnnAssign(target=target, value=value) | ast.NamedExpr(target=target, value=value) if (
                value
            ):
                self._assign([target], value, names)
            case ast.For() | ast.AsyncFor() | ast.While() | ast.If() | ast.match_case() | ast.ExceptHandler():
                inner = dict(names)
                if isinstance(node, ast.For | ast.AsyncFor):
                    self._bind(node.target, self._alias(node.iter, names) and _Alias.PART, inner)
                self._visit_all(ast.iter_child_nodes(node), inner)
                names |= inner  # the block may not run, so it ends no alias
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                inner = dict(names)
                for loop in node.generators:
                    self._bind(loop.target, self._alias(loop.iter, inner) and _Alias.PART, inner)
                self._visit_all(ast.iter_child_nodes(node), inner)
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.Lambda():
                self._functions[getattr(node, "name", "")].append(node)
                self._enter(
                    node, {name: alias for name, alias in names.items() if name not in _parameters(node)}
                )
            case ast.Call():
                self._follow_call(_last_name(node.func), node, names)
                self._visit_all(ast.iter_child_nodes(node), names)
            case _:
                self._visit_all(ast.iter_child_nodes(node), names)

    def _assign(self, targets: list[ast.expr], value: ast.expr, names: _Names) -> None:
        self._visit_all([value, *targets], names)
        alias = self._alias(value, names)
        for target in targets:
            self._bind(target, alias, names)

    def _bind(self, target: ast.expr, alias: _Alias | None, names: _Names) -> None:
        if isinstance(target, ast.Tuple | ast.List):
            for element in target.elts:
                self._bind(element, alias and _Alias.PART, names)
        elif isinstance(target, ast.Name):
            names.pop(target.id, None)
            if alias is _Alias.INPUT or (alias and self._has_parts):
                names[target.id] = alias

    # -- expressions -----------------------------------------------------------------------------------

    def _alias(self, node: ast.expr, names: _Names) -> _Alias | None:
        """Return None if the value of an expression is a new object, or has nothing to do with the input."""
        match node:
            case ast.Name():
                return names.get(node.id)
            case ast.Starred() | ast.NamedExpr():
                return self._alias(node.value, names)
            case ast.Subscript(
                slice=ast.Slice(lower=None, upper=None, step=None) | ast.Compare() | ast.List()
            ):
                return None  # the copy of a list, or a selection of rows or columns
            case ast.Subscript() if any(isinstance(part, ast.Slice) for part in ast.walk(node.slice)):
                return self._alias(node.value, names)
            case ast.Attribute() if node.attr in _VIEW_ATTRIBUTES:
                return self._alias(node.value, names)
            case ast.Subscript() | ast.Attribute():
                return self._alias(node.value, names) and _Alias.PART
            case ast.IfExp():
                return self._first_alias([node.body, node.orelse], names)
            case ast.BoolOp(values=operands) | ast.Tuple(elts=operands):
                return self._first_alias(operands, names)
            case ast.Call() if _last_name(node.func) in _VIEWS | _PARTS:
                owner = [node.func.value] if isinstance(node.func, ast.Attribute) else []
                is_method = bool(owner) and _last_name(node.func) != "asarray"
                alias = self._first_alias(owner if is_method else node.args, names)
                return alias if _last_name(node.func) in _VIEWS else alias and _Alias.PART
        return None

    def _first_alias(self, nodes: Iterable[ast.expr], names: _Names) -> _Alias | None:
        return next(filter(None, (self._alias(node, names) for node in nodes)), None)

    def _is_change(self, node: ast.AST, names: _Names) -> bool:
        match node:
            case ast.Subscript(ctx=ast.Store() | ast.Del()) | ast.Attribute(ctx=ast.Store() | ast.Del()):
                return self._alias(node.value, names) is not None
            case ast.AugAssign(target=ast.Name(id=name)):
                return name in names
            case ast.Compare() if any(isinstance(operator, ast.Is | ast.IsNot) for operator in node.ops):
                operands = [node.left, *node.comparators]
                # `is None` compares with a constant.
                has_constant = any(isinstance(operand, ast.Constant) for operand in operands)
                return not has_constant and self._first_alias(operands, names) is not None
            case ast.Call():
                return self._is_changing_call(node, names)
        return False

    def _is_changing_call(self, call: ast.Call, names: _Names) -> bool:
        name = _last_name(call.func)
        keywords = {keyword.arg: keyword.value for keyword in call.keywords}
        if "out" in keywords and self._alias(keywords["out"], names):
            return True
        # PyTorch marks its in-place functions with an underscore.
        is_in_place = name.endswith("_") and not name.endswith("__")
        is_in_place |= getattr(keywords.get("inplace"), "value", False) is True
        if isinstance(call.func, ast.Attribute) and (owner := self._alias(call.func.value, names)):
            return is_in_place or name in _CHANGING_METHODS or (owner is _Alias.PART and self._has_instances)
        changes_argument = is_in_place or name in _CHANGING_FUNCTIONS or name == "id"
        return changes_argument and self._first_alias(call.args[:1], names) is not None


def _parse(source: str) -> ast.Module:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the user has seen them when the code was compiled
            return ast.parse(source)
    except (SyntaxError, ValueError):  # the file has been edited since
        return ast.Module([], [])


def _parameters(definition: _Definition) -> list[str]:
    """Return the names of all parameters, the positional ones first."""
    arguments = definition.args
    parameters = (
        *arguments.posonlyargs,
        *arguments.args,
        arguments.vararg,
        *arguments.kwonlyargs,
        arguments.kwarg,
    )
    return [parameter.arg for parameter in parameters if parameter is not None]


def _last_name(function: ast.expr) -> str:
    """Return "fit" for `fit` and for `model.fit`."""
    if isinstance(function, ast.Attribute):
        return function.attr
    return function.id if isinstance(function, ast.Name) else "?"
