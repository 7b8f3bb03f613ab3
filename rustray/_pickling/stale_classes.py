"""Repairs the classes that another version of Python has stored. Their methods only raise errors: see `bytecode`.

An object gets the program's present class of that name, if the fields fit. Otherwise its stored class stays, and the
methods that `dataclasses` and `namedtuple` have generated are made again.
"""

import collections
import contextlib
import dataclasses
import inspect
import sys
import types
from collections.abc import Mapping
from enum import Enum
from typing import Any

from rustray._base.system import bytecode
from rustray._pickling.class_states import method_code

_FIELD_OPTIONS = "default", "default_factory", "init", "repr", "hash", "compare", "kw_only"
_CLASS_OPTIONS = "init", "repr", "eq", "order", "unsafe_hash", "frozen"
_GENERATORS = "__create_fn__.<locals>.", "namedtuple.<locals>."
"""The qualified names of generated code begin like this."""
_PICKLE_METHODS = "__getstate__", "__setstate__", "__getnewargs__", "__reduce__", "__reduce_ex__"

stale: set[type] = set()
"""The stored classes. The table of identities would forget them before their pickle is loaded again."""


def is_stale(cls: type, attributes: Mapping[str, object]) -> bool:
    """Return whether a class with these stored attributes has methods that cannot run, or inherits some."""
    codes = filter(None, map(method_code, attributes.values()))
    return any(map(bytecode.is_substitute, codes)) or not stale.isdisjoint(cls.__bases__)


def add(cls: type) -> None:
    """Take a stored class that has just got its attributes."""
    stale.add(cls)
    with contextlib.suppress(
        TypeError, ValueError
    ):  # this Python refuses such a class, so the methods keep raising
        if "__dataclass_params__" in vars(cls):
            _take_generated(cls, _dataclass_like(cls))
        elif "_fields" in vars(cls) and issubclass(cls, tuple):
            _take_generated(cls, collections.namedtuple("Row", vars(cls)["_fields"], rename=True))
    if present_class(cls) is not cls:
        bytecode.load_again()  # the unpickler has given the stored class to the objects


def present_class(cls: type) -> type:
    """Return the class for the objects of a stored class, which may be that class itself."""
    if cls not in stale:
        return cls
    present: object = sys.modules["__main__"] if cls.__module__ == "__main__" else None
    for name in cls.__qualname__.split("."):
        present = getattr(present, name, None)
    is_class = isinstance(present, type) and present not in stale and present.__qualname__ == cls.__qualname__
    return present if is_class and _layout(present) == _layout(cls) else cls  # type: ignore[return-value]


def _layout(cls: Any) -> object:
    """Return what must be equal, so that the data of an object means the same in another class."""
    fields: object
    if issubclass(cls, Enum):
        fields = {name: member.value for name, member in cls.__members__.items()}
    elif dataclasses.is_dataclass(cls):
        names = [field.name for field in dataclasses.fields(cls)]
        fields = names if "__slots__" in vars(cls) else set(names)  # the state of slots may be a list
    elif issubclass(cls, tuple) and hasattr(cls, "_fields"):
        fields = cls._fields
    else:  # Python records the attributes that methods assign, since version 3.13
        own = [base for base in cls.__mro__ if base.__module__ == "__main__"]
        fields = [set(vars(base).get("__static_attributes__", [None])) for base in own]
    bases = [
        (base.__module__, base.__qualname__, vars(base).get("__slots__"), vars(base).keys() & _PICKLE_METHODS)
        for base in cls.__mro__
        if base.__module__ == "__main__"
    ]
    return fields, bases, [base for base in cls.__mro__ if base.__module__ != "__main__"]


def _dataclass_like(cls: Any) -> type:
    fields = [
        (
            field.name,
            dataclasses.InitVar if field._field_type.name == "_FIELD_INITVAR" else object,
            dataclasses.field(**{option: getattr(field, option) for option in _FIELD_OPTIONS}),
        )
        for field in cls.__dataclass_fields__.values()
        if field._field_type.name != "_FIELD_CLASSVAR"
    ]
    options = {option: getattr(cls.__dataclass_params__, option) for option in _CLASS_OPTIONS}
    namespace = {"__post_init__": cls.__post_init__} if hasattr(cls, "__post_init__") else {}
    return dataclasses.make_dataclass(
        cls.__name__,
        fields,
        namespace=namespace,
        slots="__slots__" in vars(cls),
        module=cls.__module__,
        **options,
    )


def _take_generated(cls: type, twin: type) -> None:
    """Replace the generated methods of `cls` by those of a new class with the same fields."""
    for name, method in vars(twin).items():
        stored = vars(cls).get(name)
        if method_code(stored) is None or method_code(method) is None:
            continue
        code = method_code(inspect.unwrap(stored))  # type: ignore[arg-type]
        if code is None or not code.co_qualname.startswith(_GENERATORS):
            continue
        if isinstance(method, types.FunctionType):
            for cell in method.__closure__ or ():  # a frozen class knows itself
                if cell.cell_contents is twin:
                    cell.cell_contents = cls
        setattr(cls, name, method)
