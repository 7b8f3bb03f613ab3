"""Finds the variables that code can read: those of its functions, classes and modules, and of the code that they use.

The search does not look into data. Picklers do that, and pass the code that they meet to `Bindings.add`.

A module counts only with the attributes that the code names, as in `config.RATE`. If the code uses the module in any
other way, all its variables count.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import filterfalse
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from rustray._pickling.integrations import class_name
from rustray._pickling.integrations.cloudpickle import is_pickled_by_name
from rustray._pickling.serialization import modules
from rustray._pickling.serialization.classes import is_pickled_by_value
from rustray._pickling.serialization.global_names import (
    attribute_chains,
    code_names,
    global_names,
    imported_modules,
)
from rustray._pickling.serialization.modules import OwnModule, Path

ATOMS = frozenset({int, float, complex, str, bytes, bool, type(None), type(Ellipsis), range})
_SLOTS = "__code__", "__defaults__", "__kwdefaults__"
_ORDINARY = frozenset({"_", "__all__", "__getattr__", "__version__"})
NUMBA_FUNCTION = "numba.core.registry.CPUDispatcher"
_WRAPPERS = frozenset(
    {
        NUMBA_FUNCTION,
        "rustray._runtime.api.functions.RemoteFunction",
        "rustray._runtime.api.actors.ActorClass",
    }
)
_SEARCHES = frozenset({"eval", "exec", "globals"})
_IMPORTS = frozenset({"__import__", "import_module"})


class ABSENT:
    """The value of a variable that does not exist."""


def is_internal(name: str) -> bool:
    """Return whether Python or a library keeps its own records under this name, such as `__spec__` or `_abc_impl`."""
    return name == "_abc_impl" or (name[:1] == name[-1:] == "_" and name not in _ORDINARY)


class Address(NamedTuple):
    """Where another process finds a variable: under `key` in the definition at `path` of a local module."""

    module: str
    path: Path
    key: str | int

    def variable(self) -> Variable:
        return Variable(modules.definition(self.module, self.path), self.key)


@dataclass(slots=True, eq=False)
class Variable:
    """A name in a module, a class, a function or a dict of global variables. A number is a cell of a function.

    Attributes
    ----------
    value
        The value at the time of the search.
    address
        None unless the import of a local module has created the owner.
    is_sent
        Whether a snapshot sets it in the worker's module. Other variables are serialized inside their owner.
    """

    owner: Any
    key: str | int
    value: Any = ABSENT
    address: Address | None = None
    is_sent: bool = False

    @property
    def name(self) -> str:
        if isinstance(self.key, int):
            return str(self.owner.__code__.co_freevars[self.key])
        return self.key if isinstance(self.owner, dict) else f"{self.owner.__name__}.{self.key}"

    def reader(self) -> Callable[[], Any]:
        """Return a fast function that gives the present value."""
        if isinstance(self.key, int):
            return partial(_content, self.owner.__closure__[self.key])
        if self.key == "__bases__" or (type(self.owner) is FunctionType and self.key in _SLOTS):
            return partial(getattr, self.owner, self.key)
        return partial(namespace_of(self.owner).get, self.key, ABSENT)

    def write(self, value: Any) -> None:
        old = self.reader()()
        if old is value or (self.key in ("__bases__", "__code__") and old == value):
            return
        owner = self.owner
        key = self.key
        if isinstance(key, int):
            owner = owner.__closure__[key]
            key = "cell_contents"
        if isinstance(owner, dict | ModuleType):
            namespace_of(owner)[key] = value
            if value is ABSENT:
                del namespace_of(owner)[key]
        elif value is ABSENT:
            delattr(owner, key)
        else:
            setattr(owner, key, value)


def namespace_of(owner: Any) -> Any:
    return owner if isinstance(owner, dict) else vars(owner)


def _content(cell: CellType) -> object:
    with contextlib.suppress(ValueError):
        return cell.cell_contents
    return ABSENT


def is_code(value: object) -> bool:
    """Return whether `Bindings.add` covers a value, so that a pickler need not look into it."""
    kind = type(value)
    if kind is FunctionType:
        return value.__code__ is not modules.DISPATCHER  # type: ignore[attr-defined]
    if kind in (classmethod, staticmethod, property) or class_name(kind) in _WRAPPERS:
        return True
    return issubclass(kind, type | ModuleType) or modules.home_of(value) is not None


class Bindings:
    """The result of the search.

    Attributes
    ----------
    variables
        In the order in which they were found.
    namespaces
        The classes, functions and modules of which all variables count, also those that are added later.
    modules
        The local modules that a worker needs. submodules: the names of the installed ones that the code names.
    code
        All that was passed to `add`, and the code that it uses, by id.
    """

    def __init__(self) -> None:
        self.variables: list[Variable] = []
        self.namespaces: list[Any] = []
        self.modules: dict[OwnModule, None] = {}
        self.submodules: dict[str, None] = {}
        self.code: dict[int, Any] = {}
        self._found: dict[tuple[int, str | int], Variable] = {}
        self._waiting: list[object] = []
        self._lists_subclasses = False

    def add(self, value: object) -> None:
        """Add a function, a class, a module, or a wrapper of such code. Other values are ignored."""
        self._waiting.append(value)
        while self._waiting:
            value = self._waiting.pop()
            if (
                type(value) not in ATOMS
                and value is not ABSENT
                and id(value) not in self.code
                and is_code(value)
            ):
                self.code[id(value)] = value
                self._visit(value)
            if self._lists_subclasses and not self._waiting:
                classes = [
                    one for one in self.code.values() if isinstance(one, type) and modules.home_of(one)
                ]
                for cls in classes:
                    subclasses: list[type] = type.__subclasses__(cls)
                    self._waiting += [
                        one for one in subclasses if id(one) not in self.code and modules.home_of(one)
                    ]

    def hide(self, variables: dict[str, object], names: Iterable[str]) -> None:
        """Let the search ignore these global variables."""
        self._found |= {(id(variables), name): Variable(variables, name) for name in names}

    def add_cell(self, code: CodeType, variables: dict[str, object]) -> None:
        """Add the variables of a cell, and all that its code uses."""
        self._visit_code(code, variables, variables.keys(), None)
        self.add(None)

    def _visit(self, value: Any) -> None:
        home = modules.home_of(value)
        if home is not None and not home[0].is_copied:
            own, path = home
            self.modules[own] = None
            if path:  # other pickles find the definition by this name
                self._follow(own.module, path[0])
        if issubclass(type(value), ModuleType):
            if home is not None or not is_pickled_by_name(value):
                self._visit_namespace(value)
            elif _is_folder(value):
                self._waiting += vars(value).values()
        elif issubclass(type(value), type):
            if home is not None or is_pickled_by_value(value):
                self._waiting += type(value), *value.__bases__
                self._follow(value, "__bases__")
                self._waiting += _named_classes(value, home[0].module) if home else ()
                self._visit_namespace(value)
        elif type(value) is not FunctionType:
            self._waiting += [part for _name, part in modules.wrapped_by(value)]
        elif home is not None and modules.with_variables(value.__globals__) is None:
            # A library has made this function, so its closure has the library's state.
            self._waiting += [*map(_content, value.__closure__ or ()), *vars(value).values()]
        elif home is not None or modules.find(value.__module__) or not is_pickled_by_name(value):
            # A function of a local module is serialized by value unless the import has defined it, under any name.
            self._visit_function(value)

    def _visit_namespace(self, owner: Any) -> None:
        self.namespaces.append(owner)
        present = vars(owner).copy()
        for name, value in present.items():
            if not is_internal(name) or (is_code(value) and not name.startswith("__annotate")):
                self._follow(owner, name)
        if (home := modules.home_of(owner)) is not None:
            # The worker's import creates the names that the program has deleted.
            own, path = home
            for name in own.imported.get(path, {}).keys() - present.keys():
                self._follow(owner, name)

    def _visit_function(self, function: FunctionType) -> None:
        self.namespaces.append(function)
        for key in (*_SLOTS, *range(len(function.__closure__ or ())), *vars(function)):
            self._follow(function, key)
        names = global_names(function)
        used = *names.used, *names.mentioned
        self._visit_code(function.__code__, function.__globals__, used, modules.shared_by(function))

    def _visit_code(
        self, code: CodeType, variables: dict[str, Any], used: Iterable[str], shared: OwnModule | None
    ) -> None:
        """Add the global variables `used`. In the worker, they are those of the module `shared`, or a copy."""
        names = code_names(code)
        self._lists_subclasses |= "__subclasses__" in names
        if shared is not None:
            self.modules[shared] = None
            if not _SEARCHES.isdisjoint(names) or {"sys", "modules"} <= names:
                self._waiting.append(shared.module)
        if not _IMPORTS.isdisjoint(names) or {"sys", "modules"} <= names:
            # The code finds a module by a string: one in the code or in a variable, or a name in its own package.
            texts = [*code.co_consts, *map(variables.get, used)]
            self._waiting += [own.module for own in map(modules.find, texts) if own is not None]
            package = [
                own
                for own in modules.all_own()
                if shared and shared.is_plain and own.package == shared.package
            ]
            self._waiting += [own.module for own in package if not _IMPORTS.isdisjoint(names)]
        for name in sorted(used):
            if name == "__builtins__" or (shared is not None and is_internal(name)):
                continue
            value = self._variable(variables if shared is None else shared.module, name).value
            if issubclass(type(value), ModuleType):
                self._visit_module(value, code, name)
            else:
                self._waiting.append(value)
        for module, members in imported_modules(code, variables.get("__package__") or ""):
            self._visit_import(module, members)

    def _visit_import(self, name: str, members: tuple[str, ...]) -> None:
        """Add what an `import` statement in a function gives. Without `members`, that is the whole package."""
        package = name.rpartition(".")[0]
        if name not in sys.modules:
            self._visit_unimported(name)
            if package and (not members or package not in sys.modules):
                self._visit_import(package, ("__name__",) if members else ())
        for member in members:
            module = sys.modules.get(name)
            if module is None or (
                "__path__" in getattr(module, "__dict__", ()) and member not in vars(module)
            ):
                self._visit_unimported(f"{name}.{member}")
        if name not in sys.modules:
            return
        if not members:
            name = name.partition(".")[0]
        own = modules.find(name)
        if own is None:
            packages = [f"{name}.{member}" for member in members] or [name]
            self._waiting += map(sys.modules.get, packages)
            return
        self.modules[own] = None
        if not members or "*" in members:
            self._waiting.append(own.module)
            members = tuple(filterfalse(is_internal, vars(own.module)))
        for member in filterfalse(is_internal, members):
            # The statement finds the worker's module, even if the pickle has a copy of the module.
            self._follow(own.module, member).is_sent = True

    def _visit_unimported(self, name: str) -> None:
        """Only the worker imports this module. Add what it may use of the modules that the program has imported."""
        if (id(sys.modules), name) not in self._found:
            self._variable(sys.modules, name)  # the program may import it before the next call
            if (found := modules.unimported(name)) is not None:
                for module, members in imported_modules(*found):
                    self._visit_import(module, members)

    def _visit_module(self, module: Any, code: CodeType, name: str) -> None:
        """Add what the code uses of the module in its global variable `name`."""
        if modules.home_of(module) is None and "__path__" in vars(module):
            self._find_submodules(module.__name__, code_names(code))
        if not is_pickled_by_name(module):
            self._waiting.append(module)
        elif modules.home_of(module) is not None or _is_folder(module):
            for chain in attribute_chains(code).get(name, [()]):
                self._waiting.append(self._follow_chain(module, chain))

    def _follow_chain(self, value: Any, chain: Iterable[str]) -> object:
        """Add the variables of modules in an expression such as `package.config.RATE`. Return the last one's value."""
        for name in chain:
            if not issubclass(type(value), ModuleType) or name == "__dict__":
                break
            if (home := modules.home_of(value)) is not None and not is_internal(name):
                self.modules[home[0]] = None
                if self._variable(value, name).value is ABSENT:
                    self._follow(value, "__getattr__")
            value = vars(value).get(name)
        return value

    def _find_submodules(self, package: str, names: Iterable[str]) -> None:
        for name in names:
            if (inner := f"{package}.{name}") in sys.modules:
                self.submodules[inner] = None
                self._find_submodules(inner, names)

    def _follow(self, owner: object, key: str | int) -> Variable:
        variable = self._variable(owner, key)
        self._waiting.append(variable.value)
        return variable

    def _variable(self, owner: Any, key: str | int) -> Variable:
        if (variable := self._found.get((id(owner), key))) is not None:
            return variable
        variable = self._found[id(owner), key] = Variable(owner, key)
        variable.value = variable.reader()()
        self.variables.append(variable)
        if isinstance(owner, dict):
            if (own := modules.with_variables(owner)) is not None:
                variable.address = Address(own.name, (), key)
        elif (home := modules.home_of(owner)) is not None:
            own, path = home
            variable.address = Address(own.name, path, key)
            exists = variable.value is not ABSENT or key in own.imported.get(path, ())
            variable.is_sent = exists and not own.is_copied
        return variable


def _named_classes(cls: type, module: ModuleType) -> list[object]:
    """Return the classes in the annotations of a class. Libraries such as pydantic create their instances."""
    annotate = vars(cls).get("__annotate_func__")  # since Python 3.14
    annotations = vars(cls).get("__annotations__", "")
    if type(annotate) is FunctionType:
        annotations = code_names(annotate.__code__), annotate.__code__.co_consts
    names = re.findall(r"\w+", str(annotations))
    return [value for value in map(vars(module).get, names) if issubclass(type(value), type)]


def _is_folder(module: ModuleType) -> bool:
    """Return whether this is a package without an __init__.py. It may contain local modules."""
    return "__path__" in vars(module) and not vars(module).get("__file__")
