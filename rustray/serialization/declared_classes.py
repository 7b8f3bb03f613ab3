"""Pickles the classes of SQLAlchemy and SQLModel, which map the tables of a database.

The attributes of such a class refer to the whole mapping and cannot be pickled. Therefore, the source of its `class`
statement is sent, and the receiver executes it once. Relationships refer to other classes and tables by name, so all
classes and tables of the mapping are sent.
"""

from __future__ import annotations

import ast
import functools
import linecache
import symtable
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary


class _Statement(NamedTuple):
    """A `class` statement, and the global variables that it uses.

    The variables in `at_once` are needed to execute the statement. Only its functions need the variables in `later`.
    """

    source: str
    at_once: tuple[str, ...]
    later: tuple[str, ...]


_received: WeakKeyDictionary[type, tuple[_Statement, dict[str, Any]]] = WeakKeyDictionary()
"""For each class that this process has received: its statement, and its global variables."""


def is_declared(cls: type) -> bool:
    return "sqlalchemy.orm" in sys.modules and hasattr(cls, "_sa_registry")


def reduce_declared(cls: Any) -> tuple[Any, tuple[Any, ...], Any] | None:
    """Return a function and its arguments that create a class like `cls`, and the state for `update_declared`.

    Return None if the source of the class is not available.
    """
    statement, variables = _received.get(cls) or (_find(cls.__name__), vars(sys.modules["__main__"]))
    tables = tuple(cls.metadata.tables.values())
    if statement is not None:
        at_once, later = (
            {name: variables[name] for name in names if name in variables}
            for names in (statement.at_once, statement.later)
        )
        return _execute, (cls.__name__, statement, at_once), (later, tables)
    if "registry" in cls.__dict__:  # a base class that the function `declarative_base` has made
        return _base, (cls.__name__, cls.metadata.schema, dict(cls.metadata.naming_convention)), ({}, tables)
    return None


def _execute(name: str, statement: _Statement, variables: dict[str, Any]) -> Any:
    space = {**variables, "__name__": "__main__"}
    exec(compile(statement.source, f"<class {name}>", "exec", dont_inherit=True), space)
    _received[space[name]] = statement, space
    return space[name]


def _base(name: str, schema: str | None, naming_convention: dict[str, Any]) -> Any:
    from sqlalchemy import MetaData
    from sqlalchemy.orm import declarative_base

    return declarative_base(name=name, metadata=MetaData(schema=schema, naming_convention=naming_convention))


def update_declared(cls: type, state: tuple[dict[str, Any], Any]) -> None:
    if cls in _received:
        _received[cls][1].update(state[0])


def _find(name: str) -> _Statement | None:
    """Return the newest `class` statement with this name in the program or the notebook."""
    return next(filter(None, (_parse(source, name) for source in _sources())), None)


def _sources() -> Iterator[str]:
    variables = vars(sys.modules["__main__"])
    if isinstance(variables.get("__file__"), str):
        yield "".join(linecache.getlines(variables["__file__"]))
    yield from reversed(variables.get("In", ()))  # the cells of a notebook


@functools.lru_cache(1000)
def _parse(source: str, name: str) -> _Statement | None:
    if f"class {name}" not in source:
        return None
    for node in ast.parse(source).body:
        if isinstance(node, ast.ClassDef) and node.name == name:
            statement = ast.unparse(node)
            used = dict(_names(symtable.symtable(statement, "", "exec")))
            return _Statement(
                statement,
                tuple(sorted(one for one, is_later in used.items() if not is_later and one != name)),
                tuple(sorted(one for one, is_later in used.items() if is_later and one != name)),
            )
    return None


def _names(table: symtable.SymbolTable, in_function: bool = False) -> Iterator[tuple[str, bool]]:
    """Yield the global names in a table, and whether only functions use them."""
    in_function = in_function or table.get_type() == "function"
    for child in table.get_children():
        yield from _names(child, in_function)
    for symbol in table.get_symbols():
        if symbol.is_referenced() and (symbol.is_global() or table.get_type() == "module"):
            yield symbol.get_name(), in_function


def reduce_table(table: Any) -> Any:
    """Reduce a table of SQLAlchemy. If it belongs to a mapping, it also belongs to this mapping in the receiver."""
    classes = [
        value
        for value in (*vars(sys.modules["__main__"]).values(), *_received)
        if isinstance(value, type)
        and is_declared(value)
        and getattr(value, "metadata", None) is table.metadata
    ]
    for cls in classes:
        if cls.__dict__.get("__table__") is table:
            return getattr, (cls, "__table__")
    if not classes:
        return table.__reduce_ex__(5)
    from sqlalchemy import MetaData

    return _table, (classes[0], table.to_metadata(MetaData()))


def _table(cls: Any, copy: Any) -> Any:
    existing = cls.metadata.tables.get(copy.key)
    return copy.to_metadata(cls.metadata) if existing is None else existing
