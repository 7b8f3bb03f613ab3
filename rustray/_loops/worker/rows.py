"""Reads the records of one iteration as the rows of a table. `write_log` describes the records.

Only the text of a record is needed, so this also works for the saved run of an earlier kernel.
"""

from __future__ import annotations

import ast
import functools
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from enum import Enum, auto
from itertools import chain
from typing import Any, NamedTuple

from rustray._base.text.hidden_names import UNNAMED, is_hidden, with_user_names
from rustray._loops.worker.snapshots import ChangedLater
from rustray._loops.worker.write_log import KERNEL_NAME
from rustray._maps.columns import columns_of, key_name

Row = dict[object, Any]
_HOLE = re.compile(r"_\d+")


class Effect(Enum):
    """What a record adds to the table."""

    NOTHING = auto()
    ITEM = auto()  # `v.append(y)` and `v[key] = y`
    TERM = auto()  # `v += y`, which adds the items if `y` is a list
    ITEMS = auto()  # `v.extend(ys)`
    PAIRS = auto()  # `v.update(pairs)`
    VARIABLES = auto()  # an ordered line, with the worker's variables that it reads


_OF_METHODS = {"append": Effect.ITEM, "add": Effect.ITEM, "extend": Effect.ITEMS, "update": Effect.PAIRS}


class Form(NamedTuple):
    """The meaning of a record's text. It has `holes` holes, and `value` and `keys` are the numbers of some."""

    holes: int
    effect: Effect = Effect.NOTHING
    variable: str = ""
    value: int = 0
    keys: tuple[int, ...] = ()


@functools.lru_cache(maxsize=1000)
def form_of(text: str) -> Form:
    statement = ast.parse(text).body[0]
    holes = len(set(_holes_in(statement)))
    match statement:
        case ast.Expr(ast.Call(ast.Attribute(ast.Name(name), "run"))) if name == KERNEL_NAME:
            return Form(holes, Effect.VARIABLES)
        case ast.Expr(ast.Call(ast.Attribute(target, method), [ast.Name(value)])) if method in _OF_METHODS:
            effect = _OF_METHODS[method]
        case ast.Assign([ast.Subscript() as target], ast.Name(value)):
            effect = Effect.ITEM
        case ast.AugAssign(target, _, ast.Name(value)):
            effect = Effect.TERM
        case _:
            return Form(holes)
    keys: list[int] = []
    while not isinstance(target, ast.Name):
        match target:
            case ast.Subscript(inner, key) | ast.Call(inner, [key, *_]):
                keys[:0] = sorted(_holes_in(key))
                target = inner
            case ast.Attribute(inner):
                target = inner
            case _:
                return Form(holes)
    variable = with_user_names(target.id).replace(UNNAMED, "value") if is_hidden(target.id) else target.id
    return Form(holes, effect, variable, int(value[1:]), tuple(keys))


def _holes_in(node: ast.AST) -> list[int]:
    names = (name.id for name in ast.walk(node) if isinstance(name, ast.Name))
    return [int(name[1:]) for name in names if _HOLE.fullmatch(name)]


def written_value(form: Form, hole: object) -> Any:
    """Return the state of a value that the write uses. A container keeps an item, and so sees its later changes."""
    if type(hole) is not ChangedLater:
        return hole
    return hole.now if form.effect is Effect.ITEM else hole.then


def rows_of(records: Sequence[Any]) -> list[Row]:
    """Return a row for each collected item. Variables with equally many items share their rows.

    A single peak does not belong to the first of three times, so it gets its own row.
    An iteration that collects nothing has one row with the variables that its ordered lines read, if there are any.
    """
    items: dict[str, list[Mapping[object, object]]] = defaultdict(list)
    read: Row = {}
    position = 0
    while position < len(records):
        form = form_of(records[position])
        holes = records[position + 1 : position + 1 + form.holes]
        position += 1 + form.holes
        if form.effect is Effect.VARIABLES:
            read |= {name: value for name, value in holes[0].items() if not name.startswith("__")}
        elif form.effect is not Effect.NOTHING:
            items[form.variable] += _items(form, holes)
    by_count: dict[int, list[Row]] = {}
    for variable, own in items.items():
        shared = by_count.setdefault(len(own), [{} for _item in own])
        for row, columns in zip(shared, own, strict=True):
            row |= {f"{key} ({variable})" if key in row else key: part for key, part in columns.items()}
    rows = list(chain.from_iterable(by_count.values()))
    return rows or ([read] if read else [])


def _items(form: Form, holes: Sequence[Any]) -> Iterable[Mapping[object, object]]:
    keys = [holes[number] for number in form.keys]
    value = written_value(form, holes[form.value])
    if not has_items(form, value):
        return [_columns(form.variable, keys, value)]
    if form.effect is not Effect.PAIRS:
        return (_columns(form.variable, keys, item) for item in value)
    if isinstance(value, Mapping):
        value = value.items()
    return (_columns_of_pair(form.variable, keys, item) for item in value)


def _columns_of_pair(variable: str, keys: Sequence[object], item: object) -> Mapping[object, object]:
    if type(item) is tuple and len(item) == 2:
        key, value = item
        return _columns(variable, [*keys, key], value)
    # A set and a `Counter` also have `update`, and take single items.
    return _columns(variable, keys, item)


def has_items(form: Form, value: object) -> bool:
    """Return whether a write adds the items of this value, and not the value itself."""
    if form.effect is Effect.TERM:
        return type(value) is list
    return form.effect in (Effect.ITEMS, Effect.PAIRS) and isinstance(value, Iterable)


def _columns(variable: str, keys: Sequence[object], value: object) -> Mapping[object, object]:
    columns: dict[object, object] = {}
    if keys:
        columns |= columns_of(keys[0] if len(keys) == 1 else tuple(keys), key_name(variable))
    return columns | dict(columns_of(value, variable))
