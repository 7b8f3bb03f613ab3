"""Hashes code with all that it uses. Each function, class, variable, module and package is a part with its own hash.

The hash of a part contains only the names of the other parts that it uses. So an edit changes one part, and the cache
can name it. A part is either code or a variable. Defaults, closures and the data in a class are variables.
"""

import contextlib
import functools
import inspect
import os
import re
import sys
from collections import Counter, deque, namedtuple
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from hashlib import sha256
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

from rustray._base.system.modules import lazy_import_of
from rustray._fingerprints import Uncacheable
from rustray._fingerprints.values import modules
from rustray._fingerprints.values.bytecode import CodeFacts, read_code
from rustray._fingerprints.values.comparison import (
    GENERATOR,
    NOTHING,
    SHARING,
    Ignore,
    member_of,
    name_of,
    title_of,
    with_parents,
)
from rustray._fingerprints.values.packages import LargePackage, is_large
from rustray._fingerprints.values.plain_data import PlainData
from rustray._fingerprints.values.values import ValueHasher
from rustray._integrations import class_name
from rustray._integrations.cloudpickle import identity_of, is_importable
from rustray._pickling.annotations import reduce_annotate
from rustray._pickling.bindings import ABSENT, Bindings, is_code, namespace_of
from rustray._pickling.class_states import GENERATED
from rustray._pickling.classes import is_pickled_by_value, state_of
from rustray._pickling.global_names import Import, global_names, resolve_imports
from rustray._pickling.layouts import dict_of
from rustray._pickling.local_modules import origins
from rustray._pickling.local_modules.imports import imports_for
from rustray._pickling.local_modules.nodes import is_internal
from rustray._pickling.modules import DISPATCHER, is_local
from rustray._pickling.pickler import reduce_dispatcher
from rustray.stable import hashed_name

_FROM_FIELDS = {
    "__signature__",
    "__pydantic_core_schema__",
    "__pydantic_serializer__",
    "__pydantic_setattr_handlers__",
    "__pydantic_validator__",
}
"""pydantic generates these attributes from the rest of the class. They contain its address, or change with its use."""
_IGNORED = GENERATED | {"__doc__", "__static_attributes__"}
_IMMUTABLE = 1 << 8
"""The flag of compiled classes (Py_TPFLAGS_IMMUTABLETYPE)."""
FIELD_GETTER = type(vars(namedtuple("Row", "field"))["field"])
_ADDRESS = re.compile(r" at 0x\w+")


class _Body:
    """The value of a part that `add(hasher, *arguments)` hashes, in place of the usual visit of an object.

    A bound method or a closure would be simpler. But the hasher keeps its parts, so the two would form a cycle that
    holds each variable of the code. After `del table`, the memory would stay in use until the next full garbage
    collection, which an idle kernel does not start.
    """

    def __init__(self, add: Callable[..., None], *arguments: object) -> None:
        self.add = add
        self.arguments = arguments


class Unread(NamedTuple):
    """Global variables of the notebook whose present values no element sees, because each one assigns its own.

    If this holds only for some entries of an object, `stand_ins` has a copy without their values, by the object's id.
    """

    space: dict[str, Any]
    names: frozenset[str]
    stand_ins: Mapping[int, object] = {}


class PartHasher(ValueHasher):
    """The hasher of a fingerprint. It starts from a function or cell, and collects each part that this code can reach.

    It skips the variables in `ignore`, and so all that only these variables lead to.

    Attributes
    ----------
    parts
        The hash of each part, by its name. The first line of a name is its title in messages.
    variables
        The parts that are not code.
    ignorable
        The names of the parts that `ignore` can leave out.
    cached_properties
        The names that the cached properties of variables have, or will have.
    libraries
        The top-level names of the modules that the code uses, except its own Python modules.
    field_getters
        The parts that stand for a field of a named tuple, with their values.
    """

    def __init__(
        self,
        with_versions: bool,
        streams: Mapping[int, object],
        ignore: Ignore = NOTHING,
        unread: Unread | None = None,
    ) -> None:
        super().__init__(streams)
        self.parts: dict[str, bytes] = {}
        self.variables: dict[str, bytes] = {}
        self.libraries: set[str] = set()
        self.ignorable: set[str] = set()
        self.cached_properties: set[str] = set()
        self.field_getters: dict[str, object] = {}
        self._ignore = ignore
        self._with_versions = with_versions
        self._waiting: deque[tuple[str, object, bool]] = deque()
        self._known: dict[Hashable, tuple[str, object]] = {}
        self._titles: Counter[str] = Counter()
        self._is_own: dict[str, bool] = {}
        # The lazy imports of an ignored package must not count either, so it counts by all its files.
        self._is_large = functools.cache(
            lambda name: is_large(name) or (name in ignore.names and is_local(name))
        )
        self._large: list[LargePackage] = []
        self._bindings = Bindings(skips=self._is_large)
        self._unread = unread or Unread({}, frozenset())
        self._bindings.hide(self._unread.space, self._unread.names)
        self._bound = 0

    def add(self, title: str, value: object, identity: Hashable = None, is_code: bool = False) -> str:
        """Add a part, unless there is one with this identity. Return its name. `finish` computes its hash."""
        identity = identity or title
        if identity not in self._known:
            self._titles[title] += 1
            name = title if self._titles[title] == 1 else f"{title}\n{self._titles[title]}"
            self._known[identity] = name, value
            self._waiting.append((name, value, is_code))
        return self._known[identity][0]

    def counts(self, title: str) -> bool:
        """Return whether to add a part that `ignore` can leave out."""
        self.ignorable.add(name_of(title))
        return not self._ignore.covers(title)

    def _add_variable(
        self, title: str, value: object, identity: Hashable = None, is_code: bool = False
    ) -> str:
        """Add a part that `ignore` can leave out.

        Each attribute or key of a small object becomes a part too, so that the user can ignore only `args.verbose`.
        """
        if not self.counts(title):
            return title
        body = _Body(PartHasher._add_with_members, name_of(title), value, is_code)
        return self.add(title, body, identity, is_code)

    def _add_with_members(self, name: str, value: Any, is_code: bool) -> None:
        if type(value) is CellType:
            self._note_place(value)
            with contextlib.suppress(ValueError):  # the variable has no value yet
                value = value.cell_contents
        is_wrapper = callable(value) and "__wrapped__" in dict_of(value)
        is_imported = any(package.path_of(value) for package in self._large)
        if (
            is_wrapper
            or is_imported
            or (split := self._split(self._unread.stand_ins.get(id(value), value))) is None
        ):
            return self._add(value)
        rest, groups = split
        self.cached_properties.update(f"{name}.{key}" for key in _cached_properties(type(value)))
        self._note_place(value)
        self._write("members", None)
        self._add(rest)
        for number, members in enumerate(groups):
            self._note_strings([key for key in members if not key.isidentifier()], among=len(members))
            for key, member in members.items():
                if self.counts(part := member_of(self._name, f"`{name}.{key}`\n{number}")):
                    self.sharing.update(key.encode() + b" ")
                    self.add(part, member, is_code=is_code)

    def add_mapped(self, title: str, function: object, is_code: bool) -> None:
        """Add the callable of a map. The arguments of a `partial` and the object of a method are variables."""
        self.add(title, _Body(PartHasher._add_mapped, function), is_code=is_code)

    def _add_mapped(self, function: Any) -> None:
        arguments = {}
        if type(function) is functools.partial and not vars(function):
            names: tuple[str, ...] = ()
            if type(function.func) is FunctionType:
                code = function.func.__code__
                names = code.co_varnames[: code.co_argcount]
            positional = dict(zip(names, function.args, strict=False))
            arguments = {f"`{name}`\nby position": value for name, value in positional.items()}
            arguments |= {f"`{name}`": value for name, value in function.keywords.items()}
            self._add(function.args[len(positional) :])
            self._add_mapped(function.func)
        elif type(function) is MethodType and self._use_module(str(function.__module__)):
            arguments["`self`"] = function.__self__
            self._write("method", getattr(function, "__name__", None))
            self._add(function.__func__)
        else:
            self._add_with_members("self", function, is_code=False)
        for title, value in arguments.items():
            if self.counts(title):
                self.sharing.update(ascii(title).encode())
                self._add_variable(member_of(self._name, title), value)

    def add_group(self, group: str, members: Mapping[str, object], is_code: bool = False) -> None:
        """Add settings by their titles. For `resume`, a missing member is a difference too."""
        self.add_plain(group, None, is_code)
        for title in filter(self.counts, sorted(members)):
            if members[title] is None:
                self.add_plain(member_of(group, title), None, is_code)
            else:
                self.add_setting(member_of(group, title), members[title], is_code)

    def add_cell(self, code: CodeType, variables: dict[str, object]) -> None:
        self.add("the cell", code, is_code=True)
        self._bindings.add_cell(code, variables)

    def add_plain(self, title: str, value: object, is_code: bool = False) -> None:
        """Add a part whose `repr` is stable."""
        self._set(title, sha256(ascii(value).encode()).digest(), is_code)

    def add_setting(self, title: str, value: object, is_code: bool = False) -> None:
        """Add a part whose strings are not paths, and whose classes the code does not use."""
        hasher = PartHasher(with_versions=False, streams={})
        hasher.add(title, value)
        self._set(title, hasher.finish(), is_code)
        if hasher.doubt:
            self.doubts[title] = hasher.doubt

    def _set(self, name: str, digest: bytes, is_code: bool) -> None:
        self.parts[name] = digest
        if not is_code:
            self.variables[name] = digest

    def finish(self) -> bytes:
        """Hash all parts and all that they use. Return the hash of the whole."""
        while True:
            # These are the variables of the snapshot. Functions and classes add their own attributes.
            new = self._bindings.variables[self._bound :]
            self._bound += len(new)
            for variable in new:
                is_global = (
                    isinstance(variable.owner, dict | ModuleType) and variable.owner is not sys.modules
                )
                # A missing name in a cell may be the fault that the user fixes. In a module, code may test for it.
                if is_global and (variable.value is not ABSENT or isinstance(variable.owner, ModuleType)):
                    self._add_global(namespace_of(variable.owner), str(variable.key))
            if not self._waiting and self._with_versions:
                # Workers get these modules with the snapshot. They report only the modules that they find themselves.
                imports = imports_for(self._bindings.modules)
                for module in sorted({*imports.names, *imports.unimported}):
                    self._use_module(module)
            if not self._waiting and self._bound == len(self._bindings.variables):
                self._add_namespaces()
                self._set(SHARING, self.sharing.digest(), is_code=True)
                return sha256(ascii(sorted(self.parts.items())).encode()).digest()
            if self._waiting:
                name, value, is_code_part = self._waiting.popleft()
                self._set(name, self.digest(name, value), is_code_part)

    def _add_namespaces(self) -> None:
        """Add the attribute names of classes and modules. A new one may hide a base class's value, or a default."""
        for owner in self._bindings.namespaces:
            if isinstance(owner, type | ModuleType):
                name = _qualified(getattr(owner, "__module__", ""), owner.__name__)
                titles = [f"`{name}.{key}`" for key in _data_names(owner)]
                self.add_group(f"`{name}`\nnames", dict.fromkeys(titles))

    def classes(self) -> frozenset[object]:
        """Return the classes that the parts use, and the identities of their markers."""
        classes = (code for code in self._bindings.code.values() if isinstance(code, type))
        return frozenset((*classes, *self.identities))

    def _add_global(self, variables: dict[str, Any], name: str) -> str:
        value = variables.get(name, _Body(lambda _hasher: None))
        module = variables.get("__name__", "__main__")
        title = f"`{_qualified(module, name)}`\n{module}"
        identity = id(variables), name
        if isinstance(value, ModuleType):  # `Bindings` knows which of its variables the code reads
            return self.add(title, _Body(PartHasher._add_module, value), identity)
        if is_code(value) and getattr(value, "__name__", None) == name:  # code cannot be ignored
            return self.add(title, value, identity)
        if name == "__file__":
            value = repr(value).encode()  # as a string, it would make the script an input file
        return self._add_variable(title, value, identity)

    def _add_attribute(self, owner: Any, name: str, value: object, is_code: bool = False) -> None:
        shown = name
        if is_local(owner.__module__) and "." not in name:
            shown = f"{owner.__name__}.{name}"
        title = f"`{_qualified(owner.__module__, shown)}`\nof {owner.__qualname__}"
        if self.counts(title):  # an ignored attribute may also be missing
            part = self._add_variable(title, value, (id(owner), "attribute", name), is_code)
            self._write(name, part)
            if type(value) is FIELD_GETTER and not is_code:
                self.field_getters[part] = value

    def _add_seed(self, seed: object) -> None:
        # This part has no name for `ignore`, because the addresses in a saved run have the seeds too.
        self.add(
            GENERATOR + title_of(self._name).strip("`"),
            ascii(seed).encode(),
            identity=object(),
        )

    def _add_object(self, value: Any, kind: type) -> None:
        value = self._unread.stand_ins.get(id(value), value)
        if kind is _Body:
            value.add(self, *value.arguments)
        elif paths := [path for package in self._large if (path := package.path_of(value))]:
            self._write("imported", paths[0])
        elif kind is CodeType:
            self._add_bytecode(value, {})
        elif (lazy := lazy_import_of(value)) is not None:
            self._write("lazy import", *lazy)
            self._bindings.add(value)
            self._use_imports([(lazy.module, lazy.members)], package="")
        elif kind is CellType:
            self._write("cell", None)
            with contextlib.suppress(ValueError):  # the variable has no value yet
                self._add(value.cell_contents)
        elif kind is MethodType and self._is_installed_classmethod(value):
            # Its function cannot be imported by name, and would lead to the variables of the library.
            self._add((value.__self__, value.__name__))
        elif callable(value) and isinstance(
            wrapped := getattr(value, "__dict__", {}).get("__wrapped__"), FunctionType
        ):
            # A decorator has returned this object.
            state = _Body(ValueHasher._add_object, value, kind)
            self._write(self.add(f"`{wrapped.__name__}`\ndecorator", state, id(value), is_code=True))
            self._add(wrapped)
        elif id(value) in self._streams:  # an element gets a new state, from only the seed and its index
            self._write(class_name(kind), type(getattr(value, "bit_generator", None)).__name__)
            self._add_seed(self._streams[id(value)])
        else:
            super()._add_object(value, kind)

    def _find_plain_data(self, block: list[Any]) -> PlainData | None:
        plain = super()._find_plain_data(block)
        if plain and any(package.path_of(part) for package in self._large for part in plain.mutable):
            return None  # a list or dict of a large package counts by its place there
        return plain

    def _is_installed_classmethod(self, method: MethodType) -> bool:
        cls = method.__self__
        if not isinstance(cls, type) or getattr(cls, getattr(method, "__name__", ""), None) != method:
            return False
        return not self._use_module(str(method.__module__))

    @functools.cached_property
    def _environment_names(self) -> set[str]:
        return set(filter(str.isidentifier, os.environ))

    def _note_environment(self, strings: Collection[str]) -> None:
        for name in sorted(self._environment_names.intersection(strings)):
            self._add_environment(name)

    def _add_environment(self, name: str) -> None:
        self._add_variable(f"the environment variable `{name}`", os.environ.get(name))

    def _add_module(self, module: ModuleType) -> None:
        self._write("module", module.__name__)
        self._use_module(module.__name__)
        self._use_loaded(module.__name__)

    def _add_code(self, value: FunctionType | type | ModuleType) -> None:
        self._bindings.add(value)
        if isinstance(value, ModuleType):
            return self._add_module(value)
        module = str(value.__module__)
        is_compiled = isinstance(value, type) and value.__flags__ & _IMMUTABLE
        # The driver may have replaced a function of a large package by one with the same name.
        is_patch = is_local(module) and origins.origin_of(value) is None
        if (not self._use_module(module) and is_importable(value) and not is_patch) or is_compiled:
            self._write("installed", hashed_name(module), value.__qualname__)
            self._use_loaded(module)
        else:
            add = PartHasher._add_class if isinstance(value, type) else PartHasher._add_function
            title = f"`{value.__qualname__.rpartition('<locals>.')[2]}`\n{module}"
            # A lambda has no name, so only its code tells it from another one.
            if isinstance(value, FunctionType) and value.__name__ == "<lambda>":
                title += f"\n{read_code(value.__code__).digests[0].hex()}"
            self._write("part", self.add(title, _Body(add, value), id(value), is_code=True))

    def _add_function(self, function: FunctionType) -> None:
        code = function.__code__
        variables = function.__globals__
        special = reduce_dispatcher(function) if code is DISPATCHER else reduce_annotate(function)
        if special is not None:
            if code is DISPATCHER:
                return self._add_attribute(function, function.__name__, special)
            return self._add(special)
        self._write(function.__module__, function.__name__, function.__doc__)
        self._add_bytecode(code, variables)
        defaults = zip(
            reversed(code.co_varnames[: code.co_argcount]),
            reversed(function.__defaults__ or ()),
            strict=False,
        )
        cells = zip(code.co_freevars, function.__closure__ or (), strict=True)
        attributes = ((f"{function.__name__}.{name}", value) for name, value in vars(function).items())
        # The state of a decorator, such as the statistics of a retry, belongs to the code.
        is_wrapper = "__wrapped__" in vars(function)
        for name, value in (*defaults, *(function.__kwdefaults__ or {}).items(), *cells, *attributes):
            self._add_attribute(function, name, value, is_code=is_wrapper)
        with contextlib.suppress(NameError, AttributeError):  # the name exists only for type checkers
            self._add(inspect.get_annotations(function))
        module = str(variables.get("__name__"))
        if not self._use_module(module) and variables is vars(sys.modules.get(module, sys)):
            return  # such as the wrapper of a library's decorator
        names = global_names(function)
        read = {*names.used, *names.mentioned} - {"__builtins__"}
        if variables is self._unread.space:
            read -= self._unread.names
        for name in sorted(variables.keys() & read):
            self._write(name, self._add_global(variables, name))

    def _add_class(self, cls: type) -> None:
        if is_pickled_by_value(cls):
            self._substitute(identity_of(cls).encode())
        self._write(cls.__module__, cls.__qualname__, _ADDRESS.sub("", str(cls.__doc__)))
        state = {name: value for name, value in state_of(cls).items() if name not in _IGNORED}
        if "__pydantic_fields__" in state:
            state = {name: value for name, value in state.items() if name not in _FROM_FIELDS}
            if state.get("__pydantic_complete__"):  # otherwise a forward reference may need these variables
                state.pop("__pydantic_parent_namespace__", None)
        if state.get("__annotations__") == {}:  # Python creates this at the first look
            del state["__annotations__"]
        members = {name: member.value for name, member in getattr(cls, "_member_map_", {}).items()}
        for name, value in (state | members).items():
            if is_code(value) or is_internal(name):
                self._add((name, value))
            else:
                self._add_attribute(cls, f"{cls.__name__}.{name}", value)
        self._add((type(cls), cls.__bases__, vars(cls).get("__slots__")))

    def _add_bytecode(self, code: CodeType, variables: dict[str, Any]) -> None:
        facts = read_code(code)
        self._write("code", facts.digests[0])
        self._note_constants(facts)
        self._use_imports(facts.imports, variables.get("__package__") or "")

    def _use_imports(self, imports: Iterable[Import], package: str) -> None:
        """Use the modules that these statements may import, with their parents."""
        for module, members in resolve_imports(imports, package):
            for name in (*with_parents(module), *(f"{module}.{member}" for member in members)):
                self._use_module(name)

    def _note_constants(self, facts: CodeFacts) -> None:
        """Note the environment variables and the paths that code names."""
        for word in sorted(facts.words):
            # `resume` must also see that a variable was not set.
            if word.isidentifier() and (word.isupper() or word in os.environ):
                self._add_environment(word)
        for string in facts.strings:
            self._note_string(string)

    def _use_module(self, name: str) -> bool:
        """Add the parts for a module and for the modules that it imports. Return whether it is a local module."""
        if name not in self._is_own:
            parent = name.rpartition(".")[0]
            self._is_own[name] = self._use_module(parent) if parent else self._use_package(name)
            spec = modules.find_spec(name) if self._is_own[name] else None
            if spec is not None and spec.origin is not None and spec.has_location:
                self._use_file(name, spec.origin, spec.parent or "")
        return self._is_own[name]

    def _use_large_package(self, name: str) -> None:
        """Add a large local package as a whole. Following its functions one by one would take seconds."""
        self._is_own[name] = False  # from now on, its code counts by its names, as installed code does
        package = LargePackage(name)
        self._large.append(package)
        self.parts[f"the package {name}"] = package.imported.source
        if self.counts(data := f"the data of the package `{name}`"):
            self.add(data, (package.imported.data, package.generators, package.memory_maps))
        self.add(f"a replaced function of the package {name}", package.patches, is_code=True)
        self.add_plain(group := f"the variables of the package {name}", None)
        for variable, edits in sorted(package.edits.items()):
            self._add_variable(member_of(group, f"`{variable}`"), edits)
        if package.imported.doubt:
            self.doubts[f"the package {name}"] = package.imported.doubt
        for variable in package.imported.variables:
            self._add_environment(variable)
        for imported in package.imported.imports:
            if self._use_module(imported) and imported in sys.modules:
                self._bindings.add(sys.modules[imported])

    def _use_package(self, name: str) -> bool:
        if self._is_large(name):
            self._use_large_package(name)
            return False
        is_own = modules.is_own(name)
        if not is_own:
            self.libraries.add(name)
        if not self._with_versions:
            return is_own
        versions = modules.package_versions(name)
        self.parts |= {f"the version of {package}": digest for package, digest in (versions or {}).items()}
        return versions is None

    def _use_file(self, name: str, file: str, package: str) -> None:
        if not file.endswith(".py"):
            return self._note_string(file)
        try:
            facts = self._read_module(name, file)
        except Uncacheable as reason:  # `resume` does not compare code
            self.doubts[f"the module {name}"] = str(reason)
            return
        self.parts[f"the module {name}"] = facts.digests[0]
        if name not in sys.modules:  # its variables are not known here
            self._note_constants(facts)
        self._use_imports(facts.imports, package)

    def _read_module(self, name: str, file: str) -> CodeFacts:
        return modules.read_module(name, file)

    def _use_loaded(self, module: str) -> None:
        """Add the version in memory. It is older than the files if the user has upgraded the package since."""
        top = module.partition(".")[0]
        version = getattr(sys.modules.get(top), "__dict__", {}).get("__version__")
        if isinstance(version, str) and not self._is_own[top]:
            self.add_plain(f"the version of {top}\nloaded", version, is_code=True)


def _cached_properties(cls: type) -> list[str]:
    attributes = (item for base in cls.__mro__ for item in vars(base).items())
    return [name for name, value in attributes if type(value) is functools.cached_property]


def _qualified(module: object, name: str) -> str:
    """Return the name of a variable for `ignore`. The variables of a script or notebook have no prefix."""
    if is_local(module):
        return f"{module}.{name}"
    return name


def _data_names(owner: object) -> list[str]:
    return [name for name, value in vars(owner).items() if not (is_internal(name) or is_code(value))]
