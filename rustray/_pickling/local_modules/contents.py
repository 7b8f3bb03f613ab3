"""Hashes the objects of an import whose state only a pickle shows, such as arrays and tables."""

import pickle
from collections.abc import Callable, Sequence
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from rustray._base.system.memory import without_garbage_collection
from rustray._integrations import class_name
from rustray._pickling.hashing import Hash, fast_hash
from rustray._pickling.hooks import collecting
from rustray._pickling.layouts import layout_of
from rustray._pickling.local_modules import memory_maps
from rustray._pickling.local_modules.labels import describe_leaf
from rustray._pickling.pickler import PER_WORKER, DigestPickler
from rustray._pickling.random_generators import GeneratorSearch


class Contents(NamedTuple):
    """What the pickle of an object shows.

    Attributes
    ----------
    digest
        The hash of the pickle, or None if the object cannot be pickled.
    generators
        The random generators in the object. The hash leaves out their state, because each call gets a new stream.
    is_unique
        Whether it contains a ref, an actor handle or a `per_worker` value. Another import would create other ones.
    has_memory_map
        Whether it contains a read-only memory map. The hash covers the place in the file, and not the data.
    """

    digest: bytes | None
    generators: Sequence[object] = ()
    is_unique: bool = False
    has_memory_map: bool = False


class _ContentPickler(DigestPickler):
    def __init__(self, digest: Hash) -> None:
        super().__init__(digest)
        self.search = GeneratorSearch()
        self.has_recipe = False
        self.has_memory_map = False
        self._record_class: type | None = None

    def reducer_override(self, value: Any) -> object:
        cls = type(value)
        if value is str or cls is self._record_class:
            return NotImplemented
        memory_maps.note_imported(value)
        if (view := memory_maps.view_of(value)) is not None:
            self.has_memory_map = True
            return str, tuple(view)
        if cls is object or issubclass(cls, FunctionType | type | ModuleType):
            return str, (describe_leaf(value),)
        if self.search.visit(value):
            return str, (class_name(type(getattr(value, "bit_generator", value))),)
        if class_name(cls) == PER_WORKER:
            self.has_recipe = True
        reduced = super().reducer_override(value)
        if reduced is NotImplemented and _is_record(cls):
            self._record_class = cls  # thousands more may follow
        return reduced


def read_contents(value: object, new_hash: Callable[[], Hash] = fast_hash) -> Contents:
    """Hash a value by pickling it. The `digest` of the result is None if the value cannot be pickled."""
    digest = new_hash()
    pickler = _ContentPickler(digest)
    try:
        with collecting() as refs, without_garbage_collection():
            pickler.dump(value)
    except Exception:  # reducers run the code of users and libraries
        return Contents(None)
    return Contents(
        digest.digest(),
        pickler.search.found,
        is_unique=bool(refs) or pickler.has_recipe,
        has_memory_map=pickler.has_memory_map,
    )


def _is_record(cls: Any) -> bool:
    """Return whether this is a local class whose instances are compared by their fields, such as a dataclass."""
    layout = layout_of(cls)
    return (
        layout.is_local
        and layout.is_readable
        and not layout.has_own_pickle
        and cls.__eq__ is not object.__eq__
    )


class _PlainPickler(pickle.Pickler):
    def reducer_override(self, value: object) -> Any:
        cls = type(value)
        if _is_record(cls) or cls.__module__ in ("datetime", "decimal") or issubclass(cls, type):
            return NotImplemented
        raise pickle.PicklingError


def is_plain_data(value: object) -> bool:
    """Return whether a value contains only numbers, strings, dates, records and built-in containers."""
    try:
        _PlainPickler(SimpleNamespace(write=len), 5).dump(value)
    except Exception:  # pickle has several errors for a class that has no name
        return False
    return True
