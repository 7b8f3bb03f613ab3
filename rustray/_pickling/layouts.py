"""Reads and writes the items and attributes of an object, without running the code of its class.

The baseline of a local module and the inventory of a variable both use this file, so they see the same state.
"""

import contextlib
from collections import OrderedDict, defaultdict, deque
from collections.abc import Iterable
from types import GetSetDescriptorType, MemberDescriptorType, SimpleNamespace
from typing import Any, NamedTuple

from rustray._base.model.atoms import ATOMS
from rustray._pickling import modules

_CONTAINERS = OrderedDict, dict, list, set, deque, tuple, frozenset
READABLE_BASES = frozenset({*_CONTAINERS, *ATOMS, object, defaultdict, SimpleNamespace})
_PICKLE_METHODS = "__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"


class InstanceLayout(NamedTuple):
    """Where the instances of a class keep their state.

    Attributes
    ----------
    container
        The built-in container from which the class inherits, or None.
    slots, dict_descriptor
        The descriptors of the slots and of `__dict__`. They give access without running the class's `__getattribute__`.
        `default_factory` is a slot too.
    is_readable
        Whether these hold all of the state. This is False if compiled code keeps a part of it.
    has_own_pickle
        Whether the class defines a method such as `__reduce__` or `__getstate__`.
    is_local
        Whether a local module defines the class.
    """

    container: Any
    slots: dict[str, MemberDescriptorType]
    dict_descriptor: Any
    is_readable: bool
    has_own_pickle: bool
    is_local: bool


_layouts: dict[int, tuple[type, InstanceLayout]] = {}
"""The known layouts, by the id of the class. The class is not the key, because a metaclass may define `__eq__`."""


def layout_of(cls: type) -> InstanceLayout:
    if id(cls) not in _layouts:
        _layouts[id(cls)] = cls, _read_layout(cls)
    return _layouts[id(cls)][1]


def _read_layout(cls: type) -> InstanceLayout:
    bases = [base for base in cls.__mro__ if type(base) is not type or base not in READABLE_BASES]
    descriptors = (vars(base).get("__dict__") for base in cls.__mro__)
    return InstanceLayout(
        container=next((base for base in _CONTAINERS if issubclass(cls, base)), None),
        # A subclass may declare a slot again, as the `Variable` of xarray does. The slot of its base then stays empty.
        slots={name: slot for base in reversed(cls.__mro__) for name, slot in _own_slots(base).items()},
        dict_descriptor=next(
            (entry for entry in descriptors if type(entry) in (GetSetDescriptorType, MemberDescriptorType)),
            None,
        ),
        is_readable=not any(map(_is_compiled, bases)),
        is_local=modules.is_local(cls.__module__),
        has_own_pickle=any(name in vars(base) for base in bases for name in _PICKLE_METHODS),
    )


def _own_slots(cls: type) -> dict[str, MemberDescriptorType]:
    members = vars(cls) if "__slots__" in vars(cls) or cls is defaultdict else {}
    return {name: slot for name, slot in members.items() if type(slot) is MemberDescriptorType}


def _is_compiled(cls: Any) -> bool:
    """Return whether a class adds state that is neither an item nor an attribute."""
    base = cls.__base__
    # The pointers to `__dict__` and to the weak references may count for the size.
    pointers = len(_own_slots(cls)) + (cls.__weakrefoffset__ > 0) - (base.__weakrefoffset__ > 0)
    pointers += (cls.__dictoffset__ not in (0, -1)) - (base.__dictoffset__ not in (0, -1))
    return bool(cls.__basicsize__ > base.__basicsize__ + pointers * tuple.__itemsize__)


def dict_of(value: object) -> dict[str, Any]:
    """Return the `__dict__` of an instance, or an empty dict."""
    descriptor = layout_of(type(value)).dict_descriptor
    with contextlib.suppress(Exception):  # the descriptor of a compiled proxy may do anything
        if descriptor is not None and isinstance(attributes := descriptor.__get__(value), dict):
            return attributes
    return {}


def attributes_of(value: object) -> dict[str, Any]:
    layout = layout_of(type(value))
    attributes = dict(dict.items(dict_of(value))) if layout.dict_descriptor else {}
    for name, slot in layout.slots.items():
        with contextlib.suppress(AttributeError):  # the slot is empty
            attributes[name] = slot.__get__(value)
    return attributes


def items_of(value: Any) -> tuple[list[Any] | None, list[Any]]:
    """Return the keys and the items. Only a dict has keys."""
    container = layout_of(type(value)).container
    if container in (dict, OrderedDict):
        return list(container.keys(value)), list(container.values(value))
    return None, list(container.__iter__(value)) if container else []


def set_attribute(value: object, name: str, part: object) -> None:
    if slot := layout_of(type(value)).slots.get(name):
        slot.__set__(value, part)
    else:
        dict.__setitem__(dict_of(value), name, part)


def delete_attribute(value: object, name: str) -> None:
    """Raises AttributeError for an empty slot."""
    if slot := layout_of(type(value)).slots.get(name):
        slot.__delete__(value)
    else:
        dict.pop(dict_of(value), name, None)


def replace_items(value: Any, keys: Iterable[object] | None, items: Iterable[object]) -> None:
    container = layout_of(type(value)).container
    container.clear(value)
    if keys is not None:
        for key, item in zip(keys, items, strict=True):
            container.__setitem__(value, key, item)
    elif container is set:
        container.update(value, items)
    else:
        container.extend(value, items)
