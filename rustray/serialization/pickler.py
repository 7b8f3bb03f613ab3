"""The pickler for functions and classes that workers cannot import, for example from notebooks and scripts.

It is the pickler of cloudpickle with three changes. It needs fewer Python calls, uses the serializers that users
register, and sends the source of functions that have no file. Only the `linecache` of the kernel has the source of a
notebook cell. With the source, a traceback in a worker shows the user's lines.
"""

from __future__ import annotations

import ast
import copyreg
import dataclasses
import functools
import importlib
import linecache
import os
import pickle
import re
import typing
import warnings
from collections.abc import Callable
from io import BytesIO
from types import CodeType, FunctionType, MethodType
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

from cloudpickle import cloudpickle

from rustray.integrations import find_reducer, integration
from rustray.serialization.classes import reduce_class, travels_by_value
from rustray.serialization.hooks import is_bare_array, is_common, reduce_common, reducers

# -- decorators and annotations ------------------------------------------------------------------------------
# Decorators and annotations create objects from functions and classes that a worker cannot import. cloudpickle fails
# for some of these objects. Other objects lose their identity, or refer to a module that the worker does not have.

DISPATCHER = functools.singledispatch(lambda _value: None).__code__  # type: ignore[attr-defined]
"""The code of all functions that `functools.singledispatch` makes."""


def reduce_dispatcher(function: FunctionType) -> tuple[Any, ...]:
    """Reduce a function that `functools.singledispatch` has made, as `__reduce__` does."""
    attributes = {
        name: value
        for name, value in function.__dict__.items()
        if name not in ("register", "dispatch", "registry", "_clear_cache", "__wrapped__")
    }
    implementations = {cls: run for cls, run in function.registry.items() if cls is not object}  # type: ignore[attr-defined]
    first = function.registry[object]  # type: ignore[attr-defined]
    return functools.singledispatch, (first,), (implementations, attributes), None, None, _fill_dispatcher


def _fill_dispatcher(function: Any, state: tuple[dict[type, Callable[..., Any]], dict[str, Any]]) -> None:
    implementations, attributes = state
    for cls, run in implementations.items():
        function.register(cls, run)
    function.__dict__.update(attributes)


def is_importable(value: Any, name: str | None = None) -> bool:
    """Return whether a worker can import the object. `name` is its name in the module, by default `__qualname__`."""
    place = cloudpickle._lookup_module_and_qualname(value, name)  # the module and the name in it
    return place is not None and not cloudpickle._is_registered_pickle_by_value(place[0])


def _reduce_cached(function: Any) -> Any:
    if is_importable(function):
        return function.__qualname__
    parameters = function.cache_parameters()
    attributes = {name: value for name, value in function.__dict__.items() if name != "__wrapped__"}
    return _cached, (parameters["maxsize"], parameters["typed"], function.__wrapped__), attributes


def _cached(maxsize: int | None, typed: bool, function: Callable[..., Any]) -> Any:
    return functools.lru_cache(maxsize, typed)(function)


def _reduce_descriptor(value: Any) -> tuple[Any, ...]:
    """Reduce a cached_property or singledispatchmethod without the lock or cache that some Python versions add."""
    attributes = {
        name: item for name, item in value.__dict__.items() if name not in ("lock", "_method_cache")
    }
    return type(value), (value.func,), attributes


def _reduce_new_type(value: Any) -> Any:
    if is_importable(value):
        return value.__qualname__
    return _new_type, (value.__qualname__, value.__supertype__, value.__module__)


def _new_type(name: str, supertype: Any, module: str) -> Any:
    made = typing.NewType(name, supertype)  # type: ignore[misc]
    made.__module__ = module
    return made


def _reduce_parameter(value: Any) -> Any:
    """Reduce a ParamSpec or TypeVarTuple. Each process restores it only once, as cloudpickle does for TypeVar."""
    if is_importable(value, value.__name__):
        return value.__name__
    options = {
        name: getattr(value, f"__{name}__")
        for name in ("bound", "covariant", "contravariant")
        if getattr(value, f"__{name}__", None)
    }
    return _parameter, (type(value), value.__name__, options, cloudpickle._get_or_create_tracker_id(value))


def _parameter(kind: Any, name: str, options: dict[str, Any], identity: str) -> Any:
    return cloudpickle._lookup_class_or_track(identity, kind(name, **options))


def _reduce_alias(value: Any) -> Any:
    if is_importable(value, value.__name__):
        return value.__name__
    return _alias, (value.__name__, value.__value__, value.__type_params__)


def _alias(name: str, value: Any, parameters: tuple[Any, ...]) -> Any:
    return typing.TypeAliasType(name, value, type_params=parameters)  # type: ignore[attr-defined]


_FILE_NAME = 10
"""The position of the file name in the arguments of `CodeType`."""


def _reduce_code(code: CodeType) -> tuple[Any, ...]:
    """Reduce code with its file name, which tracebacks need. cloudpickle 3.1.3 replaces the name."""
    make, arguments = cloudpickle._code_reduce(code)
    return make, (*arguments[:_FILE_NAME], code.co_filename, *arguments[_FILE_NAME + 1 :])


def _reduce_method(method: MethodType) -> tuple[Any, ...]:
    """Reduce a method. Functions with magics refer to the method `get_ipython` of the notebook's shell."""
    if method.__name__ == "get_ipython" and type(method.__self__).__module__.startswith(_SHELLS):
        return _shell_of_receiver, ()
    return MethodType, (method.__func__, method.__self__)


_SHELLS = ("ipykernel.", "IPython.", "rustray.worker.task_shell")


def _shell_of_receiver() -> Any:
    return importlib.import_module("rustray.worker.displays").get_ipython


_reducers: dict[type, Callable[[Any], Any]] = {
    CodeType: _reduce_code,
    MethodType: _reduce_method,
    type(functools.lru_cache(lambda: None)): _reduce_cached,
    functools.cached_property: _reduce_descriptor,
    functools.singledispatchmethod: _reduce_descriptor,
    typing.NewType: _reduce_new_type,
    typing.ParamSpec: _reduce_parameter,
    typing.TypeVarTuple: _reduce_parameter,
    # Markers that code compares by identity. Their names are the names of the module's variables.
    type(dataclasses.MISSING): lambda _marker: "MISSING",
    type(dataclasses.KW_ONLY): lambda _marker: "KW_ONLY",
    dataclasses._HAS_DEFAULT_FACTORY_CLASS: lambda _marker: "_HAS_DEFAULT_FACTORY",  # type: ignore[attr-defined]
}
if hasattr(typing, "TypeAliasType"):
    _reducers[typing.TypeAliasType] = _reduce_alias


class _DispatchTable(dict[type, Callable[[Any], Any]]):
    """The reducers by exact type, including reducers that `copyreg.pickle` registers later."""

    def __missing__(self, kind: type) -> Callable[[Any], Any]:
        reducer = copyreg.dispatch_table.get(kind) or find_reducer(kind)
        if reducer is None:
            raise KeyError(kind)
        return reducer


dispatch_table = _DispatchTable({**cloudpickle.Pickler._dispatch_table, **_reducers})


# -- names in texts ------------------------------------------------------------------------------------------
# Some libraries find variables of the caller by names in a text: `df.query("a > @limit")`, formulas of statsmodels, or
# SQL of DuckDB and Polars. The compiler does not see these names.

MAX_TEXT = 10_000
"""Texts with more characters are not searched for names."""
_CALL = re.compile(r"\b(\w+)\(")
_QUERY = re.compile(r"\s*(select|from|with|summarize|describe|pivot|insert|create|copy)\b", re.IGNORECASE)
_TABLES = re.compile(r"\b(?:from|join|summarize|describe|pivot)\s+([\w\s,]+)", re.IGNORECASE)
_CODE = ast.Call, ast.Compare, ast.BoolOp, ast.Add, ast.Mult, ast.Pow, ast.BitAnd, ast.BitOr
"""An expression without any of these is not searched for names. It may be a path, such as "data/new-model.pt"."""
_SENT_WITH_TEXT = (FunctionType, int, float, str, bool, tuple, list, set, dict)
_LIBRARIES_WITH_TEXT = frozenset({"datetime", "numpy", "pandas"})
"""A variable whose name is only in a text is sent if its type is listed here or comes from these libraries. Nearly all
such values can be pickled."""


def names_in_expression(text: str) -> set[str]:
    """Return the variables in a text that is an expression of Python or a formula. Other texts have none."""
    if len(text) > MAX_TEXT or not text.strip() or text.isidentifier():
        return set()
    names = set(re.findall(r"@(\w+)", text))  # pandas
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            tree = ast.parse(text.strip().replace("~", "-").replace("@", ""), mode="eval")
    except (SyntaxError, ValueError, RecursionError, MemoryError):
        return names
    nodes = list(ast.walk(tree))
    if "~" in text or any(isinstance(node, _CODE) for node in nodes):
        names.update(node.id for node in nodes if isinstance(node, ast.Name))
    return names


def names_in_text(text: str) -> set[str]:
    """Return the variables that a text may name as an expression, a formula, a part of a formula or a query."""
    if len(text) > MAX_TEXT:
        return set()
    tables = _TABLES.findall(text) if _QUERY.match(text) else []
    return names_in_expression(text).union(
        _CALL.findall(text), *(re.findall(r"\w+", part) for part in tables)
    )


_text_names: WeakKeyDictionary[CodeType, set[str]] = WeakKeyDictionary()


def _names_in_texts(code: CodeType) -> set[str]:
    names = _text_names.get(code)
    if names is None:
        names = _text_names[code] = set()
        for constant in code.co_consts:
            if isinstance(constant, str):
                names |= names_in_expression(constant)
            elif isinstance(constant, CodeType):
                names |= _names_in_texts(constant)
    return names


def _include_names_in_texts(function: FunctionType) -> None:
    """Let cloudpickle send the global variables whose names are only in the texts of a function."""
    if names := _names_in_texts(function.__code__):
        used = cloudpickle._extract_code_globals(function.__code__)  # the cached dict
        for name in sorted(names - used.keys()):
            value = function.__globals__.get(name)
            if (
                isinstance(value, _SENT_WITH_TEXT)
                or type(value).__module__.partition(".")[0] in _LIBRARIES_WITH_TEXT
            ):
                used[name] = None


# -- the pickler ---------------------------------------------------------------------------------------------

MAX_SOURCE = 64 * 1024
"""The longest source of a cell that is sent, in characters. Tracebacks do not show the lines of longer cells."""


class ByValuePickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Sends the code of functions and classes that a worker cannot import, such as lambdas and code in `__main__`."""

    # cloudpickle has its own __init__ and dump in Python. Most values contain no code, and without these methods a dump
    # takes 0.8 instead of 1.6 microseconds. So `proto` and `globals_ref`, which its __init__ sets, are set here.
    __init__ = pickle.Pickler.__init__
    dump = pickle.Pickler.dump
    proto = 5
    dispatch_table = dispatch_table
    globals_ref: dict[int, Any] | None = None
    complete: type | None = None

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind is FunctionType:
            if value.__code__ is DISPATCHER:
                return value.__qualname__ if is_importable(value) else reduce_dispatcher(value)
            if self.globals_ref is None:
                self.globals_ref = {}
            _include_names_in_texts(value)
            return _with_source(value, super().reducer_override(value))
        if issubclass(kind, type):
            if travels_by_value(value):
                return reduce_class(value, complete=value is self.complete)
            return super().reducer_override(value)
        reducer = reducers.get(kind)
        if reducer is not None:
            return reducer(value)
        if is_bare_array(value, kind):
            return reduce_common(value) if is_common(value) else integration("numpy").reduce_array(value)
        return NotImplemented


def dumps_class(cls: type) -> bytes:
    out = BytesIO()
    pickler = ByValuePickler(out, 5)
    pickler.complete = cls
    pickler.dump(cls)
    return out.getvalue()


class ErrorPickler(ByValuePickler):
    """Pickles the exception of a task without the reducer that tblib registers when Dask is imported.

    That reducer loses attributes such as `SystemExit.code`, and only a process with tblib can read its result.
    """

    def reducer_override(self, value: Any) -> Any:
        reduced = super().reducer_override(value)
        if reduced is NotImplemented and isinstance(value, BaseException):
            reducer = copyreg.dispatch_table.get(type(value))
            if getattr(reducer, "__module__", None) == "tblib.pickling_support":
                return value.__reduce_ex__(5)
        return reduced


class DigestPickler(ByValuePickler):
    """Writes to a hash instead of a file. The hash of a value changes only if the value changes.

    A class that is pickled by value adds only its id, because each class has its own versions.
    """

    def __init__(self, digest: Any) -> None:
        pickle.Pickler.__init__(
            self, _Feed(digest), 5, buffer_callback=lambda buffer: digest.update(buffer.raw())
        )

    def reducer_override(self, value: Any) -> Any:
        if issubclass(type(value), type):
            if travels_by_value(value):
                return str, (cloudpickle._get_or_create_tracker_id(value),)
            return cloudpickle.Pickler.reducer_override(self, value)
        return super().reducer_override(value)


class _Feed:
    def __init__(self, digest: Any) -> None:
        self.write = digest.update


def dumps(
    value: Any,
    buffer_callback: Callable[[pickle.PickleBuffer], Any] | None = None,
    pickler: type[ByValuePickler] = ByValuePickler,
) -> bytes:
    out = BytesIO()
    pickler(out, 5, buffer_callback=buffer_callback).dump(value)
    return out.getvalue()


def _with_source(function: FunctionType, reduced: Any) -> Any:
    if reduced is NotImplemented:  # the worker can import the function
        return reduced
    filename = function.__code__.co_filename
    source = _source_without_file(filename)
    if source is None and function.__module__ != "__main__":
        return reduced
    make, arguments, state, items, pairs, set_state = reduced
    return make, arguments, (set_state, state, filename, source), items, pairs, _set_state_and_source


_sources: dict[str, str] = {}
"""The sources that were sent. pickle stores the same string object only once, even if a cell has many functions."""


def _source_without_file(filename: str) -> str | None:
    cached = _sources.get(filename)
    if cached is not None:
        return cached
    entry = linecache.cache.get(filename)
    if entry is None or len(entry) != 4 or os.path.exists(filename):
        return None
    source = "".join(entry[2])
    if len(source) > MAX_SOURCE:
        return None
    _sources[filename] = source
    return source


received_functions: WeakValueDictionary[int, FunctionType] = WeakValueDictionary()
"""The functions of other processes' `__main__`, by their id, in the order of their arrival."""


def _set_state_and_source(function: FunctionType, state: tuple[Any, ...]) -> None:
    set_state, inner, filename, source = state
    set_state(function, inner)
    if function.__module__ == "__main__":
        received_functions[id(function)] = function
    if source is not None and filename not in linecache.cache:
        # Without a modification time, linecache never removes the entry.
        linecache.cache[filename] = (len(source), None, source.splitlines(keepends=True), filename)
