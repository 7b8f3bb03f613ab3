"""Encodes and decodes the body of a frame: a list of messages.

The usual format is MessagePack. It cannot encode strings with surrogates, which file names can contain, or integers
beyond 64 bits. A list with such a value is encoded with `marshal` instead. The first byte shows the format. Both
formats create only plain values, so reading a frame never runs code from the sender.

Both formats are checked against the annotations of the message's class. So a handler never receives a value of a wrong
type, with which it could fail after it has changed half of its state. A tuple in a field of the type `object` may
arrive as a list.
"""

from __future__ import annotations

import contextlib
import functools
import marshal
from collections.abc import Sequence
from types import GenericAlias
from typing import TYPE_CHECKING

from rustray._base.model import option_checks
from rustray._base.model.structs import HAS_MSGSPEC, UTF_8, Struct
from rustray._base.wire.messages import Invalid, Message, messages_of, union_of

if TYPE_CHECKING or HAS_MSGSPEC:  # Ray and Dask workers import this module, but do not use it
    import msgspec


_BINARY = (bytes, bytearray, memoryview)
_MARSHAL_VERSION = 4
_MARSHAL_LISTS = frozenset(b"[()\xdb\xa8\xa9")
"""The first bytes of lists and tuples in `marshal`. No array of MessagePack begins with one of them."""


def encode(messages: Sequence[Message] | Struct) -> bytes:
    try:
        return _encoder.encode(messages)
    except UnicodeEncodeError, OverflowError:
        return marshal.dumps(to_plain(messages), _MARSHAL_VERSION)  # type: ignore[arg-type]


def decode_joined[T](data: bytes, count: int, kind: type[T]) -> list[T]:
    """Decode `count` structs that were encoded one after another. Return [] if the bytes are incomplete."""
    try:
        return msgspec.msgpack.decode(b"\xdd" + count.to_bytes(4) + data, type=list[kind])  # type: ignore[valid-type]
    except msgspec.DecodeError:
        return []


def encode_for_all_builds(message: Message) -> bytes:
    """Encode a message in the form that every build of RustRay can read: a tuple of its name and its fields.

    Other builds must be able to refuse this one with a clear error. Never change this form, or such a message.
    """
    fields = map(to_plain, msgspec.structs.astuple(message))
    return marshal.dumps([(message.__struct_config__.tag, *fields)], _MARSHAL_VERSION)


def to_plain(value: object) -> object:
    """Return a copy of a value in which dicts and lists replace the structs."""
    return msgspec.to_builtins(value, builtin_types=_BINARY, enc_hook=_to_builtin)


def _to_builtin(value: object) -> object:
    """Convert the scalars that msgspec refuses: NumPy scalars, and subclasses of built-in types such as `str`."""
    builtin = option_checks.plain(value)
    if builtin is value:
        raise TypeError(f"A message cannot contain {option_checks.type_text(value)}.")
    return builtin


if HAS_MSGSPEC:
    _encoder = msgspec.msgpack.Encoder(enc_hook=_to_builtin)
    encode_one = _encoder.encode
    """Encodes a struct without texts, for `decode_joined`."""


def from_plain[T](plain: object, kind: type[T]) -> T:
    """Undo `to_plain`. Raises ValueError if the value does not have this type."""
    try:
        return msgspec.convert(plain, kind, builtin_types=_BINARY)
    except msgspec.ValidationError as error:
        text = str(error).replace(f"matching regex {UTF_8!r}", "that UTF-8 can encode")
        raise ValueError(text.replace("`$.", "`")) from None


class Decoder:
    """Decodes the messages of some directions. Create it with `decoder_of`."""

    def __init__(self, *directions: type[Message]) -> None:
        kinds = [kind for direction in directions for kind in messages_of(direction)]
        self._kinds = {kind.__struct_config__.tag: kind for kind in kinds}
        self._typed: msgspec.msgpack.Decoder[list[Message]]
        self._typed = msgspec.msgpack.Decoder(GenericAlias(list, union_of(*directions)))

    def decode(self, body: bytes | memoryview) -> list[Message]:
        """Return the messages of a frame. Some may be `Invalid`. Raises ValueError if the bytes are not a list."""
        try:
            if body and body[0] in _MARSHAL_LISTS:
                return list(map(self.check, marshal.loads(body)))
            try:
                return self._typed.decode(body)
            except msgspec.ValidationError:
                return list(map(self.check, msgspec.msgpack.decode(body, type=list)))
        except (
            msgspec.DecodeError,
            EOFError,
            TypeError,
            OverflowError,
            MemoryError,
            RecursionError,
        ) as error:
            raise ValueError(str(error)) from error

    def check(self, plain: object) -> Message:
        """Return the message for its plain values, or `Invalid`."""
        match plain:
            case {"type": str(name)} | [str(name), *_]:
                kind = self._kinds.get(name)
            case _:
                raise ValueError("a message must have a name")
        if kind is None:
            return Invalid(name, f"there is no message {name[:40]!r} here")
        if isinstance(plain, list | tuple):
            fields: object = dict(zip(kind.__struct_fields__, plain[1:], strict=False))
        else:
            fields = plain
        assert isinstance(fields, dict)
        try:
            return from_plain(plain if kind.__struct_config__.array_like else fields, kind)
        except ValueError as error:
            invalid = Invalid(name, str(error))
        with contextlib.suppress(ValueError, AttributeError):  # `__post_init__` may refuse the fields too
            invalid.unchecked = kind(*map(fields.get, kind.__struct_fields__))
        return invalid


decoder_of = functools.cache(Decoder)
