"""Finds the statements that look like a setting inside a library. Their form only says where to listen."""

import ast
import functools
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from rustray._cells.code.assigned_names import identifiers_in

_REPLACING = re.compile(r"(Set|use)([_A-Z]|$)|set(?!up|attr|p$)|field_size_limit$")
_ADDING = re.compile(
    r"(enable|disable|register|update|autolog|add_enabled)([_A-Z]|$)"
    r"|add_(type|\w*(constructor|representer|resolver))$"  # most other `add_...` change an argument or a figure
)
_UNDOING = re.compile(r"(reset|unset|unregister|deregister)([_A-Z]|$)")
_SQL_SETTING = re.compile(
    r"\s*(SET|RESET)\s+(?:GLOBAL\s+|SESSION\s+)?(\w*)\s*(=|;|TO\b|$|(?<=VARIABLE )|(?<=TIME ))", re.IGNORECASE
)
_BLOCKS = "body", "orelse", "finalbody", "handlers", "cases"
IN_MODULE = "<local module>"


@dataclass(eq=False)
class Site:
    """A statement that may be a setting.

    Attributes
    ----------
    place
        What it assigns or calls.
    shown
        The place in the user's spelling. It never has the value, which may be a secret.
    function
        The global name of the function or class that has this statement, `IN_MODULE`, or "".
    """

    statement: ast.stmt
    place: ast.expr
    call: ast.Call | None
    shown: str
    function: str

    @functools.cached_property
    def root(self) -> str:
        return re.split(r"\W", self.shown)[0]

    @functools.cached_property
    def names(self) -> list[str]:
        return sorted(identifiers_in(self.statement))

    @functools.cached_property
    def text(self) -> str:
        """The whole call, or the place of an assignment."""
        return ast.unparse(self.call or self.place)

    @functools.cached_property
    def verb(self) -> str:
        if self.call and (sql := _sql_setting(self.call)):
            return sql[1].lower()
        return _name_of(self.place)

    @property
    def is_in_module(self) -> bool:
        return self.function == IN_MODULE

    @property
    def is_undoing(self) -> bool:
        return bool(self.call and _UNDOING.match(self.verb))

    @functools.cached_property
    def selectors(self) -> list[str]:
        """The variables that choose what is set, such as `name` in `set_option(name, value)`."""
        if self.call is None:
            return sorted(identifiers_in(self.place))
        if not _REPLACING.match(self.verb):
            return self.names
        arguments = self.call.args
        parts = [
            *arguments[:-1],
            *(last for last in arguments[-1:] if isinstance(last, ast.Starred)),
            *(keyword.value for keyword in self.call.keywords if keyword.arg is None),
        ]
        return sorted(set().union(*map(identifiers_in, parts)))

    @functools.cached_property
    def possible_selectors(self) -> list[str]:
        """A string or a dict in these variables may also choose, as in `set_flag(name)` or `set_options(table)`."""
        return sorted(identifiers_in(self.call.args[0])) if self.call and len(self.call.args) == 1 else []


class ImportedNames:
    """The names that the notebook's import statements bind, whether or not they have run."""

    def __init__(self) -> None:
        self.full_names: dict[str, str] = {}
        self.star_modules: set[str] = set()

    def add(self, statement: ast.Import | ast.ImportFrom) -> None:
        for alias in statement.names:
            if isinstance(statement, ast.Import):
                module = alias.name if alias.asname else alias.name.partition(".")[0]
                self.full_names[alias.asname or module] = module
            elif alias.name == "*":
                self.star_modules.add(str(statement.module))
            else:
                self.full_names[alias.asname or alias.name] = f"{statement.module}.{alias.name}"


def find_sites(nodes: Iterable[ast.AST], imports: ImportedNames, function: str = "") -> Iterator[Site]:
    """Yield the sites in these statements and in their blocks, and add their imports to `imports`.

    Each local cell pays for this search, so it does not enter expressions.
    """
    for node in nodes:
        match node:
            case ast.Import() | ast.ImportFrom():
                imports.add(node)
            case ast.Assign(targets=targets):
                for target in targets:
                    yield from _assignments(node, getattr(target, "elts", [target]), function)
            case ast.AugAssign(target=target):
                yield from _assignments(node, [target], function)
            case ast.Expr(ast.Call(func=place) as call):
                if shown := _shown_call(call):
                    yield Site(node, place, call, shown, function)
            case _:
                inner = function or (node.name if hasattr(node, "decorator_list") else "")  # type: ignore[attr-defined]
                for field in _BLOCKS:
                    yield from find_sites(getattr(node, field, ()), imports, inner)


def called_names(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yield a text such as `config.apply` for each statement that is a call, or assigns the result of one."""
    for node in nodes:
        match node:
            case ast.Expr(ast.Call(function)) | ast.Assign(value=ast.Call(function)):
                yield _without_values(function)
            case ast.Expr() | ast.Assign():
                pass
            case _:
                for field in _BLOCKS:
                    yield from called_names(getattr(node, field, ()))


def _assignments(statement: ast.stmt, targets: list[ast.expr], function: str) -> Iterator[Site]:
    for target in targets:
        if (shown := _without_values(target))[:1].isidentifier() and not shown.startswith("self."):
            yield Site(statement, target, None, shown, function)


def _shown_call(call: ast.Call) -> str:
    """Return what a call seems to set, or ""."""
    name, sql = _name_of(call.func), _sql_setting(call)
    if not (sql or _REPLACING.match(name) or _ADDING.match(name) or _UNDOING.match(name)):
        return ""
    shown = _without_values(call.func)
    if not shown[:1].isidentifier() or shown.startswith("self."):
        return ""
    return f'{shown}("{f"{sql[1].upper()} {sql[2]}".strip()} ...")' if sql else shown


def _name_of(node: ast.expr) -> str:
    return str(getattr(node, "attr", None) or getattr(node, "id", ""))


def _sql_setting(call: ast.Call) -> re.Match[str] | None:
    """Find the verb and the option in a call such as `duckdb.sql("SET integer_division = true")`."""
    match call.args:
        case [ast.Constant(str(text)), *_]:
            found = _SQL_SETTING.match(text)
            return found if found and found[2] else None
        case [ast.JoinedStr([ast.Constant(str(text)), *_]), *_]:
            return _SQL_SETTING.match(text)
    return None


def _without_values(node: ast.expr) -> str:
    """Return a text such as `ql.Settings.instance().evaluationDate`. It begins with a name only if it may be a setting.

    A call with arguments in the middle creates a new object, as in `read_file(path).set_index("id")`.
    """
    match node:
        case ast.Name(name, ast.Load()):
            return name
        case ast.Attribute(owner, attribute):
            return f"{_without_values(owner)}.{attribute}"
        case ast.Subscript(owner, ast.Constant(str(key))) if re.fullmatch(r"[A-Za-z_.]+", key):
            return f"{_without_values(owner)}[{key!r}]"
        case ast.Subscript(owner):
            return f"{_without_values(owner)}[...]"
        case ast.Call(function, [], []):
            return f"{_without_values(function)}()"
    return ""
