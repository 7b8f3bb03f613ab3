"""Hashes code with all that it uses. Each function, class, variable, module and package is a part with its own hash.

The hash of a part contains only the names of the other parts that it uses. So an edit changes one part, and the cache
can name it.
"""

from __future__ import annotations

import contextlib
import importlib.util
import inspect
import os
import re
import sys
from collections import Counter, deque
from collections.abc import Callable, Hashable
from hashlib import sha256
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any

from rustray.cache import modules
from rustray.cache.bytecode import CodeFacts, read_code
from rustray.cache.paths import Paths
from rustray.cache.values import ValueHasher
from rustray.integrations.cloudpickle import identity_of, is_importable
from rustray.serialization.annotations import reduce_annotate
from rustray.serialization.class_states import GENERATED
from rustray.serialization.classes import state_of, travels_by_value
from rustray.serialization.global_names import global_names
from rustray.serialization.modules import DISPATCHER
from rustray.serialization.pickler import reduce_dispatcher

_IGNORED = GENERATED | {"__doc__", "__static_attributes__"}
_IMMUTABLE = 1 << 8
"""The flag of compiled classes (Py_TPFLAGS_IMMUTABLETYPE)."""
_ADDRESS = re.compile(r" at 0x\w+")
_ROOTS = {"~": {"home", "~"}, "..": {"cwd", "getcwd", "pardir", ".."}}
"""Folders from which code may build a path, with the names and texts that show this, as in `Path.home() / "data"`."""


class _Body:
    """The value of a part that adds itself."""

    def __init__(self, add: Callable[[], None]) -> None:
        self.add = add


class PartHasher(ValueHasher):
    """Collects the parts of code.

    Attributes
    ----------
    parts: the hash of each part, by a name such as "`load`". A repeated name has a line break and a number at its end.
    sources: the stamps of the files of own modules. They are not in the key, because a comment changes them.
    """

    def __init__(self, paths: Paths) -> None:
        super().__init__(paths)
        self.parts: dict[str, bytes] = {}
        self.sources: dict[str, bytes] = {}
        self._waiting: deque[tuple[str, object]] = deque()
        self._known: dict[Hashable, tuple[str, object]] = {}
        self._titles: Counter[str] = Counter()
        self._is_own: dict[str, bool] = {}
        self._facts: dict[str, CodeFacts] = {}
        self._names: set[str] = set()
        self._open_modules: dict[int, dict[str, Any]] = {}
        """The variables of the own modules whose attributes the code may read."""

    def add(self, title: str, value: object, identity: Hashable = None) -> str:
        """Add a part, unless there is one with this identity. Return its name. `finish` computes its hash."""
        identity = identity or title
        if identity not in self._known:
            self._titles[title] += 1
            name = title if self._titles[title] == 1 else f"{title}\n{self._titles[title]}"
            self._known[identity] = name, value
            # Code comes first, because it has the endings that it adds to the texts in variables.
            is_code = issubclass(type(value), _Body | CodeType | FunctionType | type)
            self._waiting.insert(0 if is_code else len(self._waiting), (name, value))
        return self._known[identity][0]

    def add_plain(self, title: str, value: object) -> None:
        """Add a part whose `repr` is stable. Its texts are not paths."""
        self.parts[title] = sha256(ascii(value).encode()).digest()

    def finish(self) -> bytes:
        """Hash all parts and all that they use. Return the hash of the whole. Raises Uncacheable."""
        while self._waiting:
            name, value = self._waiting.popleft()
            self.parts[name] = self.digest(name.partition("\n")[0], value)
            for variables in () if self._waiting else self._open_modules.values():
                is_dynamic = not self._names.isdisjoint(("getattr", "vars", "__dict__"))
                for name in sorted(variables if is_dynamic else self._names.intersection(variables)):
                    if not name.startswith("__"):
                        self.add(f"`{name}`", variables[name], (id(variables), name))
        for path, stamp in self.files.items():
            if stamp:
                self.parts[f"the path {path.removeprefix(self._paths.folder + os.sep)}"] = stamp
        return sha256(ascii(sorted(self.parts.items())).encode()).digest()

    def _add_object(self, value: Any, kind: type) -> None:
        if kind is _Body:
            value.add()
        elif kind is CodeType:
            self._add_bytecode(value, {})
        elif kind is CellType:
            self._write("cell", None)
            with contextlib.suppress(ValueError):  # the variable has no value yet
                self._add(value.cell_contents)
        else:
            super()._add_object(value, kind)

    def _note_text(self, text: str) -> None:
        super()._note_text(text)
        self._note_environment(text)

    def _note_environment(self, text: str) -> None:
        if text.isidentifier() and text in os.environ:
            self.add(f"the environment variable {text}", os.environ[text])

    def _add_code(self, value: FunctionType | type | ModuleType) -> None:
        if isinstance(value, ModuleType):
            self._write("module", value.__name__)
            if self._use_module(value.__name__):
                self._open_modules[id(value)] = vars(value)
            self._use_loaded(value.__name__)
            return
        module = str(value.__module__)
        is_compiled = isinstance(value, type) and value.__flags__ & _IMMUTABLE
        if not self._use_module(module) and is_importable(value) or is_compiled:
            self._write("installed", module, value.__qualname__)
            self._use_loaded(module)
        else:
            add: Any = self._add_class if isinstance(value, type) else self._add_function
            title = f"`{value.__qualname__.rpartition('<locals>.')[2]}`"
            self._write("part", self.add(title, _Body(lambda: add(value)), id(value)))

    def _add_function(self, function: FunctionType) -> None:
        code, variables = function.__code__, function.__globals__
        special = reduce_dispatcher(function) if code is DISPATCHER else reduce_annotate(function)
        if special is not None:
            return self._add(special)
        self._write(function.__module__, function.__name__, function.__doc__)
        self._add_bytecode(code, variables)
        self._add((function.__defaults__, function.__kwdefaults__, function.__closure__, vars(function)))
        with contextlib.suppress(NameError, AttributeError):  # the name exists only for type checkers
            self._add(inspect.get_annotations(function))
        module = str(variables.get("__name__"))
        if not self._use_module(module) and variables is vars(sys.modules.get(module, sys)):
            return  # such as the wrapper of a library's decorator
        if module in self._facts and is_importable(function):
            modules.check_current(function, self._facts[module])
        names = global_names(function)
        for name in sorted(variables.keys() & {*names.used, *names.mentioned} - {"__builtins__"}):
            value = repr(variables[name]) if name == "__file__" else variables[name]
            self._write(name, self.add(f"`{name}`", value, (id(variables), name)))

    def _add_class(self, cls: type) -> None:
        if travels_by_value(cls):
            self._substitute(identity_of(cls).encode())
        self._write(cls.__module__, cls.__qualname__, _ADDRESS.sub("", str(cls.__doc__)))
        state = {name: value for name, value in state_of(cls).items() if name not in _IGNORED}
        members = {name: member.value for name, member in getattr(cls, "_member_map_", {}).items()}
        self._add((type(cls), cls.__bases__, vars(cls).get("__slots__"), state, members))

    def _add_bytecode(self, code: CodeType, variables: dict[str, Any]) -> None:
        facts = read_code(code)
        self._write("code", facts.digests[0])
        self._names |= facts.names | facts.words  # words for `getattr`
        self._note_constants(facts, str(variables.get("__file__", "")))
        for name in _imported(facts, variables.get("__package__") or ""):
            if self._use_module(name) and name in sys.modules:
                self._open_modules[id(sys.modules[name])] = vars(sys.modules[name])

    def _note_constants(self, facts: CodeFacts, file: str) -> None:
        """Note the environment variables and the paths that code names. `file` is the file of the code."""
        for word in sorted(facts.words):
            self._note_environment(word)
        self._paths.add_endings(facts.texts)
        used, folder = facts.names | facts.words, os.path.dirname(file)
        roots = [folder, os.path.dirname(folder)] if "__file__" in used else []
        roots += [root for root, signs in _ROOTS.items() if signs & used]
        for text in facts.texts:
            self._note_text(text)
            for root in roots:
                self._note_text(os.path.join(root, text))

    def _use_module(self, name: str) -> bool:
        """Add the parts for a module and for the modules that it imports. Return whether it is an own module."""
        if name not in self._is_own:
            parent = name.rpartition(".")[0]
            versions = None if parent else modules.package_versions(name)
            self.parts |= {f"the version of {package}": each for package, each in (versions or {}).items()}
            self._is_own[name] = self._use_module(parent) if parent else versions is None
            spec = modules.find_spec(name) if self._is_own[name] else None
            if spec is not None and spec.origin is not None and spec.has_location:
                self._use_file(name, spec.origin, spec.parent or "")
        return self._is_own[name]

    def _use_file(self, name: str, file: str, package: str) -> None:
        if not file.endswith(".py"):
            return self._note_path(file)
        self.sources[file] = self._paths.stamp(file)
        facts = self._facts[name] = modules.read_module(name, file)
        self.parts[f"the module {name}"] = facts.digests[0]
        if name not in sys.modules:  # its variables are not known here
            self._note_constants(facts, file)
        for imported in _imported(facts, package):
            self._use_module(imported)

    def _use_loaded(self, module: str) -> None:
        """Add the version in memory. It is older than the files if the user has upgraded the package since."""
        top = module.partition(".")[0]
        version = getattr(sys.modules.get(top), "__dict__", {}).get("__version__")
        if isinstance(version, str) and not self._is_own[top]:
            self.add_plain(f"the version of {top}\nloaded", version)


def _imported(facts: CodeFacts, package: str) -> list[str]:
    """Return the absolute names of the modules that code may import, with their parents."""
    names = [
        importlib.util.resolve_name(name, package) for name in facts.imports if package or name[0] != "."
    ]
    return [name.rsplit(".", up)[0] for name in names for up in range(name.count(".") + 1)]
