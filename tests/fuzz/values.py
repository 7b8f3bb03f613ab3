"""Correct and wrong values for the fields of messages, made from their declared types."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from typing import Any

from rustray.errors import OptionError, SessionError
from rustray.errors.error_packing import pack_system_error
from rustray.wire import schema
from rustray.wire.schema import DictOf, Fields, ListOf, Maybe, MessageOf, Record, Row, Type


def _nested(depth: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(depth):
        value = [value]
    return value


JUNK: tuple[Any, ...] = (
    *(None, True, False, Ellipsis, 0, 1, -1, 2**31, 2**63, -(2**64), 10**40, 0.5, -0.0, 1e308, 3 + 4j),
    *(float("nan"), float("inf"), float("-inf")),
    *("", "x", "\ud800", "a\0b", "7", "x" * 100_000, b"", b"x", b"\xff" * 17, bytes(100_000)),
    *((), (1,), [], [None], {}, {1: 2}, {"": None}, {(1, 2): [3]}, {"name": 7}, frozenset({1}), _nested(100)),
)
"""Values of every type that a frame can contain."""


class Values:
    """Makes messages.

    Parameters
    ----------
    own: functions that return correct values of some types. With these values, a correct message does not affect other
        programs.
    """

    def __init__(self, rng: random.Random, own: Mapping[Type, Callable[[], Any]]) -> None:
        self._rng = rng
        self._own = {
            schema.ANY: self.junk,
            schema.BOOL: lambda: rng.random() < 0.5,
            schema.BYTES: lambda: b"key%d" % rng.randrange(8),
            schema.TEXT: lambda: rng.choice(("fuzz", "größe", "in")),
            schema.SYSTEM_TEXT: lambda: rng.choice(("fuzz", "/tmp", "\udcff")),
            schema.INT: lambda: rng.randrange(-1, 3),
            schema.COUNT: lambda: rng.randrange(4),
            schema.REQUEST: lambda: rng.randrange(4),
            schema.ERROR: lambda: pack_system_error(SessionError("fuzz")),
            schema.NUMBER: lambda: rng.random() * 10,
            schema.AMOUNT: lambda: rng.random() * 10,
            **own,
        }

    def junk(self) -> Any:
        """Return a value of any type."""
        return self._rng.choice(JUNK)

    def message(self, declared: Mapping[str, Fields]) -> tuple[Any, ...]:
        """Return a declared message. Most messages have one wrong field."""
        rng = self._rng
        op = rng.choice(list(declared))
        kinds = [kind for _name, kind in declared[op].kinds]
        fields = [self.right(kind) for kind in kinds]
        chance = rng.random()
        if fields and chance < 0.85:
            index = rng.randrange(len(fields))
            fields[index] = self.wrong(kinds[index], fields[index])
        elif fields and chance < 0.9:
            del fields[rng.randrange(len(fields))]
        elif chance < 0.95:
            fields.append(self.junk())
        return (op, *fields)

    def right(self, kind: Type) -> Any:
        """Return a correct value of this type."""
        if kind in self._own:
            return self._own[kind]()
        if isinstance(kind, Maybe):
            return None if self._rng.random() < 0.3 else self.right(kind.inner)
        if isinstance(kind, ListOf):
            return [self.right(kind.item) for _ in range(self._rng.randrange(3))]
        if isinstance(kind, Row):
            return tuple(self.right(item) for item in kind.items)
        if isinstance(kind, DictOf):
            return {self.right(kind.key): self.right(kind.value) for _ in range(self._rng.randrange(3))}
        if isinstance(kind, Record):
            optional = {name: item for name, item in kind.optional.items() if self._rng.random() < 0.5}
            return {name: self.right(item) for name, item in {**kind.required, **optional}.items()}
        if isinstance(kind, MessageOf):
            name = self._rng.choice(list(kind.declared))
            return (name, *(self.right(field) for _name, field in kind.declared[name].kinds))
        # Try the first value of `one_of`, a number and an id.
        for value in (kind.text.split("'")[1::2] or ("",))[0], 0, bytes(16):
            if kind.accepts(value):
                return value
        raise AssertionError(f"cannot make a value of the type {kind}")

    def wrong(self, kind: Type, right: Any) -> Any:
        """Return a value that this type does not accept, or `right` with one wrong value inside."""
        rng = self._rng
        if isinstance(kind, Maybe) and right is not None:
            return self.wrong(kind.inner, right)
        if right and rng.random() < 0.8:
            if isinstance(kind, Record):
                name = rng.choice(list(right))
                item = {**kind.optional, **kind.required}[name]
                return {**right, name: self.wrong(item, right[name])}
            if isinstance(kind, DictOf):
                name = rng.choice(list(right))
                return {**right, name: self.wrong(kind.value, right[name])}
            if isinstance(kind, ListOf | Row):
                index = rng.randrange(len(right))
                item = kind.items[index] if isinstance(kind, Row) else kind.item
                return [*right[:index], self.wrong(item, right[index]), *right[index + 1 :]]
        for _ in range(20):
            value = self.junk()
            try:
                kind.check(value)
            except OptionError:
                return value
        return self.junk() if kind is schema.ANY else right
