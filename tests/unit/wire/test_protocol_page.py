"""docs/protocol.md matches the declared messages. ``python -m tests.unit.wire.test_protocol_page`` writes the page."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

from rustray.wire.schema import DictOf, Fields, ListOf, Maybe, MessageOf, Record, Row, Type

from rustray.wire import schema
from rustray.wire.messages import tables as messages

PAGE = Path(__file__).resolve().parents[3] / "docs" / "protocol.md"

INTRODUCTION = """# Messages between processes

This page lists all messages between the processes of a cluster. It is generated from `rustray/wire/messages.py`. To
update it, run `python -m tests.unit.wire.test_protocol_page`.

A message is a tuple: its name, and then its fields in the order of the tables. `[field]` may be missing. The types are
at the end of this page.

- **On one machine**, processes use Unix sockets. Messages travel in frames (`wire/frames.py`): a length of 4 bytes, and
  a list of messages in the format of Python's `marshal`. File descriptors travel with the message that mentions them.
- **Between machines**, processes use gRPC streams with the same frames (`wire/channels.py`). The server checks the
  token, TLS and the version first.

Nodes check each message from a client or another node, and heads check each message from a node. A message with a wrong
field is refused, and its sender receives a typed error. Programs in other languages use the
[gRPC service](grpc.md) instead."""

SECTIONS: tuple[tuple[str, str, Mapping[str, Fields]], ...] = (
    (
        "First message of a client to its node",
        'The message is `("hello", versions, kind, fields)`. The node answers with `welcome`, `refused` or `ended`.',
        messages.HELLOS,
    ),
    ("Client to node", "A client is a driver or a worker.", messages.CLIENT_TO_NODE),
    ("Node to client", "", messages.NODE_TO_CLIENT),
    ("Node to worker", "", messages.NODE_TO_WORKER),
    (
        "First message of a node to a head",
        "The head answers with `joined` or `refused`. The code of `refused` is `not_leader`, `unable`, `removed`, "
        "`version` or `invalid`. With `not_leader`, the reason is the address of the leader.",
        {"join": messages.JOIN},
    ),
    (
        "Node to head",
        'Messages that change the replicated state travel as `("keep", number, message)`. The head answers `("ack", '
        "number)` when the change is committed. Until then the node sends them again after each reconnection.",
        messages.NODE_TO_HEAD | messages.LINK_TO_HEAD,
    ),
    ("Head to node", "", messages.HEAD_TO_NODE),
    (
        "Node to node",
        "Each node opens a channel to every node that it sends messages to. The first message is `neighbour`. The "
        "receiver answers with `accepted` and the number of messages that it has received so far, and later with "
        "`ack`. So each message arrives once, even if the connection breaks. Both nodes send `epoch`, the epoch of "
        "their leader. `ping` and `pong` measure the round trip.",
        messages.NODE_TO_NODE,
    ),
    (
        "Object store to object store",
        'These messages travel in `objects`. "You" is the receiver.',
        messages.STORE_TO_STORE,
    ),
    (
        "Large objects between nodes",
        "Large objects have separate channels. The first message of each channel is `pull`.",
        messages.PULLS,
    ),
    ("Queries", "These questions travel in `query`, and the answers in `answer`.", messages.QUESTIONS),
)

NAMES = {
    kind: name.lower().replace("_", " ")
    for name, kind in vars(schema).items()
    if isinstance(kind, Type) and not name.startswith("_")
}


def describe(kind: Type, named: bool = True) -> str:
    """Return the name of a type. If it has no name, or `named` is False, describe its parts."""
    if named and kind in NAMES:
        return NAMES[kind]
    if isinstance(kind, Maybe):
        return f"{describe(kind.inner)} or None"
    if isinstance(kind, ListOf):
        return f"list of {describe(kind.item)}"
    if isinstance(kind, Row):
        return f"({', '.join(map(describe, kind.items))})"
    if isinstance(kind, DictOf):
        return f"dict of {describe(kind.key)}: {describe(kind.value)}"
    if isinstance(kind, Record):
        fields = [f"`{name}` {describe(item)}" for name, item in kind.required.items()]
        fields += [f"[`{name}`] {describe(item)}" for name, item in kind.optional.items()]
        return f"dict {{{', '.join(fields)}}}"
    if isinstance(kind, MessageOf):
        return "message"
    return kind.text.replace("|", "\\|")


def fields_of(message: Fields) -> str:
    texts = []
    for index, (name, kind) in enumerate(message.kinds):
        shown = f"`{name}`" if index < message.least else f"[`{name}`]"
        texts.append(f"{shown} {describe(kind)}")
    return ", ".join(texts)


def lines() -> Iterator[str]:
    yield INTRODUCTION
    for title, text, table in SECTIONS:
        yield f"\n## {title}\n"
        if text:
            yield f"{text}\n"
        yield "| message | meaning | fields |\n|---|---|---|"
        for name, message in table.items():
            yield f"| `{name}` | {message.meaning} | {fields_of(message)} |"
    yield "\n## Types\n\nSystem text, such as a path, may also contain bytes that are not UTF-8 (`os.fsdecode`).\n"
    yield "| type | values |\n|---|---|"
    for kind, name in NAMES.items():
        yield f"| {name} | {describe(kind, named=False)} |"


def page() -> str:
    return "\n".join(lines()) + "\n"


def test_page_is_current() -> None:
    assert PAGE.read_text() == page(), "run `python -m tests.unit.wire.test_protocol_page`"


if __name__ == "__main__":
    PAGE.write_text(page())
