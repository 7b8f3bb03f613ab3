"""Hashes a variable before and after a cell, to see whether a call has changed it."""

from __future__ import annotations

import contextlib
from types import FunctionType
from typing import Any

from rustray._pickling.integrations import class_name
from rustray._pickling.integrations.random_numbers import is_generator
from rustray._pickling.integrations.read_caches import IGNORED_CLASSES, cache_attributes
from rustray._pickling.serialization.hashing import fast_hash
from rustray._pickling.serialization.hooks import collecting
from rustray._pickling.serialization.pickler import DigestPickler


class _Hasher(DigestPickler):
    def reducer_override(self, value: Any) -> object:
        kind: type = type(value)
        if kind is FunctionType:  # its global variables have their own hashes
            return int, (id(value.__code__),)
        # A cell moves the notebook's generator on, so that change is not lost.
        if is_generator(value) or class_name(kind) in IGNORED_CLASSES:
            return int, (id(value),)
        reduced: Any = super().reducer_override(value)
        if reduced is NotImplemented and (caches := cache_attributes(kind)):
            try:
                reduced = self.dispatch_table[kind](value)
            except KeyError:
                reduced = value.__reduce_ex__(5)
            if isinstance(reduced, tuple) and len(reduced) > 2:
                make, arguments, state, *rest = reduced
                return make, arguments, _without(state, caches), *rest
        return reduced


def _without(state: object, names: frozenset[str]) -> object:
    """Remove attributes from the state of a pickle. An empty dict of attributes may also be None, or missing."""
    if type(state) is tuple:
        parts = enumerate(_without(part, names) for part in state)
        return {position: part for position, part in parts if part is not None}
    if type(state) is dict:
        return {name: part for name, part in state.items() if name not in names} or None
    return state


def digest(value: object) -> bytes | None:
    """Return a hash that is valid in this process, or None if the value cannot be pickled."""
    result = fast_hash()
    try:
        with collecting():
            _Hasher(result).dump(_state(value))
    except Exception:  # the class of the value may raise any error
        return None
    return result.digest()


def _state(value: Any) -> object:
    """Return what a call can change in a value. For a function or a class of the notebook, this is not its code."""
    if not issubclass(type(value), type | FunctionType) or value.__module__ != "__main__":
        return value
    state = [item for item in vars(value).items() if not item[0].startswith("_")]
    if type(value) is FunctionType:
        state.append(value.__defaults__)
        for cell in value.__closure__ or ():
            with contextlib.suppress(ValueError):  # the variable has no value yet
                state.append(cell.cell_contents)
    return state
