"""The program's local modules: those that pip has not installed. A worker imports the same source as the driver.

An import does more than define variables: it configures libraries, creates locks and registers classes. So a worker
runs each module itself, and a snapshot then replaces its variables (`serialization.snapshot`).

1. Each process records the source of a module when it imports it. A later edit of the file changes nothing.
2. Snapshots carry these sources. A worker that has imported another version reloads the module.
3. The import gives the same functions and classes in both processes. These *definitions* are serialized as their paths.

A module that was imported before RustRay is recorded when RustRay is imported.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import marshal
import os
import re
import sys
import sysconfig
import threading
import zlib
from abc import ABCMeta
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import decode_source, spec_from_file_location
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import cloudpickle

from rustray._base.errors import DeserializationError, sources
from rustray._base.system.modules import is_importing
from rustray._pickling.integrations.cloudpickle import is_importable, is_pickled_by_name

Path = tuple[str, ...]
"""The way from a module to a definition, such as ("Model", "size", "fget"). The module itself has the path ()."""

DISPATCHER = functools.singledispatch(lambda _value: None).__code__  # type: ignore[attr-defined]
"""The code of all functions that `functools.singledispatch` makes."""


# -- which modules are the program's own ---------------------------------------------------------------------

_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
_INSTALLED = tuple(
    os.path.join(folder, "")
    for folder in (_PACKAGE, os.path.dirname(os.__file__), *map(sysconfig.get_path, ("purelib", "platlib")))
)


def is_installed(name: str, file: str) -> bool:
    """Return whether pip or Python has installed this module."""
    # The Ray workers have a copy of cloudpickle in a plain folder. It cannot pickle itself by value.
    if name.partition(".")[0] == "cloudpickle":
        return True
    return file.startswith(_INSTALLED) or "-packages/" in file or has_packages(root_of(name, file))


def root_of(name: str, file: str) -> str:
    """Return the folder in which `import` has found a module, or its outermost package."""
    levels = name.count(".") + 1 + os.path.basename(file).startswith("__init__.")
    return file.rsplit(os.sep, levels)[0]


@functools.cache
def has_packages(folder: str) -> bool:
    """Return whether pip has installed packages in this folder, for example with --user or --target."""
    with contextlib.suppress(OSError):
        return any(entry.endswith(".dist-info") for entry in os.listdir(folder))
    return False


def _is_own_file(name: str, spec: ModuleSpec | None) -> bool:
    file = getattr(spec, "origin", None) or ""
    return file.endswith(".py") and name not in ("__main__", "__mp_main__") and not is_installed(name, file)


def _read(file: str) -> bytes | None:
    with contextlib.suppress(OSError), open(file, "rb") as source:
        return source.read()
    return None


# -- what an import has created ------------------------------------------------------------------------------


class Source(NamedTuple):
    """A version of a module. `reloads` counts the earlier imports, because each import may read other data.

    `folder` is the working directory of the import.
    """

    text: bytes
    file: str
    is_package: bool
    reloads: int
    folder: str


@dataclass(eq=False)
class OwnModule:
    """A module at the end of its import.

    Attributes
    ----------
    is_plain
        Whether Python's own loader has imported it. pytest has another loader for the files of tests.
    definitions
        The functions, classes and descriptors, by their paths.
    imported
        For the module and each class, by its path: the id of each variable.
    compiled
        For each definition that a library compiles, the hash of all that it used in the last snapshot.
    """

    name: str
    module: ModuleType
    spec: ModuleSpec
    source: Source
    is_plain: bool
    definitions: dict[Path, Any] = field(default_factory=dict)
    imported: dict[Path, dict[str, int]] = field(default_factory=dict)
    compiled: dict[Path, bytes] = field(default_factory=dict)

    @property
    def is_copied(self) -> bool:
        """Whether each pickle has its own copy of the module's code, as after `register_pickle_by_value`."""
        return not is_pickled_by_name(self.module)

    @functools.cached_property
    def _imported_words(self) -> set[str]:
        statements = b" ".join(_IMPORT.findall(self.source.text))
        return {*re.findall(r"\w+", statements.decode(errors="replace")), *self.name.split(".")}

    def may_import(self, other: OwnModule) -> bool:
        """Return False only if neither an `import` statement in this module nor its package leads to the other one."""
        if self._imported_words.issuperset(other.name.split(".")):
            return True
        return (
            other.package == self.package
            and re.search(rb"import_module|__import__", self.source.text) is not None
        )

    @property
    def package(self) -> str:
        return self.name.partition(".")[0]

    def add(self, path: Path, value: Any) -> None:
        """Record a definition with the definitions inside it."""
        self.definitions[path] = value
        if not issubclass(type(value), type | ModuleType):
            for name, part in wrapped_by(value):
                if len(path) < _MAX_DEPTH and self._is_definition(part, None, path):
                    self.add((*path, name), part)
            return
        owner = value if path else None
        variables = vars(value).copy()
        self.imported[path] = {name: id(part) for name, part in variables.items()}
        for name, part in variables.items():
            if self._is_definition(part, owner, (*path, name)):
                self.add((*path, name), part)

    def _is_definition(self, value: Any, owner: type | None, path: Path) -> bool:
        """Return whether a value is code, and not data. `owner` is its class, if it is a class attribute."""
        kind = type(value)
        if kind is FunctionType:
            # The program can register more functions with a dispatcher, so a dispatcher is data.
            if value.__code__ is DISPATCHER or value.__globals__.get("__name__") == "__main__":
                return False
            return value.__module__ == self.name or (len(path) > 1 and not is_importable(value))
        if issubclass(kind, type):
            return bool(value.__module__ == self.name and value.__qualname__ == ".".join(path))
        if not _is_of_library(kind):
            return False
        if owner is None:  # a decorator of a library, such as `functools.cache` or `numba.njit`
            wrapped = dict(wrapped_by(value)).get("__wrapped__")
            return self.is_plain and type(wrapped) is FunctionType and wrapped.__module__ == self.name
        # A metaclass, as of SQLAlchemy or Django, keeps its own records in the class.
        is_managed = type(owner) not in (type, ABCMeta) and _is_of_library(type(owner))
        return hasattr(kind, "__get__") or (is_managed and kind.__module__ not in ("builtins", "numpy"))


_MAX_DEPTH = 12
_IMPORT = re.compile(rb"(?:\bfrom\s+[\w.]+\s+)?\bimport\b\s*(?:\([^)]*\)|(?:\\\r?\n|.)*)")
_WRAPPERS: dict[type, tuple[str, ...]] = {
    classmethod: ("__func__",),
    staticmethod: ("__func__",),
    property: ("fget", "fset", "fdel"),
    functools.cached_property: ("func",),
    functools.partialmethod: ("func",),
}


def wrapped_by(value: object) -> Iterator[tuple[str, object]]:
    """Yield the attributes with the code that a descriptor or a decorated function runs. No code of the value runs."""
    for name in _WRAPPERS.get(type(value), ()):
        yield name, getattr(value, name)
    with contextlib.suppress(AttributeError, KeyError, TypeError):
        yield "__wrapped__", object.__getattribute__(value, "__dict__")["__wrapped__"]


def _is_of_library(kind: type) -> bool:
    name = kind.__module__
    return name != "__main__" and not _is_own_file(name, _spec_of(sys.modules.get(name)))


def _spec_of(module: object) -> Any:
    # An ordinary access would load a lazy module.
    is_module = issubclass(type(module), ModuleType)
    return object.__getattribute__(module, "__dict__").get("__spec__") if is_module else None


# -- the records of this process -----------------------------------------------------------------------------

_lock = threading.RLock()
_own: dict[str, OwnModule] = {}
"""The modules in the order in which their imports have ended."""
_others: dict[str, object] = {}
"""The specifications of the other modules that were looked at."""
_homes: dict[int, tuple[OwnModule, Path]] = {}
"""Where each definition is, by its id."""
_importing: set[str] = set()

generation = 0
"""Increases when this process reloads a module. Older references to its definitions are then out of date."""


def find(name: object) -> OwnModule | None:
    """Return the record of a local module whose import has ended, or None."""
    if type(name) is not str or (spec := _spec_of(sys.modules.get(name))) is _others.get(name):
        return None
    own = _own.get(name)
    if own is not None and own.spec is spec:
        return own
    if name in _importing or is_importing(name):
        return None
    if _is_own_file(name, spec) and spec.name == name and (text := _read(spec.origin)) is not None:
        return _record(sys.modules[name], spec, text)
    _others[name] = spec
    return None


def with_variables(variables: Mapping[str, object]) -> OwnModule | None:
    """Return the local module whose global variables these are, or None."""
    own = find(variables.get("__name__"))
    return own if own is not None and vars(own.module) is variables else None


def shared_by(function: FunctionType) -> OwnModule | None:
    """Return the module whose variables the function uses in a worker. Return None if it has its own copies.

    Importing the file of a test would also import pytest. So a worker does this only for a definition.
    """
    own = with_variables(function.__globals__)
    return own if own and not own.is_copied and (own.is_plain or id(function) in _homes) else None


def home_of(value: Any) -> tuple[OwnModule, Path] | None:
    """Return the module and the path of a definition or of a local module. Return None for any other value."""
    if issubclass(type(value), type | FunctionType):
        find(value.__module__)
    elif issubclass(type(value), ModuleType):
        find(getattr(_spec_of(value), "name", None))
    return _homes.get(id(value))


def all_own() -> list[OwnModule]:
    """Return the local modules, in the order in which their imports have ended."""
    for name in sys.modules.copy().keys() - _others.keys():
        find(name)
    return [own for name, own in _own.copy().items() if find(name) is own]


def reloaded() -> list[OwnModule]:
    return [own for own in _own.copy().values() if own.source.reloads] if generation else []


def definition(module: str, path: Path) -> Any:
    """Return a definition of a local module, which is imported if necessary."""
    importlib.import_module(module)
    own = find(module)
    if own is None or path not in own.definitions:
        raise DeserializationError(
            f"The import of {module} has defined `{'.'.join(path)}` in the program, but not in this worker. If you "
            f"have edited the module, call importlib.reload({module}). Otherwise, define the name on all machines."
        )
    return own.definitions[path]


def unimported(name: str) -> tuple[CodeType, str] | None:
    """Return the code and the package of a local module that this process has not imported. Nothing is run."""
    spec = _find_spec(name)
    if spec is None or not _is_own_file(name, spec):
        return None
    with contextlib.suppress(SyntaxError, ValueError):  # the import in the task raises it
        return _compiled(_read(spec.origin) or b""), spec.parent
    return None


def _find_spec(name: str) -> Any:
    if name in sys.modules:
        return _spec_of(sys.modules[name])
    parent = name.rpartition(".")[0]
    folders = getattr(_find_spec(parent), "submodule_search_locations", None) if parent else None
    with contextlib.suppress(ImportError, KeyError):  # a package without an __init__.py needs its parent
        return _finder.search(name, folders) if folders or not parent else None
    return None


@functools.lru_cache(maxsize=256)
def _compiled(text: bytes) -> CodeType:
    return compile(text, "<module>", "exec", dont_inherit=True)


def names() -> set[str]:
    return set(_own)


def forget_imports(earlier: set[str]) -> bool:
    """Remove the modules that tasks have imported, if these use the program's modules. Return whether there were any.

    Such an import may have read or changed the variables of a snapshot. The modules in `earlier` stay.
    """
    carried = [own for own in _own.values() if own.name in _finder.carried]
    new = [own for own in _own.values() if own.name not in earlier and own not in carried]
    affected = carried.copy()
    # The list grows during the loop.
    for used in affected:
        affected += [own for own in new if own not in affected and own.may_import(used)]
    for own in affected[len(carried) :]:
        _forget(own.name)
        sys.modules.pop(own.name, None)
        package, _dot, name = own.name.rpartition(".")
        if getattr(sys.modules.get(package), "__dict__", {}).get(name) is own.module:
            delattr(sys.modules[package], name)
    return len(affected) > len(carried)


def _forget(name: str) -> OwnModule | None:
    own = _own.pop(name, None)
    for value in own.definitions.values() if own else ():
        if _homes.get(id(value), (None,))[0] is own:
            del _homes[id(value)]
    return own


def _record(
    module: ModuleType, spec: ModuleSpec, text: bytes, folder: str = "", reloads: int | None = None
) -> OwnModule:
    global generation
    with _lock:
        if (earlier := _forget(spec.name)) is not None:
            generation += 1
        if reloads is None:
            reloads = 0 if earlier is None else earlier.source.reloads + 1
        source = Source(text, spec.origin or "", spec.submodule_search_locations is not None, reloads, folder)
        own = OwnModule(spec.name, module, spec, source, isinstance(spec.loader, SourceFileLoader))
        own.add((), module)
        if "." in spec.name and spec.name.rpartition(".")[0] not in sys.modules:
            # The program has loaded the file under a name that no import finds.
            cloudpickle.register_pickle_by_value(module)
        for path, value in own.definitions.items():
            _homes.setdefault(id(value), (own, path))
        _own[spec.name] = own
        sources.imported[source.file] = text
        return own


# -- imports -------------------------------------------------------------------------------------------------


def _working_directory() -> str:
    with contextlib.suppress(FileNotFoundError):
        return os.getcwd()
    return ""


class _Loader(SourceFileLoader):
    """Records the module that it imports. With `carried`, it runs this source instead of the file."""

    carried: Source | None = None

    def exec_module(self, module: ModuleType) -> None:
        carried = self.carried
        text = carried.text if carried else _read(self.path)
        folder = _working_directory()
        # The module may read files by relative paths.
        has_moved = (
            carried
            and carried.file == self.path
            and carried.folder != folder
            and os.path.isdir(carried.folder)
        )
        _importing.add(self.name)
        try:
            with contextlib.chdir(carried.folder) if carried and has_moved else contextlib.nullcontext():
                super().exec_module(module)
        finally:
            _importing.discard(self.name)
        if text is not None and module.__spec__ is not None:
            _record(module, module.__spec__, text, folder, carried and carried.reloads)

    def get_code(self, fullname: str) -> CodeType | None:
        if self.carried is None or _read(self.path) == self.carried.text:
            return super().get_code(fullname)  # it uses the compiled file
        return self.source_to_code(self.carried.text, self.path)

    def get_source(self, fullname: str) -> str | None:
        return decode_source(self.carried.text) if self.carried else super().get_source(fullname)


class _Finder:
    """Gives local modules a `_Loader`. `carried` has the sources from the last snapshot."""

    def __init__(self) -> None:
        self.carried: dict[str, Source] = {}

    def search(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        """Return the result of the later finders."""
        later: list[Any] = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (one.find_spec(name, path, target) for one in later if hasattr(one, "find_spec"))
        return next(filter(None, specs), None)

    def find_spec(self, name: str, path: Sequence[str] | None, target: object = None) -> ModuleSpec | None:
        spec = self.search(name, path, target)
        if (source := self.carried.get(name)) is not None:
            return _carried_spec(name, source, spec)
        if spec is None and any(inner.startswith(f"{name}.") for inner in self.carried):
            return ModuleSpec(name, None, is_package=True)
        if spec is not None and type(spec.loader) is SourceFileLoader and _is_own_file(name, spec):
            spec.loader = _Loader(name, spec.loader.path)
        return spec


def _carried_spec(name: str, source: Source, found: ModuleSpec | None) -> ModuleSpec | None:
    # A module may read files beside its own. On another machine, these are in the folder that the search has found.
    files = [source.file]
    if found is not None and found.origin is not None and found.has_location:
        files.insert(0, found.origin)
    file = max(files, key=lambda one: (_read(one) == source.text, one == source.file and os.path.exists(one)))
    loader = _Loader(name, file)
    loader.carried = source
    folders = [os.path.dirname(file)] if source.is_package else None
    return spec_from_file_location(name, file, loader=loader, submodule_search_locations=folders)


_finder = _Finder()


def install() -> None:
    """Record the local modules of this process from now on."""
    finders: list[Any] = sys.meta_path
    # `%reload_ext rustray` calls this again. With two entries, the finder would ask itself without end.
    if _finder not in finders:
        finders.insert(finders.index(PathFinder) if PathFinder in finders else 0, _finder)
    all_own()


# -- sources in snapshots ------------------------------------------------------------------------------------


def pack_sources(used: Iterable[OwnModule]) -> bytes:
    """Return the sources of these modules, and of the local modules that their imports may need."""
    return _packed(tuple(all_own()), frozenset(used))


@functools.lru_cache(maxsize=64)
def _packed(present: tuple[OwnModule, ...], used: frozenset[OwnModule]) -> bytes:
    needed = list(used)
    others = [own for own in present if own not in used]
    # The list grows during the loop.
    for own in needed:
        found = set(filter(own.may_import, others))
        needed += found
        others = [other for other in others if other not in found]
    return zlib.compress(
        marshal.dumps({own.name: tuple(own.source) for own in present if own not in others}), 1
    )


@functools.lru_cache(maxsize=8)
def _unpacked(packed: bytes) -> dict[str, Source]:
    return {name: Source(*fields) for name, fields in marshal.loads(zlib.decompress(packed)).items()}


def use_sources(packed: bytes, compiled: Mapping[str, Mapping[Path, bytes]], may_reload: bool) -> None:
    """Let this worker import these versions. `compiled` has the present values for `OwnModule.compiled`.

    A compiled function keeps the values that its global variables had. So a reload replaces it if they have changed.
    """
    _finder.carried = _unpacked(packed)
    for name, source in _finder.carried.items() if may_reload else ():
        if (own := find(name)) is None:
            continue
        is_same = own.source._replace(file=source.file, folder=source.folder) == source
        digests = compiled.get(name, {})
        if not is_same or any(own.compiled.get(path, new) != new for path, new in digests.items()):
            importlib.reload(own.module)


def note_compiled(compiled: Mapping[str, Mapping[Path, bytes]]) -> None:
    for name, digests in compiled.items():
        if (own := find(name)) is not None:
            own.compiled |= digests
