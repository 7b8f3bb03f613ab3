"""Notices when a program changes what a pickled function uses, so that the function is pickled again.

Each `f.remote()` runs this check, so it only compares identities: about 40 ns for each variable or entry. It covers:

- the global variables and the closure of the function, and of the functions and classes that are sent with it;
- the entries of small dicts and lists, and the attributes of small objects, classes and modules, which often are
  settings.

It does not notice changes inside other values, such as arrays. docs/functions.md has the rules for users.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from types import CellType, FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, Protocol

from rustray.integrations.cloudpickle import travels_by_name
from rustray.serialization.classes import travels_by_value
from rustray.serialization.global_names import global_names

SMALL = 20
"""The most entries that a dict, list, object or class may have. The entries of larger ones are not watched."""
MAX_ENTRIES = 100
"""The most watched entries of all dicts, lists, objects and classes together. The nearest ones come first."""

_NAMESPACES = frozenset({"Namespace", "SimpleNamespace"})
_UNSET = object()


class _Container(Protocol):
    def __getitem__(self, key: Any, /) -> object: ...
    def __len__(self) -> int: ...


class _RawEntries:
    """Reads the entries of an object without running its own methods. Those of a `defaultdict` would add entries."""

    def __init__(self, read: Callable[[Any], object], size: Callable[[], int]) -> None:
        self._read, self._size = read, size

    def __getitem__(self, key: object) -> object:
        return self._read(key)

    def __len__(self) -> int:
        return self._size()


def _read_slot(owner: object, slot: MemberDescriptorType) -> object:
    try:
        return slot.__get__(owner)
    except AttributeError:
        return _UNSET


class Bindings:
    """The objects that the names in a function refer to now. It keeps these objects alive."""

    def __init__(self, function: object) -> None:
        self._entries: list[tuple[_Container, object, object]] = []
        """Container, key and value."""
        self._sizes: list[tuple[_Container, int]] = []
        self._cells: list[tuple[CellType, object]] = []
        self._room = MAX_ENTRIES
        self._variables: set[tuple[int, str]] = set()
        seen, waiting = {}, deque([function])
        while waiting:
            value = waiting.popleft()
            if id(value) not in seen:
                seen[id(value)] = value
                waiting += self._watch(value)

    def __bool__(self) -> bool:
        """Return whether there is anything to check."""
        return bool(self._entries or self._sizes or self._cells)

    def changed(self) -> bool:
        try:
            for container, key, value in self._entries:
                if container[key] is not value:
                    return True
            for cell, value in self._cells:
                if cell.cell_contents is not value:
                    return True
        except (LookupError, ValueError):  # it was deleted
            return True
        for container, size in self._sizes:
            if len(container) != size:
                return True
        return False

    def _watch(self, value: Any) -> Iterable[object]:
        """Watch the parts of a value. Return the parts that are sent with it."""
        kind = type(value)
        if kind is FunctionType:
            return () if travels_by_name(value) else self._watch_function(value)
        if issubclass(kind, type):
            return (*value.__bases__, *self._watch_namespace(value)) if travels_by_value(value) else ()
        if kind is ModuleType:
            return () if travels_by_name(value) else self._watch_namespace(value)
        if kind is dict:
            return self._watch_entries(value, value)
        if kind is list:
            return self._watch_entries(value, dict(enumerate(value))) if len(value) <= SMALL else ()
        if kind is tuple:
            return value if len(value) <= SMALL else ()
        if kind is functools.partial:
            return value.func, value.args, value.keywords, *value.keywords.values()
        if kind is MethodType:
            return value.__func__, value.__self__
        if kind is classmethod or kind is staticmethod:
            return (value.__func__,)
        if kind is property:
            return value.fget, value.fset, value.fdel
        if kind is functools.cached_property:
            return (value.func,)
        try:
            attributes = object.__getattribute__(value, "__dict__")  # without running the user's code
        except AttributeError:
            attributes = {}
        items = self._watch_subclass(value)
        if travels_by_value(kind) or kind.__name__ in _NAMESPACES or hasattr(kind, "__dataclass_fields__"):
            return kind, attributes, *items, *self._watch_slots(value)
        # A remote function, an actor class, or the result of a decorator such as `functools.cache` or `numpy.vectorize`
        functions = [part for part in list(attributes.values()) if type(part) is FunctionType]
        return attributes.get("__wrapped__"), *items, *functions

    def _watch_subclass(self, value: Any) -> list[object]:
        """Watch the entries if the class of the value is derived from dict, list or tuple."""
        kind = type(value)
        if issubclass(kind, dict) and dict.__len__(value) <= SMALL:
            reader = _RawEntries(lambda key: dict.get(value, key, _UNSET), lambda: dict.__len__(value))
            return self._watch_entries(reader, dict(dict.items(value)))
        if issubclass(kind, list) and list.__len__(value) <= SMALL:
            reader = _RawEntries(lambda at: list.__getitem__(value, at), lambda: list.__len__(value))
            return self._watch_entries(reader, dict(enumerate(list.__iter__(value))))
        if issubclass(kind, tuple) and tuple.__len__(value) <= SMALL:
            return list(tuple.__iter__(value))
        return []

    def _watch_slots(self, value: object) -> list[object]:
        slots = {
            slot: _read_slot(value, slot)
            for cls in type(value).__mro__
            if "__slots__" in vars(cls)
            for slot in vars(cls).values()
            if type(slot) is MemberDescriptorType and slot.__objclass__ is cls
        }
        reader = _RawEntries(functools.partial(_read_slot, value), slots.__len__)
        return self._watch_entries(reader, slots) if slots else []

    def _watch_function(self, function: FunctionType) -> list[object]:
        parts: list[object] = [function.__defaults__, *(function.__kwdefaults__ or {}).values()]
        variables, names = function.__globals__, global_names(function)
        for name in (*names.used, *names.mentioned):
            if name in variables and (id(variables), name) not in self._variables:
                self._variables.add((id(variables), name))
                self._entries.append((variables, name, variables[name]))
                parts.append(variables[name])
        if any(name not in variables and name not in vars(builtins) for name in names.used):
            self._sizes.append((variables, len(variables)))  # the program may define the name later
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # the variable has no value yet
                self._cells.append((cell, cell.cell_contents))
                parts.append(cell.cell_contents)
        if function.__dict__:
            parts.append(function.__dict__)
        return parts

    def _watch_namespace(self, owner: type | ModuleType) -> list[object]:
        own = {
            name: value
            for name, value in vars(owner).items()
            if name[:2] != "__" or type(value) is FunctionType
        }
        self._watch_entries(vars(owner), own)
        return list(own.values())

    def _watch_entries(self, container: _Container, entries: Mapping[Any, object]) -> list[object]:
        if len(entries) > SMALL or len(entries) >= self._room:
            return []
        self._room -= len(entries) + 1
        items = list(entries.items())
        self._sizes.append((container, len(container)))
        self._entries += [(container, key, value) for key, value in items]
        return [value for _key, value in items]
