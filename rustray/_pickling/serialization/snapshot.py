"""A snapshot: a value with all that its code can read, as the program has it at one moment.

Tasks, new actors, maps and cells send their code in this way.

1. The functions and classes of `__main__` are serialized with copies of their global variables (`pickler`).
2. The worker imports the program's local modules (`modules`). The snapshot then replaces the variables that the code
   can read in these modules, in their classes and in their functions (`bindings`).
3. A part of such a variable that cannot be pickled, such as a lock, comes from the worker's import.
4. All values are in one pickle, so two names for one object are still two names for one object.
5. A process has each module and class only once. So one `Copy` of a snapshot is active at a time, and a worker undoes
   its changes before it uses another one. An *addition* has the variables for code among the arguments of a call.
"""

from __future__ import annotations

import builtins
import contextlib
import hashlib
import importlib
import os
import pickle
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from io import BytesIO
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

from rustray._base.errors import DeserializationError
from rustray._pickling import serialization
from rustray._pickling.integrations import NotSendable, class_name
from rustray._pickling.integrations.random_numbers import is_generator
from rustray._pickling.integrations.registry import integration
from rustray._pickling.serialization import Packed, classes, modules
from rustray._pickling.serialization.bindings import (
    ABSENT,
    ATOMS,
    NUMBA_FUNCTION,
    Address,
    Bindings,
    Variable,
    is_code,
)
from rustray._pickling.serialization.changes import Step, content_hash, unpicklable_parts
from rustray._pickling.serialization.modules import Path
from rustray._pickling.serialization.pickler import PER_WORKER, ByValuePickler, OnArrival

PIECE_BYTES = 4 << 20
"""A long pickle is divided, so that the object store can keep its unchanged beginning."""
MANY_ITEMS = 10_000
_COMPILERS = frozenset({"jax", "jaxlib", "numba", "tensorflow", "torch"})
"""The decorators of these packages compile a function with the values that its global variables have then."""


@dataclass
class Snapshot:
    """What a worker receives.

    Attributes
    ----------
    pieces, buffers
        The pickle of the value, the variables for local modules, and the random generators.
    sources
        Of the local modules, or b"" if the code uses none. imports: the modules to import first.
    constants
        The variables with numbers and texts. They are set first, because a `__setstate__` may read them.
    compiled
        See `OwnModule.compiled`, by the name of the module.
    is_shared
        Whether tasks with other snapshots may run at the same time in the worker's process.
    """

    pieces: list[Any]
    buffers: list[Any]
    sources: bytes = b""
    imports: Sequence[str] = ()
    constants: Sequence[tuple[Address, object]] = ()
    compiled: dict[str, dict[Path, bytes]] = field(default_factory=dict)
    is_shared: bool = False


class Taken(NamedTuple):
    """A pickled `Snapshot`, the program's generators that need their own streams, and the own classes in it.

    `recipes` are the labels of the results of `rustray.per_worker` in it.
    """

    packed: Packed
    generators: list[object]
    classes: frozenset[type]
    recipes: Sequence[bytes] = ()


class Overlay(dict[str, object]):
    """The variables of a cell in a workspace. The functions of the `notebook` get the workspace's global variables.

    The `hidden` variables of the notebook are not sent.
    """

    def __init__(self, variables: dict[str, object], notebook: dict[str, object], hidden: set[str]) -> None:
        super().__init__(variables)
        self.notebook = notebook
        self.hidden = hidden


lasting: dict[str, Any] = {"__name__": "__main__", "__builtins__": builtins}
"""The global variables of the workspace that this process hosts."""


def _lasting() -> dict[str, Any]:
    return lasting


# -- in the program ------------------------------------------------------------------------------------------


def take(value: object, name: str, cell: CodeType | None = None, is_shared: bool = False) -> Taken:
    """Take a snapshot. With the code of a `cell`, the value is the dict of its variables.

    Raises SerializationError, with `name` in its message.
    """
    pickler: _Pickler

    def dumps(value: object, buffer_callback: Callable[[pickle.PickleBuffer], object]) -> bytes:
        nonlocal pickler
        imported: dict[int, object] = {}
        while True:
            out = BytesIO()
            buffers: list[pickle.PickleBuffer] = []
            pickler = _Pickler(out, 5, buffer_callback=buffers.append)
            try:
                pickler.dump_all(value, cell, imported)
                break
            except Exception:
                if not pickler.find_unpicklable():
                    raise
        for buffer in buffers:
            buffer_callback(buffer)
        return out.getvalue()

    data, buffers, refs = serialization.serialize_with(dumps, value, name)
    bindings = pickler.bindings
    view = memoryview(data)
    snapshot = Snapshot(
        pieces=[pickle.PickleBuffer(view[at : at + PIECE_BYTES]) for at in range(0, len(data), PIECE_BYTES)],
        buffers=list(map(pickle.PickleBuffer, buffers)),
        imports=[*(own.name for own in bindings.modules), *bindings.submodules],
        constants=pickler.constants,
        is_shared=is_shared,
    )
    # Any task may have imported the old version of a reloaded module, also by a name that is only in its data.
    reloaded = modules.reloaded()
    if bindings.modules or pickler.imported or reloaded:
        snapshot.sources = modules.pack_sources([*bindings.modules, *pickler.needed, *reloaded])
    for code in bindings.code.values():
        if _is_compiled(code) and (home := modules.home_of(code)) is not None:
            snapshot.compiled.setdefault(home[0].name, {})[home[1]] = _short_hash(code)
    parts: list[pickle.PickleBuffer] = []
    packed = Packed(
        pickle.dumps(snapshot, 5, buffer_callback=parts.append), [part.raw() for part in parts], refs
    )
    own_classes = (
        code for code in bindings.code.values() if isinstance(code, type) and modules.home_of(code)
    )
    return Taken(packed, pickler.generators, frozenset(own_classes), pickler.recipes)


def _is_compiled(value: object) -> bool:
    return type(value).__module__.partition(".")[0] in _COMPILERS and not isinstance(value, type)


def _short_hash(function: object) -> bytes:
    return hashlib.sha1(content_hash(function), usedforsecurity=False).digest()


class _Rest:
    """Stands for the variables that the pickler has found but not yet written. They may lead to more variables."""


class _Pickler(ByValuePickler):
    """Pickles the variables of a snapshot.

    Attributes
    ----------
    imported
        By their ids, how a worker finds the values that cannot be pickled. needed: the modules with such values.
    """

    def dump_all(self, value: Any, cell: CodeType | None, imported: dict[int, object]) -> None:
        self.bindings = bindings = Bindings()
        self.imported = imported
        self.constants: list[tuple[Address, object]] = []
        self.generators: list[object] = []
        self.recipes: list[bytes] = []
        self._parameters: set[int] = set()
        self._written = 0
        self.globals_ref: dict[int, Any] = {}
        self._cells = {}
        self._overlay = overlay = value if type(value) is Overlay else Overlay({}, {}, set())
        bindings.hide(overlay.notebook, overlay.hidden)
        if cell is None:
            bindings.add(value)
        else:
            bindings.add_cell(cell, value)
            value = _without_modules(value)
        # Large containers come first, so that an edit of the code does not move their bytes.
        values = (variable.value for variable in bindings.variables if variable.owner is not sys.modules)
        large = [one for one in values if type(one) in (list, dict, set) and len(one) >= MANY_ITEMS]
        self.dump((large, value, _Rest()))

    @property
    def needed(self) -> list[modules.OwnModule]:
        names = (variable.address.module for variable in self.bindings.variables if variable.address)
        return list(filter(None, map(modules.find, dict.fromkeys(names))))

    def reducer_override(self, value: Any) -> object:
        kind = type(value)
        if kind is _Rest:
            return self._reduce_rest()
        if id(value) in self.imported:
            return self.imported[id(value)]
        if value is os.environ:
            return getattr, (os, "environ")
        if is_code(value) or kind is FunctionType:
            return self._reduce_code(value)
        if class_name(kind) == PER_WORKER:
            self.recipes.append(value.label())
        if any(class_name(base) == "sklearn.base.BaseEstimator" for base in kind.__mro__):
            self._parameters.update(map(id, vars(value).values()))
        reduced = super().reducer_override(value)
        if reduced is NotImplemented and is_generator(value):
            is_variable = any(variable.value is value for variable in self.bindings.variables)
            if is_variable or id(value) not in self._parameters:
                self.generators.append(value)
        return reduced

    def _reduce_code(self, value: Any) -> object:
        self.bindings.add(value)
        home = modules.home_of(value)
        if home is not None and not home[0].is_copied:
            return modules.definition, (home[0].name, home[1])
        if class_name(type(value)) == NUMBA_FUNCTION:
            return integration("numba").reduce_dispatcher(value, _short_hash(value))
        if issubclass(type(value), type) and classes.is_pickled_by_value(value):
            # Include the methods, because they share their global variables with the other functions.
            return classes.reduce_class(value, complete=True)
        shared = modules.shared_by(value) if type(value) is FunctionType else None
        if shared is not None:
            self.globals_ref[id(value.__globals__)] = OnArrival(_variables_of, shared.name)
        elif type(value) is FunctionType and value.__globals__ is self._overlay.notebook:
            self.globals_ref[id(value.__globals__)] = OnArrival(_lasting)
        elif type(value) is FunctionType and type(self.globals_ref.get(id(value.__globals__))) is OnArrival:
            del self.globals_ref[id(value.__globals__)]
        return super().reducer_override(value)

    def _is_importable(self, function: FunctionType) -> bool:
        # The program has created this function after the import, and has given it the name of a definition.
        return super()._is_importable(function) and modules.find(function.__module__) is None

    def _add_globals(self, function: FunctionType, sent: dict[str, object]) -> None:
        if modules.shared_by(function) is None:
            super()._add_globals(function, sent)
            for name in self._overlay.hidden if function.__globals__ is self._overlay.notebook else ():
                sent.pop(name, None)
            sent |= _without_modules(sent)
        else:
            sent.clear()

    def _reduce_rest(self) -> object:
        new = self.bindings.variables[self._written :]
        self._written += len(new)
        rows = []
        for variable in new:
            if variable.is_sent and variable.address is not None:
                if type(variable.value) in ATOMS and sys.getsizeof(variable.value) < MANY_ITEMS:
                    self.constants.append((variable.address, variable.value))
                else:
                    rows.append((tuple(variable.address), _by_name(variable.value)))
        if not rows:
            return tuple, ((self.generators,),)
        return tuple, ((rows, _Rest()),)

    def find_unpicklable(self) -> bool:
        """Add to `imported` what the local modules have that cannot be pickled. Return whether there was anything."""
        count = len(self.imported)
        for variable in self.bindings.variables:
            if variable.address is None:
                continue
            for steps, part in unpicklable_parts(variable.value):
                if id(part) not in self.imported:
                    _check_unchanged(variable, part)
                    self.imported[id(part)] = _from_import, (variable.address, steps, class_name(type(part)))
        return len(self.imported) > count


def _check_unchanged(variable: Variable, part: object) -> None:
    assert variable.address is not None
    module, path, key = variable.address
    own = modules.find(module)
    ids = own.imported.get(path) if own is not None and key != "__bases__" else None
    if ids is not None and ids.get(str(key)) != id(variable.value) and id(part) not in _received_parts:
        raise NotSendable(_changed_text(variable.address, class_name(type(part))))


def _changed_text(address: Address, kind: str) -> str:
    name = ".".join((address.module, *address.path, str(address.key)))
    return (
        f"`{name}` has a {kind}, which cannot be pickled. A worker cannot get it from the import of {address.module}, "
        "because the program has set it later. Create this object in the task, and set the variable back to its first "
        "value."
    )


def _by_name(value: Any) -> object:
    """Return a module without showing it to the pickler, which would send all its variables."""
    home = modules.home_of(value) if issubclass(type(value), ModuleType) else None
    return value if home is None or home[0].is_copied else OnArrival(importlib.import_module, home[0].name)


def _without_modules(variables: dict[str, object]) -> dict[str, object]:
    return {name: _by_name(value) for name, value in variables.items()}


# -- in a worker ---------------------------------------------------------------------------------------------

_received_parts: set[int] = set()
"""The ids of the results of `_from_import`. A worker's own tasks can get them in the same way."""


def _import(name: str) -> None:
    try:
        importlib.import_module(name)
    except (Exception, SystemExit) as error:
        reason = f"{type(error).__name__}: {error}"
        raise DeserializationError(
            f"A worker cannot import {name}: {reason}. A worker runs the top level of each module that the task uses. "
            "Install what it needs there, and move steps that only the program can do into a function.",
            reason=reason,
        ) from error


def _variables_of(module: str) -> dict[str, Any]:
    return vars(importlib.import_module(module))


def _from_import(address: Address, steps: Sequence[Step], kind: str) -> object:
    value = address.variable().reader()()
    with contextlib.suppress(AttributeError, LookupError, TypeError):
        for is_attribute, key in steps:
            value = getattr(value, key) if is_attribute else value[key]
        if class_name(type(value)) == kind:
            _received_parts.add(id(value))
            return value
    raise DeserializationError(_changed_text(address, kind))


_lock = threading.RLock()
_active: list[Copy] = []
"""The copy whose variables the modules have now, followed by its additions."""
_is_actor = False


class Copy:
    """A worker's copy of a snapshot. Creating it makes it the active copy, or an addition to the active copy.

    `code` is a pickle of the `Snapshot`. Raises DeserializationError.

    Attributes
    ----------
    value
        The value that the program has passed to `take`. generators: the copies of `Taken.generators`.
    """

    value: Any
    generators: list[object]
    was_used = False

    def __init__(self, code: bytes, is_addition: bool = False) -> None:
        snapshot: Snapshot = serialization.deserialize(code)
        self._is_addition = is_addition
        self._sources = snapshot.sources
        self._compiled = snapshot.compiled
        self._is_shared = snapshot.is_shared
        self._modules: set[str] | None = None  # the local modules at the last start
        self._is_outdated = False
        self._variables: list[Variable] = []
        self._undo: dict[tuple[int, str | int], tuple[Variable, object]] = {}
        self._namespaces: dict[int, tuple[Any, dict[str, object]]] = {}
        with _lock:
            self._prepare()
            self._generation = modules.generation
            _active.append(self)
            try:
                self._load(snapshot)
            except BaseException:
                self.leave()
                raise

    def _load(self, snapshot: Snapshot) -> None:
        pieces = snapshot.pieces
        for name in snapshot.imports:
            _import(name)
        self._modules = modules.names()
        modules.note_compiled(self._compiled)
        self._set(snapshot.constants)
        with classes.recording() as self._updates:
            data = pieces[0] if len(pieces) == 1 else b"".join(pieces)
            _large, self.value, rest = serialization.deserialize(data, snapshot.buffers)
        rows = []
        while len(rest) == 2:
            rows += rest[0]
            rest = rest[1]
        (self.generators,) = rest
        for variable in self._set([(Address(*address), value) for address, value in rows]):
            if class_name(type(variable.value)) == "functools._lru_cache_wrapper":
                variable.value.cache_clear()  # its results may depend on the variables of an earlier snapshot
        if not self._is_addition:
            classes.pin(self._updates)

    def _prepare(self) -> None:
        if not self._is_addition:
            leave()
            classes.forget_order()
        if self._sources:
            modules.use_sources(self._sources, self._compiled, may_reload=not _is_actor)

    def _set(self, rows: Sequence[tuple[Address, object]]) -> list[Variable]:
        variables = []
        for address, value in rows:
            variables.append(address.variable())
            variables[-1].value = value
        self._variables += variables
        return self._write(variables)

    def _write(self, variables: list[Variable]) -> list[Variable]:
        """Write the variables that no earlier active copy has written. Return them."""
        written = []
        for variable in variables:
            owner = variable.owner
            key = id(owner), variable.key
            if not any(key in copy._undo for copy in _active):
                if id(owner) not in self._namespaces and type(owner) is not FunctionType:
                    self._namespaces[id(owner)] = owner, vars(owner).copy()
                self._undo[key] = variable, variable.reader()()
                variable.write(variable.value)
                written.append(variable)
        return written

    def enter(self) -> bool:
        """Make this copy active again, with the changes that its tasks have made. Return False if it is out of date."""
        if _active and (_active[-1] is self or (self._is_addition and self in _active)):
            return True
        with _lock:
            if not self._is_addition and self in _active:
                while _active[-1] is not self:
                    _active[-1].leave()
                return True
            self._prepare()
            if self._is_outdated or (self._sources and self._generation != modules.generation):
                return False
            self._modules = modules.names()
            _active.append(self)
            self._write(self._variables)
            if not self._is_addition:
                for update in self._updates:
                    update()
                classes.pin(self._updates)
            return True

    def leave(self) -> None:
        """Give the modules their earlier variables, and keep the present values for `enter`."""
        _active.remove(self)
        undo = self._undo
        for owner, before in self._namespaces.values():
            for name, value in vars(owner).copy().items():
                # An import in a task adds the submodule to its package, and would not do so again.
                is_new = name not in before and not issubclass(type(value), ModuleType)
                if (
                    is_new
                    and (id(owner), name) not in undo
                    and not any((id(owner), name) in c._undo for c in _active)
                ):
                    self._variables.append(Variable(owner, name))
                    undo[id(owner), name] = self._variables[-1], ABSENT
        for variable, earlier in () if self._is_shared else undo.values():
            variable.value = variable.reader()()
            variable.write(earlier)
        self._undo = {}
        self._namespaces = {}
        if self._modules is not None and not (self._is_addition or self._is_shared) and self._sources:
            self._is_outdated = modules.forget_imports(self._modules)


def leave() -> None:
    """Undo all changes of the active copy, so that nothing refers to its values any more. An actor keeps its copy."""
    with _lock:
        while _active and not _is_actor:
            _active[-1].leave()


def keep_changes() -> None:
    """In a workspace, the next copy replaces the variables that it has. All other changes of earlier copies stay."""
    global _is_actor
    _is_actor = False
    _active.clear()


def is_actor() -> bool:
    return _is_actor


def become_actor() -> None:
    """Let the active copy stay for the life of this process. Later copies of a class still update the class."""
    global _is_actor
    _is_actor = not (_active and _active[0]._is_shared)
    classes.pin([])
