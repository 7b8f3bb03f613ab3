"""The types of message fields, and the errors for wrong values."""

from __future__ import annotations

import marshal
import random
from typing import Any

import pytest

from rustray.errors import OptionError, SessionError
from rustray.errors.error_packing import pack_error, pack_system_error
from rustray.wire import schema
from rustray.wire.messages import tables as messages
from rustray.wire.schema import DictOf, FieldError, Fields, ListOf, Maybe, Record, Row, check_message
from tests.fuzz.values import JUNK, Values

DECLARED = {
    "add": Fields(
        "Add.",
        1,
        name=schema.TEXT,
        options=Record({"count": schema.COUNT}, {"rows": ListOf(Row(schema.INT))}),
    )
}


@pytest.mark.parametrize(
    ("kind", "right", "wrong"),
    [
        (schema.BOOL, [True, False], [0, 1, None, "True"]),
        (schema.INT, [-1, 2**63 - 1], [True, 1.0, 2**63, None]),
        (schema.COUNT, [0, 5], [-1, "5"]),
        (schema.NUMBER, [-1.5, 0], [float("nan"), float("inf"), 10**40, True, "1"]),
        (schema.AMOUNT, [0, 2.5], [-0.1]),
        (schema.TEXT, ["", "größe"], ["\ud800", b"", 7]),
        (schema.SYSTEM_TEXT, ["\udcff"], [b"", 7]),
        (schema.one_of("a", "b"), ["a"], ["c", ["a"], None]),
        (
            schema.ERROR,
            [pack_system_error(SessionError("a")), pack_error(ValueError("a"), "f")],
            [b"", b"error", bytes(99), marshal.dumps((None, b"", b"", "a")), None],
        ),
        (Maybe(schema.TEXT), [None, "a"], [7]),
        (ListOf(schema.INT), [[], (1, 2)], [{1}, [1, "2"], None]),
        (Row(schema.INT, schema.TEXT), [(1, "a"), [1, "a"]], [(1,), (1, "a", 2), ("a", 1)]),
        (DictOf(schema.TEXT, schema.INT), [{}, {"a": 1}], [[], {1: 1}, {"a": "1"}]),
        (Record({"a": schema.INT}), [{"a": 1}, {"a": 1, "newer": object}], [{}, {"a": "1"}, []]),
    ],
)
def test_types_refuse_other_values(kind: schema.Type, right: list[Any], wrong: list[Any]) -> None:
    for value in right:
        kind.check(value)
    for value in wrong:
        with pytest.raises(FieldError):
            kind.check(value)


@pytest.mark.parametrize(
    ("message", "text"),
    [
        (("add", 7), "name: 7 is not text"),
        (("add", "a", {"count": "1"}), "options.count: str is not a whole number of at least 0"),
        (("add", "a", {}), "options.count: it is missing"),
        (("add", "a", {"count": 1, "rows": [(1,), (None,)]}), "options.rows.1.0: NoneType is not"),
        (("add",), "it has 0 fields"),
        (("add", "a", {"count": 1}, 3), "it has 3 fields"),
        (("remove", "a"), "there is no message 'remove'"),
        ((["add"],), "begins with its name"),
        ("add", "begins with its name"),
    ],
)
def test_errors_name_the_field_and_the_expected_type(message: Any, text: str) -> None:
    with pytest.raises(OptionError) as raised:
        check_message(DECLARED, message)
    assert text in str(raised.value)


def test_optional_fields_may_be_missing() -> None:
    check_message(DECLARED, ("add", "a"))
    check_message(DECLARED, ("add", "a", {"count": 1}))


@pytest.mark.parametrize(
    "declared",
    [
        messages.CLIENT_TO_NODE,
        messages.NODE_TO_HEAD,
        messages.LINK_TO_HEAD,
        messages.NODE_TO_NODE,
        messages.HELLOS,
        messages.QUESTIONS,
    ],
)
@pytest.mark.slow
def test_wrong_values_raise_only_field_errors(declared: dict[str, Fields]) -> None:
    values = Values(random.Random(1), {})
    for op, fields in declared.items():
        for _ in range(50):
            right = [values.right(kind) for _name, kind in fields.kinds]
            check_message(declared, (op, *right))
            marshal.dumps(right)
            for at, (_name, kind) in enumerate(fields.kinds):
                for junk in (*JUNK[:: 1 + len(fields.kinds)], values.wrong(kind, right[at])):
                    try:
                        check_message(declared, (op, *right[:at], junk, *right[at + 1 :]))
                    except FieldError:
                        pass  # any other exception fails the test
