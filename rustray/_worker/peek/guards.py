"""Decides whether the expression of a peek may change the work.

Its source shows most calls that may. But `[x for x in xs]` only reads a list, and uses up an iterator. So such
operands pass through a guard, which sees their values.
"""

import ast
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from rustray._integrations import class_name

READERS = (
    "len",
    "min",
    "max",
    "sum",
    "sorted",
    "abs",
    "round",
    "float",
    "repr",
    "type",
    "range",
    "enumerate",
    "zip",
)
"""The built-in functions that change nothing."""
GUARDS = "__peek_guards__"
"""The variable in which the expression finds its `Guards`."""
_CONSUMERS = "min", "max", "sum", "sorted", "any", "all", "list", "set", "tuple"
_COMBINERS = "enumerate", "zip"
_DICT_READERS = "items", "keys", "values", "get"
_PLAIN_CONTAINERS = list, tuple, dict, set, frozenset, deque, OrderedDict, str, bytes, range
_DICT_VIEWS = "_keys", "_values", "_items"
"""The ends of the names of their built-in classes."""


def _only_reads(value: object, method: str) -> bool:
    """Return whether this method of a value belongs to a plain container. A data loader, for example, shuffles."""
    kind = type(value)
    if class_name(kind) == "numpy.ndarray" or (
        kind.__module__ == "builtins" and kind.__name__.endswith(_DICT_VIEWS)
    ):
        return True
    function = getattr(kind, method, None)
    return function is not None and any(
        function is getattr(plain, method, None) for plain in _PLAIN_CONTAINERS
    )


def _guarded(guard: str, node: ast.expr, *more: str) -> ast.expr:
    function = ast.Attribute(ast.Name(GUARDS, ast.Load()), guard, ast.Load())
    return ast.Call(function, [node, *map(ast.Constant, more)], [])


class Guards:
    """Inserts the guards into `tree`. `variables` may hide built-in functions. For `before_change` see `Expression`."""

    def __init__(
        self, tree: ast.Expression, variables: Iterable[str], before_change: Callable[[], None]
    ) -> None:
        self._before_change = before_change
        self._may_change = False
        nodes = list(ast.walk(tree))
        assigned = {
            node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)
        }
        self._readers = set(READERS).difference(variables, assigned)
        if any(map(self._is_changing, nodes)):
            self._note_change()
        for node in nodes:
            self._insert(node)

    def _note_change(self) -> None:
        if not self._may_change:
            self._before_change()
            self._may_change = True

    def _is_changing(self, node: ast.AST) -> bool:
        match node:
            case ast.Call(ast.Name(name), arguments):
                # No guard sees the items of `*xs`, which a reader may iterate over.
                return name not in self._readers or any(isinstance(one, ast.Starred) for one in arguments)
            case ast.Call(ast.Attribute(attr=method)):
                return method not in _DICT_READERS
            case ast.comprehension(target):  # `for self.x in xs` assigns
                return any(isinstance(part, ast.Attribute | ast.Subscript) for part in ast.walk(target))
            case ast.keyword(value=value):  # `key=f` calls a function
                return not isinstance(value, ast.Constant)
        return isinstance(node, ast.Call | ast.NamedExpr)

    def _is_own_iterator(self, node: ast.expr) -> bool:
        """Return whether the expression itself creates this iterator, from operands that have guards."""
        match node:
            case ast.Call(ast.Name(name)):
                return name in _COMBINERS and name in self._readers
        return isinstance(node, ast.GeneratorExp)

    def _iterated(self, node: ast.expr) -> ast.expr:
        if isinstance(node, ast.Starred) or self._is_own_iterator(node):
            return node
        return _guarded("used", node, "__iter__")

    def _insert(self, node: ast.AST) -> None:
        match node:
            case ast.Subscript():
                node.value = _guarded("indexed", node.value)
            case ast.comprehension():
                node.iter = self._iterated(node.iter)
            case ast.Starred(ctx=ast.Load()):
                node.value = self._iterated(node.value)
            case ast.Compare():
                for at, operator in enumerate(node.ops):
                    if isinstance(operator, ast.In | ast.NotIn):
                        node.comparators[at] = self._iterated(node.comparators[at])
            case ast.Call(ast.Attribute(attr=method) as function) if method in _DICT_READERS:
                function.value = _guarded("used", function.value, method)
            case ast.Call(ast.Name(name)) if name in _COMBINERS:
                count = 1 if name == "enumerate" else len(node.args)
                node.args[:count] = map(self._iterated, node.args[:count])
            case ast.Call(ast.Name(name), [first, *_]) if name in _CONSUMERS:
                if not isinstance(first, ast.Starred):
                    guard = "interruptible" if self._is_own_iterator(first) else "consumed"
                    node.args[0] = _guarded(guard, first)

    # -- called by the expression ----------------------------------------------------------------------

    def used(self, value: Any, method: str) -> Any:
        if not _only_reads(value, method):
            self._note_change()
        return value

    def indexed(self, value: Any) -> Any:
        if not self._may_change and isinstance(value, defaultdict):
            return dict(value)  # a misspelt key would add an entry
        return value

    def consumed(self, value: Any) -> Any:
        if not self._may_change and isinstance(value, Iterator):
            raise TypeError("this would use up an iterator of the running work")
        return self.interruptible(value)

    def interruptible(self, value: Any) -> Any:
        """Compiled code such as `sum(itertools.count())` would keep the GIL, so that nothing could interrupt it."""
        if isinstance(value, Iterator | range):
            return (item for item in value)
        return value
