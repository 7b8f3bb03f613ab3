"""Finds all objects in a value, and the *paths* by which another process finds their counterparts.

A path consists of keys, positions and the names of attributes. A number in the memo of a pickle would be simpler, but
it is valid only for that pickle. A path is also valid after a restart, for any equal value.

`contents_of` is the only function that knows what an object contains. So all searches see the same objects.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import gc
import logging
import operator
import weakref
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from enum import Enum, auto
from hashlib import sha256
from numbers import Number
from pathlib import PurePath
from types import (
    BuiltinFunctionType,
    CodeType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple, TypeVar

from rustray._base.model.atoms import ATOMS
from rustray._base.system.memory import without_garbage_collection
from rustray._integrations import package_of
from rustray._integrations.array_copies import is_closed_array, numbers_of, objects_in_cells

T = TypeVar("T")
Step = tuple[str, Any]
"""The kind of a step, and its key, position or name."""
_TWIN = "twin"
_VALUES = Number, str, bytes, Enum, PurePath, datetime.date, datetime.time, datetime.timedelta
_NOT_DATA = ModuleType, BuiltinFunctionType, CodeType, logging.Logger, weakref.ref
_CONTAINERS = dict, list, set, deque
_READABLE_BASES = frozenset({*_CONTAINERS, OrderedDict, defaultdict, SimpleNamespace, object})
_HOLDERS = MethodType, MappingProxyType, functools.partial
_BUILTIN = frozenset({dict, list, tuple, set, frozenset})


class Role(Enum):
    VALUE = auto()  # a copy is as good as the object
    PASSAGE = auto()  # the same, but it may contain other objects, as a tuple does
    CODE = auto()  # a class or a function
    OPEN = auto()  # its items and attributes are its whole state
    CLOSED = auto()  # it has further state, as an array does


def by_class(function: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache a function of a class."""
    return functools.lru_cache(maxsize=1000)(function)


def _is_compiled(kind: type) -> bool:
    """Return whether a class adds state that is neither an item nor an attribute."""
    base = kind.__base__
    if base is None or kind in _READABLE_BASES:
        return False
    # Before Python 3.12, the pointers to `__dict__` and to the weak references may count for the size.
    pointers = len(_own_slots(kind)) if "__slots__" in vars(kind) else 0
    pointers += (kind.__dictoffset__ > 0) - (base.__dictoffset__ > 0)
    pointers += (kind.__weakrefoffset__ > 0) - (base.__weakrefoffset__ > 0)
    return kind.__basicsize__ > base.__basicsize__ + pointers * tuple.__itemsize__


def _own_slots(kind: type) -> list[Any]:
    return [member for member in vars(kind).values() if type(member) is MemberDescriptorType]


@by_class
def slots_of(kind: type) -> dict[str, Any]:
    """Return the descriptors of the `__slots__` of a class, by name."""
    # A subclass may declare a slot again, as the `Variable` of xarray does. The slot of its base then stays empty.
    bases = [base for base in reversed(kind.__mro__) if "__slots__" in vars(base)]
    return {member.__name__: member for base in bases for member in _own_slots(base)}


@by_class
def role_of(kind: Any) -> Role:
    if issubclass(kind, tuple | frozenset | MethodType | MappingProxyType):
        return Role.PASSAGE
    if issubclass(kind, type | FunctionType):
        return Role.CODE
    if kind in ATOMS or kind is object or issubclass(kind, _VALUES + _NOT_DATA):
        return Role.VALUE
    if package_of(kind) in ("rustray", "IPython", "ipykernel") and not issubclass(kind, _CONTAINERS):
        return Role.VALUE
    if is_closed_array(kind):
        return Role.CLOSED
    if not any(map(_is_compiled, kind.__mro__)):
        return Role.OPEN
    has_equality = kind.__hash__ not in (None, object.__hash__) and kind.__eq__ is not object.__eq__
    return Role.VALUE if has_equality else Role.CLOSED


def is_sent_with_code(code: Any) -> bool:
    """Return whether another process gets a copy of a function or a class, and does not import it."""
    return code.__module__ == "__main__" or "<" in code.__qualname__


def has_identity(value: object) -> bool:
    """Return whether a program could tell this object from its copy. A class keeps its identity by itself."""
    if type(value) is FunctionType:
        return is_sent_with_code(value)
    return role_of(type(value)) in (Role.OPEN, Role.CLOSED)


class Contents(NamedTuple):
    """The direct contents of an object at one moment. Only a dict has `keys`, one for each of its `items`."""

    keys: list[Any] | None
    items: list[Any]
    attributes: dict[str, Any]

    def children(self) -> list[object]:
        return [*(self.keys or ()), *self.items, *self.attributes.values()]

    def has_items_of(self, other: Contents) -> bool:
        """Return whether both have the very same keys and items."""
        if len(self.items) != len(other.items) or not all(map(operator.is_, self.items, other.items)):
            return False
        return all(map(operator.is_, self.keys or (), other.keys or ()))


def contents_of(value: Any) -> Contents:
    """Read an object without running the code of its class."""
    kind: Any = type(value)
    if kind is dict:
        return Contents(list(value), list(value.values()), {})
    if kind in _BUILTIN:
        return Contents(None, list(value), {})
    role = role_of(kind)
    if role is Role.CODE:
        return Contents(None, [], _data_in_code(value) if is_sent_with_code(value) else {})
    if issubclass(kind, _HOLDERS):
        return Contents(None, gc.get_referents(value), {})
    if is_closed_array(kind):
        return Contents(None, objects_in_cells(value), {})
    if issubclass(kind, dict):
        base: Any = OrderedDict if issubclass(kind, OrderedDict) else dict
        return Contents(list(base.keys(value)), list(base.values(value)), _attributes_of(value))
    for base in (list, tuple, set, frozenset, deque):
        if issubclass(kind, base):
            return Contents(None, list(base.__iter__(value)), _attributes_of(value))
    return Contents(None, [], _attributes_of(value))


def _attributes_of(value: object) -> dict[str, Any]:
    kind: Any = type(value)
    attributes = {}
    if kind.__dictoffset__:
        with contextlib.suppress(Exception):  # a proxy may define `__dict__` as a property
            attributes = dict(dict.items(object.__getattribute__(value, "__dict__")))
    for name, slot in slots_of(kind).items():
        with contextlib.suppress(AttributeError):
            attributes[name] = slot.__get__(value)
    return attributes


def _data_in_code(code: Any) -> dict[str, Any]:
    """Return the attributes of a class or a function that are not code, and what a function has captured."""
    data = {
        name: value
        for name, value in vars(code).items()
        if not (name.startswith("_") or hasattr(type(value), "__get__"))
    }
    if type(code) is FunctionType:
        data |= {"__defaults__": code.__defaults__, **(code.__kwdefaults__ or {})}
        for name, cell in zip(code.__code__.co_freevars, code.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # the variable has no value yet
                data[name] = cell.cell_contents
    return data


def without_values(parts: list[object]) -> list[object]:
    """Return the parts that have an identity, or that may contain such objects."""
    kinds = {kind for kind in set(map(type, parts)) - ATOMS if role_of(kind) is not Role.VALUE}
    return [part for part in parts if type(part) in kinds] if kinds else []


def objects_in(
    values: Iterable[object],
    known: Container[int] = (),
    *,
    stops_at: Callable[[object], bool] | None = None,
    limit: int | None = None,
) -> dict[int, object]:
    """Return these values and all objects in them, by id, without plain values. It does not enter `known` objects.

    A search that decides a value must have no `limit`.
    """
    found: dict[int, object] = {}
    level = without_values(list(values))
    while level and not (limit and len(found) >= limit):
        new = {id(value): value for value in level[:limit] if id(value) not in found}
        found |= new
        builtin = []
        parts = []
        for key, value in new.items():
            if key in known or (stops_at and stops_at(value)):
                continue
            if type(value) in _BUILTIN:
                builtin.append(value)
            else:
                parts += contents_of(value).children()
        level = without_values(parts + gc.get_referents(*builtin))
    return found


def _is_portable(key: Any) -> bool:
    """Return whether a copy of a key finds the same item."""
    if type(key) is tuple:
        return all(map(_is_portable, key))
    return key is None or (isinstance(key, _VALUES) and bool(key == key))


def _signature(member: object, depth: int = 3) -> str:
    """Describe a member of a set, whose position depends on its address."""
    if role_of(type(member)) is Role.VALUE:
        return repr(member) if _is_portable(member) else ""
    parts: list[object] = [type(member).__name__]
    if (numbers := numbers_of(member)) is not None:
        parts.append(numbers.tobytes())
    elif type(member) is FunctionType:
        parts.append(member.__qualname__)
    if depth and not isinstance(member, set | frozenset):
        contents = contents_of(member)
        parts += [_signature(part, depth - 1) for part in contents.items]
        parts += sorted((name, _signature(part, depth - 1)) for name, part in contents.attributes.items())
    return sha256(ascii(parts).encode()).hexdigest()[:16]


def steps_in(value: object, contents: Contents) -> Iterator[tuple[Step, object]]:
    """Yield each step from an object that does not lead to a plain value, and where it leads."""
    wanted = set(map(id, without_values(contents.children())))
    if not wanted:
        return
    for name, part in contents.attributes.items():
        if id(part) in wanted:
            yield ("attribute", name), part
    if contents.keys is not None:
        for position, (key, part) in enumerate(zip(contents.keys, contents.items, strict=True)):
            if id(key) in wanted:
                yield ("key", position), key
            if id(part) in wanted:
                yield ("item", key) if _is_portable(key) else ("value", position), part
    elif isinstance(value, set | frozenset):
        by_signature = defaultdict(list)
        for part in without_values(contents.items):
            by_signature[_signature(part)].append(part)
        for signature, parts in by_signature.items():
            for part in parts:
                yield ("member" if len(parts) == 1 else _TWIN, signature), part
    else:
        for position, part in enumerate(contents.items):
            if id(part) in wanted:
                yield ("item", position), part


def is_ambiguous(path: Iterable[Step]) -> bool:
    """Return whether a path leads through one of several members of a set that look alike."""
    return any(kind == _TWIN for kind, _key in path)


class Inventory:
    """The objects in some named `roots`. It reads an object at its first use, and ignores its later changes.

    The first step of a path is the name of a root. The `known` objects belong to another inventory.
    """

    def __init__(self, roots: Mapping[str, object], known: Container[int] = ()) -> None:
        self.roots = roots
        self.contents: dict[int, Contents] = {}
        self._known = known
        self._steps: dict[int, list[tuple[Step, object]]] = {}
        self._children: dict[int, dict[Step, object]] = {}
        self._parents: dict[int, tuple[int | None, Step]] = {}
        self._waiting: deque[object] = deque()
        self._sets: list[object] = []
        for name, value in roots.items():
            if role_of(type(value)) is Role.VALUE:
                self._parents.setdefault(id(value), (None, ("root", name)))
            else:
                self._add(value, None, ("root", name))

    def _add(self, value: object, parent: int | None, step: Step) -> None:
        if id(value) not in self._parents and id(value) not in self._known:
            self._parents[id(value)] = parent, step
            (self._sets if isinstance(value, set | frozenset) else self._waiting).append(value)

    @functools.cached_property
    def objects(self) -> dict[int, object]:
        found = objects_in(self.roots.values(), self._known)
        if not self._known:
            return found
        return {key: value for key, value in found.items() if key not in self._known}

    def read_all(self) -> None:
        """Read all objects now. Paths then lead to the same objects, whatever happens to their containers."""
        for value in self.objects.values():
            self._read(value)
            if isinstance(value, set | frozenset):  # its members are known by their present content
                self._steps_from(value)

    def _steps_from(self, value: object) -> list[tuple[Step, object]]:
        if id(value) not in self._steps:
            self._steps[id(value)] = list(steps_in(value, self._read(value)))
        return self._steps[id(value)]

    def _read(self, value: object) -> Contents:
        if id(value) not in self.contents:
            self.contents[id(value)] = contents_of(value)
        return self.contents[id(value)]

    @without_garbage_collection()  # it would visit all the user's objects many times
    def path_of(self, value: object) -> tuple[Step, ...]:
        """Return the path of one of the `objects`. Raises LookupError. The search continues where it has stopped."""
        while id(value) not in self._parents:
            # A set is the last choice, because its members may look alike.
            part = self._waiting.popleft() if self._waiting else self._sets.pop()
            for step, child in self._steps_from(part):
                self._add(child, id(part), step)
        steps = []
        key: int | None = id(value)
        while key is not None:
            key, step = self._parents[key]
            steps.append(step)
        return tuple(reversed(steps))

    @without_garbage_collection()
    def follow(self, path: Iterable[Step]) -> object:
        """Return the object at the end of a path. Raises LookupError."""
        (_root, name), *steps = path
        value = self.roots[name]
        for step in steps:
            if id(value) not in self._children:
                self._children[id(value)] = dict(self._steps_from(value))
            value = self._children[id(value)][step]
        return value
