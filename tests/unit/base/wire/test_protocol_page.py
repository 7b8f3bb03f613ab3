"""docs/internals/messages.md is current. To write it again, run `python -m tests.unit.base.wire.test_protocol_page`."""

from __future__ import annotations

import ast
import importlib
import pkgutil
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from rustray._base.wire import messages
from rustray._base.wire.codec import decoder_of
from rustray._base.wire.messages import Invalid, Message, messages_of

PAGE = Path(__file__).resolve().parents[4] / "docs" / "internals" / "messages.md"

INTRODUCTION = """# Messages between processes

This page lists all messages between the processes of a cluster. It is generated from the classes in
`rustray/_base/wire/messages/`. To update it, run `python -m tests.unit.base.wire.test_protocol_page`.

- **On one machine**, processes use Unix sockets. Messages are sent in frames (`wire/frames.py`): a length of 4 bytes,
  and a list of messages in MessagePack (`wire/codec.py`). File descriptors are sent with the message that mentions
  them.
- **Between machines**, processes use gRPC streams with the same frames (`wire/channels.py`). The server checks the
  token, TLS and the version first.

The receiver checks each field against its type. A message with a wrong field is refused, and a client that has sent it
receives a typed error. `model/structs.py` and `wire/messages/specs.py` define most of the types. Programs in other
languages use the [gRPC service](../grpc.md) instead."""

MODULES = [
    importlib.import_module(f"{messages.__name__}.{module.name}")
    for module in pkgutil.iter_modules(messages.__path__)
]
SOURCES = {
    getattr(module, node.name): node
    for module in MODULES
    for node in ast.parse(Path(str(module.__file__)).read_text()).body
    if isinstance(node, ast.ClassDef)
}
"""The definition of each class. Its annotations have the names of the types."""
DIRECTIONS = [kind for kind in SOURCES if Message in kind.__bases__ and kind is not Invalid]


def fields_of(kind: type) -> str:
    return ", ".join(
        f"`{ast.unparse(node)}`".replace("|", "\\|")
        for base in reversed(kind.__mro__)
        if base in SOURCES
        for node in SOURCES[base].body
        if isinstance(node, ast.AnnAssign)
    )


def lines() -> Iterator[str]:
    yield INTRODUCTION
    for direction in DIRECTIONS:
        yield f"\n## {direction.__name__}\n\n{ast.get_docstring(SOURCES[direction])}\n"
        yield "| message | meaning | fields |\n|---|---|---|"
        for kind in filter(set(messages_of(direction)).__contains__, SOURCES):
            meaning = " ".join(str(kind.__doc__).split())
            yield f"| `{kind.__name__}` | {meaning} | {fields_of(kind)} |"


def page() -> str:
    return "\n".join(lines()) + "\n"


def test_page_is_current() -> None:
    assert PAGE.read_text() == page(), "run `python -m tests.unit.base.wire.test_protocol_page`"


@pytest.mark.parametrize("direction", DIRECTIONS)
def test_all_messages_have_a_meaning_and_can_be_decoded(direction: type[Message]) -> None:
    decoder_of(direction)
    assert [kind for kind in messages_of(direction) if not kind.__doc__] == []
    assert max(Counter(kind.__name__ for kind in messages_of(direction)).values()) == 1


if __name__ == "__main__":
    PAGE.write_text(page())
