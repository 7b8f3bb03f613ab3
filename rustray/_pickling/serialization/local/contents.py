"""Hashes the objects of an import whose state only a pickle shows, such as arrays and tables."""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from rustray._pickling.integrations import class_name
from rustray._pickling.serialization.hashing import Hash, fast_hash
from rustray._pickling.serialization.hooks import collecting
from rustray._pickling.serialization.local.labels import describe_leaf
from rustray._pickling.serialization.pickler import PER_WORKER, DigestPickler
from rustray._pickling.serialization.random_generators import GeneratorSearch


class Contents(NamedTuple):
    """See `Node`. The hash leaves out the state of the `generators`, because each call gets a new stream."""

    digest: bytes | None
    generators: Sequence[object] = ()
    is_unique: bool = False


class _ContentPickler(DigestPickler):
    def __init__(self, digest: Hash) -> None:
        super().__init__(digest)
        self.search = GeneratorSearch()
        self.has_recipe = False

    def reducer_override(self, value: Any) -> object:
        cls = type(value)
        if value is str:
            return NotImplemented
        if cls is object or issubclass(cls, FunctionType | type | ModuleType):
            return str, (describe_leaf(value),)
        if self.search.visit(value):
            return str, (class_name(type(getattr(value, "bit_generator", value))),)
        if class_name(cls) == PER_WORKER:
            self.has_recipe = True
        return super().reducer_override(value)


def read_contents(value: object, new_hash: Callable[[], Hash] = fast_hash) -> Contents:
    """The `digest` of the result is None if the value cannot be pickled."""
    digest = new_hash()
    pickler = _ContentPickler(digest)
    try:
        with collecting() as refs:
            pickler.dump(value)
    except Exception:  # reducers run the code of users and libraries
        return Contents(None)
    return Contents(digest.digest(), pickler.search.found, is_unique=bool(refs) or pickler.has_recipe)


class _PlainPickler(pickle.Pickler):
    def reducer_override(self, value: object) -> Any:
        raise pickle.PicklingError


def is_plain_data(value: object) -> bool:
    """Return whether a value has only numbers, strings and built-in containers."""
    try:
        _PlainPickler(SimpleNamespace(write=len), 5).dump(value)
    except (pickle.PicklingError, RecursionError):
        return False
    return True
