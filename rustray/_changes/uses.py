"""Reads how one function uses shared state, in the order in which its lines run."""

import ast
import enum
import functools
import warnings
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from rustray._changes.guards import Guards, guards_of, shows_its_branch
from rustray._changes.places import Locals, Place, holder_of, variables_in


class Action(enum.Enum):
    READ = enum.auto()
    SUMMARIZE = enum.auto()
    """A read of all entries, as `len(table)`."""
    ASK = enum.auto()
    """A test for one entry, as `key in table`."""
    ASK_LENGTH = enum.auto()
    """A comparison of the length with a local variable, as `while len(primes) <= n`."""
    SET = enum.auto()
    """A new value that does not depend on the old one."""
    STORE = enum.auto()
    """An assignment under a varying key, as `out[i] = y`."""
    APPEND = enum.auto()
    UPDATE = enum.auto()
    """Any other change that keeps a part of the old value, as `total += x`."""
    REMOVE = enum.auto()


WRITES = frozenset({Action.SET, Action.STORE, Action.APPEND, Action.UPDATE, Action.REMOVE})
CHANGING_METHODS = {
    "fill": Action.SET,
    **dict.fromkeys(["setdefault", "update"], Action.STORE),
    **dict.fromkeys(["append", "extend"], Action.APPEND),
    **dict.fromkeys(["add", "appendleft", "insert", "reverse", "sort"], Action.UPDATE),
    **dict.fromkeys(
        ["clear", "discard", "move_to_end", "pop", "popitem", "popleft", "remove"], Action.REMOVE
    ),
}
_SUMMARIES = "len", "list", "max", "min", "set", "sorted", "sum", "tuple"
_MESSAGES = "debug", "error", "info", "print", "warn", "warning"
"""The functions of Python's own that only show a text."""


class Context(NamedTuple):
    """Where a use stands.

    Attributes
    ----------
    is_in_test
        Whether it only chooses a branch, or is shown in a message.
    is_beside_message
        Whether its block does nothing else than to show a message, as for a warning that appears once.
    is_shown
        Whether the function tells its caller the result of this test.
    only_creates
        Whether this test only decides on one assignment, as in `if _buffer is None: _buffer = np.empty(9)`.
    """

    guards: Guards = Guards()
    is_in_test: bool = False
    is_beside_message: bool = False
    is_shown: bool = False
    only_creates: bool = False
    catches_key_error: bool = False


class Use(NamedTuple):
    """One read or write. `value` is what a write stores, and `empties` says that a removal leaves nothing."""

    action: Action
    place: Place
    context: Context
    value: ast.expr | None = None
    empties: bool = False

    @property
    def names(self) -> frozenset[str]:
        return self.place.changed if self.action in WRITES else frozenset(self.place.names)


class Branches(NamedTuple):
    """Exactly one of these ways runs."""

    ways: list[list[Step]]


type Step = Use | Branches | ast.Return | ast.Raise


class Function:
    """The `steps` of a function, or of a loop's body. `names` call it: a constructor also has that of its class."""

    def __init__(self, node: ast.FunctionDef | ast.AsyncFunctionDef | ast.Module, cls: str = "") -> None:
        self.node = node
        name = getattr(node, "name", "")
        self._is_constructor = name in ("__init__", "__post_init__")
        self.names = {cls, name} if self._is_constructor or name == "__new__" else {name}
        self.locals = Locals(node)
        self.steps = list(self._block(node.body, Context()))
        self.uses = list(_uses_in(self.steps))
        self.mentions = frozenset[str]().union(*(use.names for use in self.uses))

    def _block(self, lines: Sequence[ast.stmt], context: Context) -> Iterator[Step]:
        for number, line in enumerate(lines):
            if number == 0 or isinstance(lines[number - 1], ast.If):
                context = context._replace(is_beside_message=_only_shows_message(lines[number:]))
            yield from self._statement(line, context)
            match line:  # the lines below an early return are its other branch
                case ast.If(test, [*_, ast.Return() | ast.Continue()], []):
                    context = self._inside(line, guards_of(test, self.locals, is_true=False), context)
                case ast.Try([*_, ast.Return()] as tried, [handler]):
                    context = self._after_miss(tried, handler, context)

    def _inside(self, branch: ast.If, guards: Guards, context: Context) -> Context:
        if shows_its_branch(branch, self.node):
            return context
        return context._replace(guards=context.guards | guards)

    def _creates(self, branch: ast.If) -> bool:
        match branch:
            case ast.If(test, [ast.Assign([target])], []):
                empty = guards_of(test, self.locals, is_true=True).empty
                return not empty.isdisjoint(self.locals.place(target).changed)
        return False

    def _after_miss(self, tried: list[ast.stmt], handler: ast.ExceptHandler, context: Context) -> Context:
        if not variables_in(handler.type or ast.Pass()) & {"AttributeError", "KeyError", "NameError"}:
            return context
        places = (use.place for use in _uses_in(list(self._block(tried, context))))
        empty = frozenset(name for place in places if not place.keys for name in place.names[-1:])
        return context._replace(guards=context.guards | Guards(empty))

    def _statement(self, line: ast.stmt, context: Context) -> Iterator[Step]:  # noqa: C901 (one case for each statement)
        match line:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                pass
            case ast.If(test, body, orelse):
                is_shown = shows_its_branch(line, self.node)
                yield from self._test(
                    test, context._replace(is_shown=is_shown, only_creates=self._creates(line))
                )
                contexts = (
                    self._inside(line, guards_of(test, self.locals, is_true=at), context)
                    for at in (True, False)
                )
                yield Branches([list(steps) for steps in map(self._block, (body, orelse), contexts)])
            case ast.While(test, body, orelse):
                yield from self._test(test, context)
                yield Branches([list(self._block(body + orelse, context)), []])
            case ast.For(_, inputs, body, orelse) | ast.AsyncFor(_, inputs, body, orelse):
                is_range = isinstance(inputs, ast.Call) and variables_in(inputs.func) == {"range"}
                yield from (self._test if is_range else self._expression)(inputs, context)
                yield from self._block(body + orelse, context)
            case ast.With(items, body) | ast.AsyncWith(items, body):
                for item in items:
                    yield from self._expression(item.context_expr, context)
                yield from self._block(body, context)
            case ast.Try(body, handlers, orelse, final) | ast.TryStar(body, handlers, orelse, final):
                asks = any("KeyError" in variables_in(handler.type) for handler in handlers if handler.type)
                usual = list(self._block(body + orelse, context._replace(catches_key_error=asks)))
                others = [self._block(miss.body, self._after_miss(body, miss, context)) for miss in handlers]
                tried = [step for step in usual if isinstance(step, Use)]
                yield Branches([usual, *([*tried, *other] for other in others)])
                yield from self._block(final, context)
            case ast.Match(subject, cases):
                yield from self._expression(subject, context)
                yield Branches([list(self._block(case.body, context)) for case in cases])
            case ast.Assign(targets, value):
                yield from self._expression(value, context)
                for target in targets:
                    yield from self._assign(target, value, context)
            case ast.AnnAssign(target, _, ast.expr() as value):
                yield from self._statement(ast.Assign([target], value), context)
            case ast.AugAssign(target, _, value):
                yield from self._expression(value, context)
                yield from self._write(Action.UPDATE, target, context)
            case ast.Delete(targets):
                for target in targets:
                    yield from self._write(Action.REMOVE, target, context)
            case _:
                yield from self._expression(line, context._replace(is_in_test=_is_message(line)))
                if isinstance(line, ast.Return | ast.Raise):
                    yield line

    def _test(self, test: ast.expr, context: Context) -> Iterator[Use]:
        uses = list(self._expression(test, context._replace(is_in_test=True)))
        yield from uses
        for use in uses:
            if use.action is Action.SUMMARIZE and (variables_in(test) & self.locals.names) - {use.place.root}:
                yield use._replace(action=Action.ASK_LENGTH)

    def _assign(self, target: ast.expr, value: ast.expr, context: Context) -> Iterator[Use]:
        match target, value:
            case ast.Tuple(parts) | ast.List(parts), _:
                for part in parts:
                    yield from self._assign(part, value, context)
            case _, ast.BoolOp(ast.Or(), [old, *_]) | ast.IfExp(old):  # as in `_model = _model or load()`
                guards = guards_of(old, self.locals, is_true=False) | guards_of(
                    old, self.locals, is_true=True
                )
                context = context._replace(guards=context.guards | Guards(guards.empty))
                yield from self._write(Action.SET, target, context, value)
            case _, ast.Constant(constant) if constant is None or constant is False:
                yield from self._write(Action.REMOVE, target, context, empties=True)
            case _:
                yield from self._write(Action.SET, target, context, value)

    def _write(
        self,
        action: Action,
        target: ast.expr,
        context: Context,
        value: ast.expr | None = None,
        *,
        empties: bool = False,
    ) -> Iterator[Use]:
        yield from self._on_the_way(target, context)
        is_variable = isinstance(target, ast.Name) and not isinstance(target.ctx, ast.Load)
        if is_variable and variables_in(target) <= self.locals.names:
            return
        place = self.locals.place(target)
        if self._is_constructor and place.root == "self":
            return  # it writes to a new object
        if any(not variables_in(key) <= self.locals.counters for key in place.keys):
            action, empties = Action.STORE if action is Action.SET else action, False
        yield Use(action, place, context, value, empties)

    def _expression(self, node: ast.AST, context: Context) -> Iterator[Use]:
        match node:
            case ast.Call(ast.Attribute(_, "setdefault"), [_, *default]):
                yield from self._read(node, context)
                yield from self._write(Action.STORE, node, context, next(iter(default), ast.Constant(None)))
            case ast.Call(ast.Attribute(receiver, method), arguments, named) if method in CHANGING_METHODS:
                for argument in *arguments, *named:
                    yield from self._expression(argument, context)
                yield from self._write(CHANGING_METHODS[method], receiver, context, empties=method == "clear")
                yield Use(
                    Action.READ, Place().attribute(method), context
                )  # the user's own method may have this name
            case ast.Call(ast.Name("setattr"), [_, _, value]):
                yield from self._write(Action.SET, node, context, value)
            case ast.keyword("out", buffer):
                yield from self._write(Action.SET, buffer, context)
            case ast.Call(ast.Attribute(table, "items" | "keys" | "values"), []) | ast.Call(
                ast.Name(), [ast.Name() | ast.Attribute() as table], []
            ) if isinstance(node.func, ast.Attribute) or variables_in(node.func) <= {*_SUMMARIES}:
                yield from self._on_the_way(table, context)
                yield Use(Action.SUMMARIZE, self.locals.place(table), context)
            case ast.Compare(key, [ast.In() | ast.NotIn()], [table]):
                yield from self._expression(key, context)
                yield from self._on_the_way(table, context)
                yield Use(Action.ASK, self.locals.place(table).item(key), context)
            case ast.NamedExpr(_, value):
                yield from self._expression(value, context._replace(is_in_test=False))
            case ast.Name() | ast.Attribute() | ast.Subscript() | ast.Call() if self.locals.place(node).names:
                yield from self._read(node, context)
            case ast.Call(function, arguments, named):
                for part in *arguments, *named, function:
                    yield from self._expression(part, context)
            case _:
                for child in ast.iter_child_nodes(node):
                    yield from self._expression(child, context)

    def _read(self, node: ast.AST, context: Context) -> Iterator[Use]:
        yield from self._on_the_way(node, context)
        place = self.locals.place(node)
        if place.keys and (isinstance(node, ast.Call) or context.is_in_test or context.catches_key_error):
            yield Use(Action.ASK, place, context)
        yield Use(Action.READ, place, context)
        if isinstance(node, ast.Call) and isinstance(
            node.func, ast.Attribute
        ):  # `get` may be the user's method
            yield Use(Action.READ, Place().attribute(node.func.attr), context)

    def _on_the_way(self, node: ast.AST, context: Context) -> Iterator[Use]:
        """Yield the uses in the keys and arguments of a place, and in the call at which it begins."""
        holder = holder_of(node)
        if holder is None:
            if not isinstance(node, ast.Name) and not self.locals.place(node).names:
                yield from self._expression(node, context)
            return
        is_default = isinstance(holder, ast.Call) and getattr(holder.func, "attr", "") == "setdefault"
        yield from (self._expression if is_default else self._on_the_way)(holder, context)
        parts = node.args if isinstance(node, ast.Call) else [getattr(node, "slice", holder)]
        for part in parts:
            if part is not holder:
                yield from self._expression(part, context)


def _uses_in(steps: list[Step]) -> Iterator[Use]:
    for step in steps:
        if isinstance(step, Branches):
            for way in step.ways:
                yield from _uses_in(way)
        elif isinstance(step, Use):
            yield step


def _is_message(line: ast.stmt) -> bool:
    match line:
        case ast.Expr(ast.Call(ast.Name(name) | ast.Attribute(attr=name))):
            return name in _MESSAGES
    return False


def _only_shows_message(lines: Sequence[ast.stmt]) -> bool:
    """Return whether these lines are messages, and one more line, which notes that they were shown."""
    return len(lines) > 1 and sum(not _is_message(line) for line in lines) == 1


@functools.lru_cache(maxsize=256)
def functions_of(text: bytes) -> list[Function]:
    try:
        with warnings.catch_warnings(action="ignore"):  # the import has shown them
            tree = ast.parse(text)
    except SyntaxError:  # the file was edited before RustRay could read it
        return []
    return [
        Function(node, cls=holder.name if isinstance(holder, ast.ClassDef) else "")
        for holder in ast.walk(tree)
        for node in ast.iter_child_nodes(holder)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    ]
