"""Recognises the function and the inputs of an earlier run for `resume`, although the code may have changed.

In doubt, two identities differ. Then an element runs again, instead of getting the value of another one.
"""

from __future__ import annotations

import contextlib
import hashlib
import uuid
from types import CodeType, FunctionType
from typing import Any
from weakref import WeakKeyDictionary

from rustray.client.objects import ObjectRef
from rustray.client.session import Session, current
from rustray.integrations.cloudpickle import is_importable
from rustray.maps.records import Item
from rustray.serialization import classes, collecting
from rustray.serialization.global_names import global_names
from rustray.serialization.pickler import DigestPickler

_tokens: WeakKeyDictionary[Session, str] = WeakKeyDictionary()


def identity_of(value: object, item: object) -> object:
    """Return a small value that identifies an input. `item` is the encoded input."""
    if type(item) is not Item:
        return _digest(value) if type(item) is ObjectRef else item
    if item.refs or b"rustray.serialization" in item.pickle or b"cloudpickle" in item.pickle:
        return _digest(value)  # the pickle may contain code
    digest = hashlib.sha1(item.pickle, usedforsecurity=False)
    for buffer in item.buffers:
        digest.update(buffer)
    return digest.digest()


def variant_of(function: object) -> str:
    """Return a text that differs between functions with the same name, such as partials with other arguments."""
    if type(function) is FunctionType and not (is_importable(function) or _bound_to(function)):
        return ""
    return _digest(function).hex()[:16]


def _digest(value: object) -> bytes:
    digest = hashlib.sha1(usedforsecurity=False)
    try:
        with collecting():
            _NamePickler(digest).dump(value)
    except Exception:  # the map reports this error when it pickles the value for the workers
        return uuid.uuid4().bytes
    return digest.digest()


def _bound_to(function: FunctionType) -> list[object]:
    """Return the variables of a closure. A lambda has no name, so its code and its global variables count too."""
    parts: list[object] = []
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # the variable has no value
            parts.append(cell.cell_contents)
    if function.__name__ == "<lambda>":
        parts += function.__code__, function.__defaults__, function.__kwdefaults__
        parts += map(function.__globals__.get, sorted(global_names(function).used))
    return parts


class _NamePickler(DigestPickler):
    """Hashes the program's functions and classes by their names."""

    def reducer_override(self, value: Any) -> object:
        kind = type(value)
        if kind is FunctionType and not is_importable(value):
            return list, (), None, iter([value.__qualname__, *_bound_to(value)])
        if issubclass(kind, type) and classes.travels_by_value(value):
            return str, (value.__qualname__,)
        if kind is CodeType:
            return tuple, ((value.co_code, value.co_names, value.co_consts),)
        if kind is ObjectRef:  # each new cluster uses the same ids again
            return str, (_tokens.setdefault(current(), uuid.uuid4().hex) + value.hex(),)
        if kind.__name__ == "SeedSequence":  # each map changes its number of children
            return tuple, ((value.entropy, value.spawn_key),)
        return super().reducer_override(value)
