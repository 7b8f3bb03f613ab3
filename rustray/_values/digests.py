"""Hashes a variable before and after a cell, to see whether a call has changed it."""

from __future__ import annotations

import contextlib
import functools
import operator
from collections.abc import Iterable, Iterator
from itertools import chain
from pickle import PickleBuffer
from types import FunctionType
from typing import Any

from rustray._base.model.atoms import PRIMITIVES
from rustray._base.system.memory import without_garbage_collection
from rustray._integrations import Reducer, class_name, package_of, pickles_like
from rustray._integrations.random_numbers import is_generator
from rustray._integrations.read_caches import IGNORED_CLASSES, cache_attributes, canonical_parts
from rustray._integrations.registry import integration
from rustray._pickling.serialization.changes import is_large_container
from rustray._pickling.serialization.columns import Column, is_column, reduce_column
from rustray._pickling.serialization.hashing import fast_hash
from rustray._pickling.serialization.hooks import collecting, is_bare_array, is_common
from rustray._pickling.serialization.modules import is_local
from rustray._pickling.serialization.pickler import DigestPickler, remember_reducer
from rustray._storage.store.copy_on_write import origin_of

_CONTAINERS = frozenset({list, tuple, dict, set, frozenset})
_RECORD_ENTRIES = 16


class LazyAttributes:
    """Remembers which private attributes the objects of libraries had at a first digest. Later digests hash only these.

    Many objects fill a cache at their first use, as a dataset of xarray or an interpolator of SciPy does. No list of
    such caches would be complete. But they have in common that they begin as a private attribute that is missing, None
    or an empty dict. The user's own classes get no such exception, because `self._previous = None` is real state.
    """

    def __init__(self) -> None:
        self.is_recording = True
        self._filled: dict[int, set[str]] = {}
        # A reducer creates temporary objects, whose ids must not be used again.
        self._alive: list[object] = []

    @functools.cached_property
    def opened(self) -> Any:
        return integration("xarray").OpenedVariables(digest)

    def left_out(self, value: object, state: object) -> set[str]:
        """Return the attributes in the state of an object's pickle that do not count."""
        private: dict[str, object] = {}
        parts = state if type(state) is tuple else (state,)
        for part in parts:
            if type(part) is dict:
                private |= {name: item for name, item in part.items() if str(name).startswith("_")}
        filled = {name for name, item in private.items() if not _is_unfilled(item)}
        if self.is_recording:
            self._filled[id(value)] = filled
            self._alive.append(value)
        return private.keys() - self._filled.get(id(value), filled)


def _is_unfilled(item: object) -> bool:
    return item is None or (type(item) is dict and not item)


def _is_library_object(kind: type) -> bool:
    has_attributes = bool(kind.__dictoffset__) or hasattr(kind, "__slots__")
    is_own = kind.__module__ == "__main__" or is_local(kind.__module__)
    return has_attributes and not (is_own or issubclass(kind, type))


class _Hasher(DigestPickler):
    """A pickler that hashes a variable. It leaves out what changes by mere use, such as the caches of a library."""

    ignores_generators = True
    sends_settings = True
    lazy: LazyAttributes | None = None

    def __init__(self, digest: _OriginHash) -> None:
        super().__init__(digest)
        self.columns: list[Column] = []
        self._ordinary: dict[type, Reducer] = {}

    def reducer_override(self, value: Any) -> object:
        kind: type = type(value)
        if kind in self._ordinary:
            return self._ordinary[kind](value)
        if value is int:  # it begins most of the reductions below
            return NotImplemented
        if kind.__name__ in ("DataFrame", "Series") and package_of(kind) == "pandas":
            if (table := integration("pandas").table_state(value)) is not None:
                return int, (), table
        if is_column(value):
            return reduce_column(value, self.columns)
        if kind is FunctionType:  # its global variables have their own hashes
            return int, (id(value.__code__),)
        # A cell moves the notebook's generator on, so that change is not lost.
        if (self.ignores_generators and is_generator(value)) or class_name(kind) in IGNORED_CLASSES:
            return int, (id(value),)
        if self.lazy and (parts := canonical_parts(value)) is not None:
            return int, parts
        if self.lazy and class_name(kind) == "xarray.core.variable.Variable":
            return int, self.lazy.opened.parts(value, is_first=self.lazy.is_recording)
        reduced: Any = super().reducer_override(value)
        lazy = self.lazy if self.lazy and _is_library_object(kind) else None
        if reduced is NotImplemented and ((caches := cache_attributes(kind)) or lazy):
            try:
                reduced = self.dispatch_table[kind](value)
            except KeyError:
                reduced = value.__reduce_ex__(5)
            if isinstance(reduced, tuple) and len(reduced) > 2:
                make, arguments, state, *rest = reduced
                if lazy:
                    caches |= lazy.left_out(value, state)
                return make, arguments, _without(state, caches), *rest
        elif reduced is NotImplemented:
            remember_reducer(kind, self._ordinary)
        return reduced


def _without(state: object, names: frozenset[str]) -> object:
    """Remove attributes from the state of a pickle. An empty dict of attributes may also be None, or missing."""
    if type(state) is tuple:
        parts = enumerate(_without(part, names) for part in state)
        return {position: part for position, part in parts if part is not None}
    if type(state) is dict:
        return {name: part for name, part in state.items() if name not in names} or None
    return state


class _Level:
    """Some built-in containers, with their present keys, values and items."""

    def __init__(self, containers: list[Any]) -> None:
        self._containers = containers
        self._dicts = [container for container in containers if type(container) is dict]
        self.lengths = list(map(len, containers))
        self.entries = list(self._read())

    def _read(self) -> Iterator[object]:
        return chain.from_iterable(chain(self._containers, map(dict.values, self._dicts)))

    def is_current(self) -> bool:
        return list(map(len, self._containers)) == self.lengths and _are_same(self._read(), self.entries)

    def __eq__(self, other: object) -> bool:
        return (
            isinstance(other, _Level)
            and self.lengths == other.lengths
            and _are_same(self.entries, other.entries)
        )


def _are_same(ours: Iterable[object], theirs: Iterable[object]) -> bool:
    return all(map(operator.is_, ours, theirs))


class BuiltinDigest:
    """The digest of nested built-in containers of numbers and strings. Raises ValueError for other data.

    Numbers and strings never change. So the data is unchanged while each container has the very same entries, and no
    hash is needed. The items of a list may also be instances with such data.
    """

    def __init__(self, value: object) -> None:
        self._levels = [_Level([[value]]), _Level([value])]
        self._instances: list[object] = []
        parts = self._levels[-1].entries
        if type(value) is list and all(map(_is_only_attributes, set(map(type, parts)))):
            self._instances = parts
            parts = list(map(vars, parts))
        self._of_instances = list(self._read_instances())
        visited = {id(value)}
        is_top = True
        while kinds := set(map(type, parts)) - PRIMITIVES:
            if not kinds <= _CONTAINERS:
                raise ValueError("not built-in data")
            containers: list[Any] = [part for part in parts if type(part) in kinds]
            # The search for repeated records costs more than it can save. The next level still ends each cycle.
            are_records = is_top and max(map(len, containers)) <= _RECORD_ENTRIES
            is_top = False
            self._levels.append(_Level(containers if are_records else _unvisited(containers, visited)))
            parts = self._levels[-1].entries

    def _read_instances(self) -> Iterator[object]:
        return chain(map(type, self._instances), map(vars, self._instances))

    def is_current(self) -> bool:
        """Return whether a new digest would be equal. This is faster, because the containers are known."""
        try:
            has_same_instances = _are_same(self._read_instances(), self._of_instances)
            return has_same_instances and all(level.is_current() for level in self._levels)
        except RuntimeError:  # a thread is changing a container
            return False

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, BuiltinDigest):
            return False
        return self._levels == other._levels and _are_same(self._of_instances, other._of_instances)


def _unvisited(containers: list[Any], visited: set[int]) -> list[Any]:
    """Return each container once, unless its id is in `visited`. Add their ids to it."""
    new = {id(container): container for container in containers}
    for repeated in visited.intersection(new):
        del new[repeated]
    visited.update(new)
    return list(new.values())


def _is_only_attributes(kind: type) -> bool:
    """Return whether this is a class of the notebook, and the state of an instance is exactly its `__dict__`."""
    if kind is object or hasattr(kind, "__slots__") or cache_attributes(kind):
        return False
    return pickles_like(kind, object) and all(base.__module__ == "__main__" for base in kind.__mro__[:-1])


class _OriginHash:
    """A hash to which an unwritten view of the object store adds its origin, so that its bytes need not be read."""

    def __init__(self) -> None:
        self.hash = fast_hash()

    def update(self, data: bytes | memoryview, /) -> None:
        if type(data) is memoryview and (origin := origin_of(data)) is not None:
            data = repr(origin).encode()
        self.hash.update(data)


@without_garbage_collection()  # pickle's memo keeps its temporary objects until the end
def digest(
    value: object, *, with_generators: bool = False, lazy: LazyAttributes | None = None
) -> object | None:
    """Return a value that compares equal until this object changes, or None if the object cannot be pickled.

    The states of random generators count only if `with_generators` is True.
    """
    if is_large_container(value):
        with contextlib.suppress(ValueError, RuntimeError):  # RuntimeError: a thread changes it
            return BuiltinDigest(value)
    result = _OriginHash()
    if is_bare_array(value, type(value)) and is_common(value):
        # A loop may compare an array for each write, and a pickler needs much longer to start.
        data: Any = value  # NumPy's annotations know buffers only from Python 3.12
        result.update(PickleBuffer(data).raw())
        return result.hash.digest(), value.dtype, value.shape, value.flags.c_contiguous
    hasher = _Hasher(result)
    hasher.ignores_generators = not with_generators
    hasher.lazy = lazy
    try:
        with collecting():
            hasher.dump(_state(value))
    except Exception:  # the class of the value may raise any error
        return None
    return result.hash.digest(), hasher.columns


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
