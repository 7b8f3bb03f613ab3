"""The functions and actor classes of a program: their code, their signatures, and the methods that callers know.

Code is sent in messages, or stored once as an object if it is large.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import math
import os
import pickle
import sys
import warnings
from collections.abc import Callable
from importlib.machinery import PathFinder
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple, Protocol
from weakref import WeakSet

import cloudpickle

from rustray import serialization
from rustray.client.objects import ObjectRef
from rustray.client.records import RetryOn, num_returns_of
from rustray.client.surroundings import UNCHANGED, Changes, note_change, working_directory
from rustray.errors import SerializationError
from rustray.integrations.logging import LoggerSettings, read_loggers, use_loggers
from rustray.model.options import MethodOptions
from rustray.serialization.annotations import lazy_signature
from rustray.system.files import module_path

STORED_BYTES = 1 << 20
"""Code of this size or more is stored as an object. In a message, it would delay later messages."""
WARN_BYTES = 10 << 20
"""Bytes of code above which a warning is shown (Ray's limit)."""


class Code(NamedTuple):
    """A pickled function. `refs` keep captured objects alive while the code may still be sent to workers."""

    key: bytes
    pickle: bytes
    name: str
    refs: tuple[ObjectRef, ...] = ()
    surroundings: Changes = UNCHANGED
    """The working directory and the environment variables of its tasks."""
    is_batch: bool = False
    """Whether each task is a batch itself. A worker then gets one task at a time, so none waits behind a long one."""


class LastCall(BaseException):
    """The last call of a `LimitedCalls` raises this exception. The worker sends the result and ends its process."""

    def __init__(self, value: object, error: BaseException | None = None) -> None:
        self.value = value
        self.error = error


class LimitedCalls:
    """A function with the option `max_calls`. Each worker has its own copy, which counts the calls."""

    def __init__(self, function: Callable[..., object], limit: int) -> None:
        functools.update_wrapper(self, function)
        self._function = function
        self._left = limit

    def __call__(self, *args: object, **kwargs: object) -> Any:
        self._left -= 1
        value, error = None, None
        try:
            value = self._function(*args, **kwargs)
        except Exception as raised:
            error = raised
        if self._left <= 0:
            raise LastCall(value, error)
        if error is not None:
            raise error
        return value


class StoredCode:
    """A function or class that is stored as an object. Unpickling it returns the function or class itself."""

    def __init__(self, ref: ObjectRef) -> None:
        self._ref = ref

    def __reduce__(self) -> tuple[object, ...]:
        return load_stored, (self._ref,)


def load_stored(ref: ObjectRef) -> Any:
    """Return the value of a stored object. Pickles contain a call of this function in place of large data."""
    return ref._table.read(ref._entry)


def _load_with_loggers(settings: LoggerSettings, code: bytes) -> Any:
    loaded = serialization.deserialize(code)
    use_loggers(settings)  # last, because some libraries create their loggers when they are imported
    return loaded


class _WithLoggers(NamedTuple):
    """The pickle of a function or class. A worker that loads it gets the program's settings of `logging`."""

    settings: LoggerSettings
    code: bytes

    def __reduce__(self) -> tuple[object, ...]:
        return _load_with_loggers, tuple(self)


class Expiring(Protocol):
    """An owner of pickled code, such as a remote function."""

    def expire_code(self) -> None:
        """Pickle the code again before its next use."""


ModuleEdits = tuple[list[str], list[tuple[str, int]]]
"""The new folders for modules, and a list of the edited modules with the time of the last edit."""


class ModuleChanges:
    """The changes in the program's modules since the start of the session.

    Workers that have imported a module keep its old code. So code that is pickled after a change needs new workers.
    With `by_value`, the code of each module is pickled, because the workers have no access to its file.
    """

    def __init__(self, by_value: bool = False) -> None:
        self._by_value = by_value
        self._path = set(module_path())
        self._before: dict[str, tuple[Any, list[CodeType]]] = {}
        """The specification and the code of each module of the program when it was first seen."""
        self._first_folder = working_directory()
        self._later_folders: list[str] = []
        """The later working directories from which the program has imported modules."""
        self._checked = 0, ""
        self._registered: list[ModuleType] = []
        """The modules whose code is pickled because of this session."""
        self.check_new()

    def close(self) -> None:
        """Let the next session decide again which code is pickled. Modules that the user has registered stay."""
        while self._registered:
            with contextlib.suppress(ValueError):  # the user has unregistered the module
                cloudpickle.unregister_pickle_by_value(self._registered.pop())

    def check_new(self) -> None:
        """Look for new modules. If workers cannot import a module, its code is pickled."""
        if _import_state() != self._checked:
            self._checked = _import_state()
            self.edited()

    def new_folders(self) -> list[str]:
        # A relative path keeps the meaning that it had at its first import, also in another working directory.
        added = [path for path in module_path() if path and path not in self._path]
        folders = [getattr(sys.path_importer_cache.get(path), "path", path) for path in added]
        return [*(os.path.abspath(path) for path in folders if os.path.exists(path)), *self._later_folders]

    def edited(self) -> list[tuple[str, int]]:
        """List the modules that were reloaded or that %autoreload has changed, with the time of the last edit."""
        edited, folder = [], working_directory()
        for name, module in sys.modules.copy().items():
            attributes = getattr(module, "__dict__", {})
            spec = attributes.get("__spec__")  # `importlib.reload` replaces it
            path = getattr(spec, "origin", None)
            if not path or is_installed(name, path) or not os.path.exists(path):
                continue
            current = spec, code_of(name, attributes)
            if name != "__main__" and name not in cloudpickle.list_registry_pickle_by_value():
                is_missing = name not in self._before and (self._by_value or not _is_importable(name, path))
                if is_missing or self._is_hidden(name, path, folder):
                    cloudpickle.register_pickle_by_value(module)
                    self._registered.append(module)
            before = self._before.setdefault(name, current)
            if before[0] is not spec or before[1] != current[1]:
                edited.append((name, os.stat(path).st_mtime_ns))
        return sorted(edited)

    def _is_hidden(self, name: str, file: str, folder: str) -> bool:
        """Return whether workers would import a module of the same name from another working directory.

        In a notebook, `import` searches the working directory, which is `folder` now.
        """
        if "" not in sys.path:
            return False
        root, searched = root_of(name, file), self._later_folders
        if root == folder != self._first_folder and root not in searched:
            searched.append(root)
        if root != self._first_folder and root not in searched:
            return False
        others = (
            PathFinder.find_spec(name.partition(".")[0], [other]) for other in {*searched, folder} - {root}
        )
        return any(spec is not None and spec.origin is not None for spec in others)


def _import_state() -> tuple[int, str]:
    """Return a value that changes when the program imports a module or changes its working directory."""
    return len(sys.modules), working_directory()


def root_of(name: str, file: str) -> str:
    """Return the folder in which `import` has found a module, or its outermost package."""
    levels = name.count(".") + 1 + os.path.basename(file).startswith("__init__.")
    return file.rsplit(os.sep, levels)[0]


def _is_importable(name: str, file: str) -> bool:
    """Return whether a new process finds this file by the name of its module. pytest may load tests in another way."""
    folders = spec = None
    for end in [at for at, letter in enumerate(name + ".") if letter == "."]:
        finders = (getattr(finder, "find_spec", None) for finder in sys.meta_path)
        specs = (find(name[:end], folders) for find in finders if find is not None)
        spec = next(filter(None, specs), None)
        if spec is None:
            return False
        folders = spec.submodule_search_locations
    return spec is not None and spec.origin == file


_PACKAGE = os.path.dirname(os.path.dirname(__file__))
_INSTALLED = (sys.prefix, sys.base_prefix, os.path.dirname(os.__file__), _PACKAGE)
"""The folders of modules that a program does not edit."""


def is_installed(name: str, file: str) -> bool:
    """Return whether pip or Python has installed this module."""
    return file.startswith(_INSTALLED) or has_packages(root_of(name, file))


@functools.cache
def has_packages(folder: str) -> bool:
    """Return whether pip has installed packages in this folder, for example with --user or --target."""
    with contextlib.suppress(OSError):
        return any(entry.endswith(".dist-info") for entry in os.listdir(folder))
    return False


def code_of(module: str, attributes: dict[str, Any]) -> list[CodeType]:
    """Return the code of the functions and methods that a module has defined."""
    code = []
    for value in list(attributes.values()):
        # Attributes of other objects may have side effects, such as a warning.
        if issubclass(type(value), type | FunctionType) and value.__module__ == module:
            members = list(vars(value).values()) if isinstance(value, type) else [value]
            code += [member.__code__ for member in members if type(member) is FunctionType]
    return code


class CodePacker:
    """Pickles the functions and actor classes of one session. `by_value` is described at `ModuleChanges`."""

    def __init__(self, store: Callable[[serialization.Packed], ObjectRef], by_value: bool = False) -> None:
        self._by_value = by_value
        self._store = store
        self._packed: WeakSet[Expiring] = WeakSet()
        self._modules: ModuleChanges | None = None
        self._edits: tuple[tuple[int, str], list[tuple[str, int]]] | None = None
        """The `_import_state`, and the modules that were edited then. None after a reload or a new cell."""
        self._path = list(sys.path)
        self.update_packages: Callable[[], int] | None = None
        """Installs the program's new packages for the workers, if they follow it. Returns the number of updates."""

    def watch_modules(self) -> Callable[[], None]:
        """Notice when the program edits its modules or adds folders for them. Return a function that stops this."""
        modules = self._modules = ModuleChanges(self._by_value)
        finder: Any = self
        sys.meta_path.insert(0, finder)

        def stop() -> None:
            sys.meta_path.remove(finder)
            modules.close()

        return stop

    def find_spec(self, _name: str, _path: object = None, target: object = None) -> None:
        """Return None, but notice a reload, or an import after a change of `sys.path`.

        Only `importlib.reload` passes `target`.
        """
        if target is not None or sys.path != self._path:
            self._path = list(sys.path)
            self.expire()

    def module_changes(self) -> ModuleEdits:
        if self._modules is None or self._by_value:
            return [], []
        if self._edits is None or self._edits[0] != _import_state():
            updates = 0 if self.update_packages is None else self.update_packages()
            self._edits = _import_state(), self._modules.edited() + [("(packages)", updates)] * bool(updates)
        return self._modules.new_folders(), self._edits[1]

    def on_expiry(self, owner: Expiring) -> None:
        """Call `owner.expire_code()` once when the program may have changed what its functions refer to."""
        self._packed.add(owner)

    def expire(self) -> None:
        """Pickle functions again before their next task, because a new cell or a reload may change what they use."""
        self._edits = None
        note_change()
        packed, self._packed = self._packed, WeakSet()
        for owner in packed:
            owner.expire_code()

    def pack(self, value: object, name: str, stacklevel: int) -> serialization.Packed:
        """Pickle a function or class. `name` describes it in messages, for example "function f".

        Raises SerializationError if a captured value cannot be pickled, or if the pickle is too large.
        """
        if self._modules is not None:
            self._modules.check_new()
        code = serialization.serialize_code(value, name)
        size = len(code.pickle)
        if size < STORED_BYTES:
            return self._with_loggers(code)
        if size > WARN_BYTES:
            warnings.warn(
                f"The {name} captures {size >> 20} MiB. Each worker that uses it loads a copy. Store large values once "
                "with put(), and pass the refs as arguments.",
                stacklevel=stacklevel + 1,
            )
        return self._with_loggers(serialization.serialize_code(StoredCode(self._store(code)), name))

    def _with_loggers(self, code: serialization.Packed) -> serialization.Packed:
        settings = read_loggers()
        if not settings:
            return code
        try:
            packed = serialization.serialize_code(_WithLoggers(settings, code.pickle), "settings of logging")
        except SerializationError:  # the formatter refers to something that cannot be pickled
            return code
        return packed._replace(refs=code.refs)


def signature_of(function: Callable[..., object]) -> tuple[inspect.Signature | None, float, float]:
    """Return the signature, and the minimum and maximum number of positional arguments.

    A call without keywords needs no further check if its number of arguments is in this range. The signature is None
    for compiled functions. Decorators are not followed, because they may change the parameters.
    """
    try:
        signature = lazy_signature(function, follow_wrapped=False)
    except (ValueError, TypeError):
        return None, 0, math.inf
    least, most = 0.0, 0.0
    for parameter in signature.parameters.values():
        if parameter.kind is parameter.VAR_POSITIONAL:
            most = math.inf
        elif parameter.kind in (parameter.POSITIONAL_ONLY, parameter.POSITIONAL_OR_KEYWORD):
            most += 1
            least += parameter.default is parameter.empty
        elif parameter.kind is parameter.KEYWORD_ONLY and parameter.default is parameter.empty:
            least = math.inf  # a call without keywords is never valid
    return signature, least, most


def call_name(actor: str, function: str) -> str:
    """Return the name of a call: its option `name`, or the names of the class and the method, such as "Counter.add".

    `function` is "METHOD", "METHOD@GROUP" or "METHOD@GROUP@NAME".
    """
    if "@" not in function:
        return f"{actor}.{function}"
    method, _group, name = (*function.split("@", 2), "")[:3]
    return name or f"{actor}.{method}"


def group_of(function: str) -> str:
    """Return the concurrency group of a call, or "" for the default group. See `call_name`."""
    return function.split("@", 2)[1] if "@" in function else ""


_DEFAULT = MethodOptions()


class Method(NamedTuple):
    """The facts about a method that callers need, as plain values."""

    num_returns: int | str = 1
    retries: int | None = None  # `max_task_retries` of the method, None to use the actor's value
    group: str = ""  # the name of its concurrency group
    retry_exceptions: bool | str = False  # or the pickled exception types in hexadecimal
    least: float = 0  # a valid call without keywords has `least` to `most` arguments
    most: float = math.inf
    parameters: dict[str, int] | None = None  # the kind of each one (`inspect.Parameter`); None if unknown
    optional: tuple[str, ...] = ()  # the parameters with a default
    ahead: int = -1  # the option `_generator_backpressure_num_objects`
    timeout: float | None = None

    @classmethod
    def of(cls, member: Any) -> Method:
        function = getattr(member, "__func__", member)
        options: MethodOptions = getattr(function, "__rustray_method__", _DEFAULT)
        signature, least, most = signature_of(function)
        parameters = [*signature.parameters.values()] if signature is not None else []
        if not isinstance(member, staticmethod):
            if not parameters or parameters[0].kind > inspect.Parameter.POSITIONAL_OR_KEYWORD:
                return cls(num_returns_of(None, function)).changed(options)
            del parameters[0]  # self or cls
            least, most = max(0, least - 1), most - 1
        kinds = {each.name: int(each.kind) for each in parameters}
        optional = tuple(each.name for each in parameters if each.default is not each.empty)
        method = cls(num_returns_of(None, function), None, "", False, least, most, kinds, optional)
        return method.changed(options)

    def changed(self, options: MethodOptions) -> Method:
        """Return this method with the given options. Options that are None stay as they are."""
        retry_exceptions: bool | str = self.retry_exceptions
        if isinstance(options.retry_exceptions, tuple):
            retry_exceptions = serialization.serialize(
                options.retry_exceptions, "retry_exceptions"
            ).pickle.hex()
        elif options.retry_exceptions is not None:
            retry_exceptions = options.retry_exceptions
        return self._replace(
            num_returns=self.num_returns if options.num_returns is None else options.num_returns,
            ahead=options._generator_backpressure_num_objects or self.ahead,
            retries=self.retries if options.max_task_retries is None else options.max_task_retries,
            group=options.concurrency_group or self.group,
            retry_exceptions=retry_exceptions,
            timeout=options.timeout or self.timeout,
        )

    def check(self, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
        """Raise TypeError if the method does not accept these arguments."""
        if self.parameters is not None:
            _signature(tuple(self.parameters.items()), self.optional).bind(*args, **kwargs)

    def retried_exceptions(self) -> RetryOn:
        chosen = self.retry_exceptions
        return tuple(pickle.loads(bytes.fromhex(chosen))) if isinstance(chosen, str) else chosen


_KINDS = (
    inspect.Parameter.POSITIONAL_ONLY,
    inspect.Parameter.POSITIONAL_OR_KEYWORD,
    inspect.Parameter.VAR_POSITIONAL,
    inspect.Parameter.KEYWORD_ONLY,
    inspect.Parameter.VAR_KEYWORD,
)


@functools.cache
def _signature(kinds: tuple[tuple[str, int], ...], optional: tuple[str, ...]) -> inspect.Signature:
    return inspect.Signature(
        [
            inspect.Parameter(
                name, _KINDS[kind], default=None if name in optional else inspect.Parameter.empty
            )
            for name, kind in kinds
        ]
    )


TERMINATE, READY, CALL = "__ray_terminate__", "__ray_ready__", "__ray_call__"
OF_EVERY_ACTOR = {TERMINATE: Method(), READY: Method(), CALL: Method()}
"""Methods of every actor: end the actor, report that it is ready, and call a function with the actor's instance."""
