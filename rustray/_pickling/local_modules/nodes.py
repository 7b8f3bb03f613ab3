"""Reads the objects that an import has created. None of their code runs, except to pickle the objects of libraries."""

import contextlib
import ctypes
import enum
import functools
import gc
import io
import sys
from collections.abc import Iterable, Iterator, Sequence
from types import (
    BuiltinFunctionType,
    CellType,
    CodeType,
    FunctionType,
    GetSetDescriptorType,
    MappingProxyType,
    MemberDescriptorType,
    MethodType,
    ModuleType,
)
from typing import Any, NamedTuple

from rustray._base.entity import entity
from rustray._base.model.atoms import ATOMS
from rustray._base.system.modules import LAZY_IMPORT, lazy_import_of
from rustray._integrations import class_name
from rustray._integrations.cloudpickle import is_importable
from rustray._integrations.ctypes import LIBRARY_ADDRESS
from rustray._pickling import modules
from rustray._pickling.layouts import READABLE_BASES, attributes_of, dict_of, items_of, layout_of

UNCHANGING = frozenset(
    {
        *("builtins.code", "builtins.object", "builtins.sentinel", "__future__._Feature", "re.Pattern"),
        *("decimal.Decimal", "fractions.Fraction", "pathlib.PosixPath"),
        *("logging.Logger", "logging.RootLogger", "numpy.ufunc", "types.GenericAlias"),
    }
)
"""The pickles of these values never change. The list only saves the time of hashing them."""
FUNCTION_SLOTS = "__code__", "__defaults__", "__kwdefaults__"

_LEAVES = ATOMS | {CodeType, GetSetDescriptorType, MemberDescriptorType, type(str.join), type(int.__add__)}
_COMPILED_CLASS = 1 << 8  # Py_TPFLAGS_IMMUTABLETYPE
_RECORD_NAMES = frozenset({"_abc_impl", "_sa_class_manager"})
"""Attributes in which libraries keep their own records about a class. Their changes are not edits.

The columns of SQLAlchemy 2.1 fill caches when they are used, but its mappers do not accept copies of them.
"""
_ORDINARY_NAMES = frozenset({"_", "__all__", "__getattr__", "__version__"})
_FIXED_PARTS: dict[type, tuple[str, ...]] = {
    MethodType: ("__self__", "__func__"),
    BuiltinFunctionType: ("__self__",),
    functools.partial: ("func", "args", "keywords"),
}
_WRAPPED_PARTS: dict[type, tuple[str, ...]] = {
    classmethod: ("__func__",),
    staticmethod: ("__func__",),
    property: ("fget", "fset", "fdel"),
    functools.cached_property: ("func",),
    functools.partialmethod: ("func",),
    functools.singledispatchmethod: ("func", "dispatcher"),
}


class UNKNOWN:
    """In a baseline, stands for a value that a worker's import creates and that this process does not have.

    It equals no real value, so the present value of the entry always counts as an edit.
    """


class Kind(enum.IntEnum):
    """How the changes of an object are found."""

    MODULE = enum.auto()
    CLASS = enum.auto()
    FUNCTION = enum.auto()
    WRAPPER = enum.auto()
    """A library's descriptor or decorator. Only the code inside it counts."""
    CELL = enum.auto()
    OBJECT = enum.auto()
    """A container or an instance. Its items and attributes are all of its state."""
    FIXED = enum.auto()
    """It always has the same parts, as a bound method does."""
    HANDLE = enum.auto()
    """A library's object that cannot be pickled, such as a connection. Only its public settings count."""
    OPAQUE = enum.auto()
    """Only its pickle shows its state, as for an array."""
    CONSTANT = enum.auto()
    """It never changes, as a compiled pattern or a `Path`."""


CODE_KINDS = frozenset({Kind.MODULE, Kind.CLASS, Kind.FUNCTION, Kind.WRAPPER})


class ObjectState(NamedTuple):
    """A shallow copy of an object: its attributes, and its items if it is a container."""

    attributes: dict[str, Any]
    items: dict[Any, Any] | list[Any] | None = None

    def parts(self) -> Iterable[Any]:
        if not self.items:
            return self.attributes.values()
        if isinstance(self.items, dict):
            return *self.attributes.values(), *self.items.values(), *self.items
        return *self.attributes.values(), *self.items


@entity
class ObjectNode:
    """An object as an import has left it.

    Attributes
    ----------
    module
        A module whose import leads to the object.
    state
        Its attributes and items in the baseline.
    digest, generators
        The hash of an opaque object, and the random generators in it.
    is_unique
        Whether another import gives a different object, such as another actor. A worker then needs a copy.
    cleared_at
        The value of `baseline.clearings` after the last `cache_clear()` of a memoised function, or 0.
    has_memory_map
        Whether it contains a read-only memory map, whose data is neither hashed nor sent.
    is_of_library
        Whether a library has this object too, as for `rcParams`. None until `origins.belongs_to_library` is asked.
    """

    value: Any
    kind: Kind
    module: str
    state: ObjectState
    digest: bytes | None = None
    generators: Sequence[object] = ()
    is_unique: bool = False
    has_memory_map: bool = False
    cleared_at: int = 0
    is_of_library: bool | None = None

    @property
    def is_immutable(self) -> bool:
        return self.kind in (Kind.FIXED, Kind.WRAPPER) or issubclass(type(self.value), tuple | frozenset)


def is_internal(name: str) -> bool:
    """Return whether Python or a library keeps its own records under this name, such as `__spec__` or `_abc_impl`."""
    return name in _RECORD_NAMES or (name[:1] == name[-1:] == "_" and name not in _ORDINARY_NAMES)


# -- kinds ---------------------------------------------------------------------------------------------------


def kind_of(value: Any) -> Kind | None:
    """Return the kind of an object, or None if it needs no node, as for a number or a library's function."""
    cls = type(value)
    if cls in _LEAVES or cls is LAZY_IMPORT or value is UNKNOWN:
        return None
    if cls is FunctionType:
        return _kind_of_function(value)
    if cls is tuple or cls is frozenset:
        return None if ATOMS.issuperset(map(type, value)) else Kind.OBJECT
    if cls is dict:  # the global variables of some code are not data
        return None if "__builtins__" in value or "__loader__" in value else Kind.OBJECT
    if cls is CellType:
        return Kind.CELL
    if issubclass(cls, ModuleType):
        return None
    if issubclass(cls, type):
        is_foreign = (
            value.__flags__ & _COMPILED_CLASS or value.__module__ in modules.MAIN or _is_installed(value)
        )
        return None if is_foreign else Kind.CLASS
    if cls is BuiltinFunctionType and issubclass(type(value.__self__), ModuleType | type | None):
        return None
    if cls in _FIXED_PARTS or cls is MappingProxyType:
        return Kind.FIXED
    return _kind_of_instance(value)


def _kind_of_function(function: FunctionType) -> Kind | None:
    origin = function.__globals__.get("__name__")
    if modules.is_local(origin):
        return Kind.FUNCTION
    if origin in modules.MAIN or _is_installed(function):
        return None
    return Kind.WRAPPER if origin in sys.modules else Kind.FUNCTION  # `exec` has made the others


def _kind_of_instance(value: object) -> Kind | None:
    cls = type(value)
    layout = layout_of(cls)
    if layout.is_readable and modules.is_local(cls.__module__):
        return Kind.OBJECT
    if "__wrapped__" in dict_of(value):
        return None if _is_installed(value) else Kind.WRAPPER
    if class_name(cls) in UNCHANGING or cls.__module__ in ("typing", "typing_extensions"):
        return Kind.CONSTANT
    if any("__get__" in vars(base) for base in cls.__mro__):
        return None if _is_installed(value) else Kind.WRAPPER
    if issubclass(cls, io.IOBase) and cls not in (io.StringIO, io.BytesIO):
        return Kind.HANDLE  # cloudpickle would read the whole file
    return Kind.OBJECT if layout.is_readable and not layout.has_own_pickle else Kind.OPAQUE


def _is_installed(code: Any) -> bool:
    """Return whether an installed module has this code under its name."""
    with contextlib.suppress(Exception):  # a descriptor may have no name
        return code.__module__ is not None and not modules.is_local(code.__module__) and is_importable(code)
    return False


# -- states --------------------------------------------------------------------------------------------------


def read_state(value: Any, kind: Kind) -> ObjectState:
    """Return the present attributes and items of an object. Opaque objects and constants have an empty state."""
    match kind:
        case Kind.FUNCTION:
            slots = {name: getattr(value, name) for name in FUNCTION_SLOTS}
            cells = {_cell_key(name): cell for name, cell in _cells(value)}
            return ObjectState(slots | cells | vars(value))
        case Kind.OBJECT:
            return _read_object(value)
        case Kind.CELL:
            with contextlib.suppress(ValueError):  # the variable has no value
                return ObjectState({"cell_contents": value.cell_contents})
        case Kind.CLASS:
            return ObjectState(_read_namespace(vars(value).copy()) | {"__bases__": value.__bases__})
        case Kind.MODULE:
            return ObjectState(_read_module(value))
        case Kind.WRAPPER:
            return ObjectState(_read_wrapper(value))
        case Kind.FIXED if type(value) is MappingProxyType:
            return ObjectState({"__mapping__": gc.get_referents(value)[0]})
        case Kind.FIXED:
            return ObjectState({name: getattr(value, name) for name in _FIXED_PARTS[type(value)]})
        case Kind.HANDLE:
            public = {name: part for name, part in dict_of(value).copy().items() if name[:1] != "_"}
            return ObjectState({name: part for name, part in public.items() if type(part) in READABLE_BASES})
    return ObjectState({})


def _read_object(value: Any) -> ObjectState:
    layout = layout_of(type(value))
    attributes = attributes_of(value)
    if type(type(value).__hash__) is FunctionType:
        attributes = {
            name: part for name, part in attributes.items() if not _is_cached_hash(value, name, part)
        }
    if issubclass(type(value), ctypes.CDLL):
        attributes.pop(LIBRARY_ADDRESS, None)
    if layout.is_local:  # a lazy object may change its class when it is first used
        attributes["__class__"] = type(value)
    if layout.container is None:
        return ObjectState(attributes)
    if type(value) is dict:
        return ObjectState(attributes, value.copy())
    keys, items = items_of(value)
    return ObjectState(attributes, items if keys is None else dict(zip(keys, items, strict=False)))


def _is_cached_hash(owner: object, name: str, part: object) -> bool:
    """Return whether `__hash__` keeps its result here. It is wrong in a worker, where strings hash differently."""
    if "hash" not in name or name not in type(owner).__hash__.__code__.co_names:
        return False
    with contextlib.suppress(Exception):  # `__hash__` is the user's code
        return part is None or (type(part) is int and part == hash(owner))
    return False


def _read_namespace(variables: dict[str, Any]) -> dict[str, Any]:
    """Return the variables of a module or class without internal records such as `__spec__`. Methods stay."""
    for name, value in list(variables.items()):
        is_code = callable(value) or type(value) in _WRAPPED_PARTS
        is_record = type(name) is not str or name.startswith(("__annotat", "__loader__"))
        if is_record or (is_internal(name) and not is_code):
            del variables[name]
    return variables


def _read_module(module: ModuleType) -> dict[str, Any]:
    variables = modules.variables_of(module).copy()
    if "__path__" in variables:
        # Importing a submodule adds it to its package, which is not an edit. The variable of `lazy from . import name`
        # is left out too. Otherwise the import would look like its deletion, and workers would lose the submodule.
        prefix = f"{variables['__name__']}."
        for name, value in list(variables.items()):
            submodule = f"{prefix}{name}"
            lazy = lazy_import_of(value)
            is_awaited = lazy is not None and ".".join([lazy.module, *lazy.members]) == submodule
            if is_awaited or (value is not None and sys.modules.get(submodule) is value):
                del variables[name]
    return _read_namespace(variables)


def _read_wrapper(wrapper: Any) -> dict[str, Any]:
    parts = dict(wrapped_by(wrapper))
    if type(wrapper) is FunctionType and wrapper.__code__ is modules.DISPATCHER:
        parts["registry"] = vars(wrapper)["registry"]
    elif type(wrapper) is FunctionType:
        for name, cell in _cells(wrapper):
            with contextlib.suppress(ValueError):  # the variable has no value
                if type(cell.cell_contents) is FunctionType:
                    parts[_cell_key(name)] = cell.cell_contents
    return parts


def _cell_key(name: str) -> str:
    """Return the name of a closure's variable in an `ObjectState`. `is_identical` compares such names by identity."""
    return sys.intern(f"<{name}>")


def _cells(function: FunctionType) -> Iterable[tuple[str, CellType]]:
    return zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)


def wrapped_by(value: object) -> Iterator[tuple[str, object]]:
    """Yield the attributes with the code that a descriptor or a decorated function runs."""
    for name in _WRAPPED_PARTS.get(type(value), ()):
        yield name, getattr(value, name)
    if "__wrapped__" in (attributes := dict_of(value)):
        yield "__wrapped__", attributes["__wrapped__"]
