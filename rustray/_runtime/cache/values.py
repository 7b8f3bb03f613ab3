"""Hashes values so that the hash is the same in every process.

A pickle is not stable enough: it depends on the order of sets, on which equal strings are one object, and on random
identities of classes. So `ValueHasher` visits the parts itself, with the reducers of the pickler. It therefore sees
exactly the state that a task receives. Subclasses decide what to do with code.
"""

from __future__ import annotations

import functools
import marshal
import os
import pickle
import sys
import uuid
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Mapping, Sequence
from hashlib import sha256
from io import BytesIO
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Any
from weakref import WeakKeyDictionary

from rustray._base.system.files import file_version, is_open_for_writing
from rustray._base.system.modules import imported
from rustray._pickling.integrations import class_name
from rustray._pickling.serialization.hooks import collecting
from rustray._pickling.serialization.local import memory_maps
from rustray._pickling.serialization.markers import reduce_marker
from rustray._pickling.serialization.pickler import PER_WORKER, ByValuePickler, dispatch_table
from rustray._runtime.cache import LIVE_VALUES, Uncacheable, modules
from rustray._runtime.cache.bytecode import stable_repr
from rustray._runtime.client.session import Session, current_or_none

_ATOMS = frozenset({int, float, complex, str, bytes, bool, type(None), type(Ellipsis)})
_MARSHAL = 2  # later formats depend on reference counts
_FEW_STRINGS = 20
_MAX_PATH = 4096
_MAX_DEPTH = 30
"""A deeper object waits in a queue. So a long chain of linked objects does not overflow the stack."""
OUTSIDE = slice(16)
"""This half of a hash leaves out the inside of libraries' objects, which may change when they are only used."""
NOT_HASHED = bytes(16)
"""The outside of a value that cannot be hashed."""
_DATA = "numpy.", "pandas.", "polars.", "pyarrow.", "scipy.sparse.", "torch.Tensor", "xarray."
"""The inside of these classes is the user's data. After a change in it, resume computes without asking."""
_WITHOUT_STATE = frozenset(
    {
        *("_abc._abc_data", "_thread.lock", "_thread.RLock", "os._Environ"),
        *("xarray.backends.locks.CombinedLock", "xarray.backends.locks.SerializableLock"),
    }
)
_KNOWN_BY_NAME = frozenset({"ParamSpec", "TypeAliasType", "TypeVar", "TypeVarTuple", "sentinel"})
_ARROW_STRINGS = frozenset({"pyarrow.lib.LargeStringArray", "pyarrow.lib.StringArray"})
_POLARS_STRINGS = frozenset({"Categorical", "Enum", "String"})
_sessions: WeakKeyDictionary[Session, str] = WeakKeyDictionary()
"""A random string for each session, because each new cluster uses the same ids for refs again."""


class _StatePickler(ByValuePickler):
    """Gives the state of a marker from a local module, and not its path."""

    def _reduce_imported(self, value: object) -> None:
        return None


class ValueHasher(ABC):
    """Hashes values, and collects what they refer to. `streams` has the seed of each random generator, by its id.

    Attributes
    ----------
    strings
        The strings in the values that may be paths.
    identities
        Pickles contain a random identity for each marker and for each class that is sent with its code. This maps each
        identity to a substitute that is the same in every process. It is replaced, and never changed.
    doubt
        The reason why the cache cannot rely on a hash, or "".
    """

    def __init__(self, streams: Mapping[int, object]) -> None:
        self.strings: set[str] = set()
        self.identities: dict[bytes, bytes] = {}
        self.doubt = ""
        self._streams = streams
        self._pickler = _StatePickler(BytesIO(), 5)
        self._seen: dict[int, tuple[object, str, int]] = {}
        """Each visited object by its id, with its place: the name of the value, and a number."""

    def digest(self, name: str, value: object) -> bytes:
        """Return the hash of a value. If there is none, return random bytes, and set `doubt` with `name` in it."""
        self._name = name
        self._count = 0
        self._hash = sha256()
        self._depth = 0
        self._deep: deque[object] = deque()
        self._inside: list[object] | None = []
        try:
            with collecting():  # otherwise the session would keep a ref forever
                self._add(value)
                outside = self._finish()
                self._deep += self._inside
                self._inside = None
                return outside + self._finish()
        except Exception as error:  # reducers run the code of users and libraries
            reason = f"{self._title} cannot be hashed ({type(error).__name__}: {error})"
            self.doubt = str(error) if isinstance(error, Uncacheable) else reason
            return NOT_HASHED + uuid.uuid4().bytes

    def _finish(self) -> bytes:
        while self._deep:
            value = self._deep.popleft()
            self._add_object(value, type(value))
        return self._hash.digest()[OUTSIDE]

    @property
    def _title(self) -> str:
        return self._name.partition("\n")[0]

    @abstractmethod
    def _add_code(self, value: FunctionType | type | ModuleType) -> None: ...

    def _write(self, *atoms: object) -> None:
        self._hash.update(marshal.dumps(atoms, _MARSHAL))  # type: ignore[arg-type]

    def _add(self, value: Any) -> None:
        kind = type(value)
        if kind in _ATOMS:
            self._write(value)
            if kind is str:
                self._note_string(value)
        elif kind is tuple:
            self._add_items("tuple", value)
        elif kind is frozenset:
            self._add_items("frozenset", sorted(value, key=stable_repr))
        elif kind is pickle.PickleBuffer:
            self._write("buffer", value.raw().nbytes)
            self._hash.update(value.raw())
        elif issubclass(kind, FunctionType | type | ModuleType):
            self._add_code(value)
        elif kind is object:
            self._write("marker", self._substitute(reduce_marker(value)[1][0]))
        elif kind.__module__.startswith("pathlib") and isinstance(value, PurePath):
            self._write("path", str(value), kind.__name__)
            self._note_string(str(value))
        elif id(value) in self._seen:
            self._write("same", *self._seen[id(value)][1:])
        else:
            self._count += 1
            self._seen[id(value)] = value, self._name, self._count
            if self._inside is not None and _is_opaque(kind) and id(value) not in self._streams:
                self._write("library", class_name(kind))
                self._inside.append(value)
            elif self._depth >= _MAX_DEPTH:
                self._write("deep", None)
                self._deep.append(value)
            else:
                self._depth += 1
                self._add_object(value, kind)
                self._depth -= 1

    def _add_items(self, label: str, items: list[Any] | tuple[Any, ...]) -> None:
        kinds = set(map(type, items))
        if kinds <= _ATOMS:
            self._write(label, items)
            if str in kinds:
                self._note_strings(items, are_keys=label == "keys")
        else:
            self._write(label, len(items))
            for item in items:
                self._add(item)

    def _note_strings(self, items: Sequence[object], are_keys: bool) -> None:
        is_few = len(items) <= _FEW_STRINGS
        for item in items:
            # A plain word as a key names an attribute or a column.
            if type(item) is not str or (are_keys and item.isidentifier()):
                continue
            # Among many strings, "." is a token.
            if is_few or item.strip("./~"):
                self._note_string(item)

    def _add_object(self, value: Any, kind: type) -> None:
        name = class_name(kind)
        if kind is list:
            self._add_items("list", value)
        elif kind is dict:
            self._add_items("keys", list(value))
            self._add_items("values", list(value.values()))
        elif kind is set:
            self._add_items("set", sorted(value, key=stable_repr))
        elif id(value) in self._streams:  # an element gets a new state, from only the seed and its index
            self._write(
                name, type(getattr(value, "bit_generator", None)).__name__, ascii(self._streams[id(value)])
            )
        elif (state := _stable_state(value, name)) is not None:
            self._add_items(name, (kind, *state))
        elif name in _WITHOUT_STATE:
            self._write(name, None)
        elif kind.__name__ in _KNOWN_BY_NAME and kind.__module__ in ("typing", "builtins"):
            self._write(name, repr(value))  # their pickles have random identities
        elif name in _ARROW_STRINGS:  # a column of pandas may have paths
            self._add_items(name, value.to_pylist())
        else:
            self._add_reduced(value, kind)
            if issubclass(kind, os.PathLike):
                self._note_string(os.fsdecode(value))
            for strings in _hidden_strings(value, name):
                self._add_items("strings", strings)

    def _add_reduced(self, value: Any, kind: type) -> None:
        reduced = self._pickler.reducer_override(value)
        if reduced is NotImplemented:
            try:
                reducer = dispatch_table[kind]
            except KeyError:
                reduced = value.__reduce_ex__(5)
            else:
                reduced = reducer(value)
        if isinstance(reduced, str):  # a variable of a module, such as a compiled or decorated function
            self._write("variable", reduced, kind.__name__)
            module = sys.modules.get(pickle.whichmodule(value, reduced))  # type: ignore[attr-defined]
            self._add((module, getattr(value, "__wrapped__", None)))
        else:
            for name in (getattr(reduced[0], "__name__", ""), getattr(reduced[0], "__module__", "")):
                if name in LIVE_VALUES:
                    self.doubt = f"{self._title} contains {LIVE_VALUES[name]}"
                    if not name.startswith("_load") or (session := current_or_none()) is None:
                        raise Uncacheable(self.doubt)
                    # For `resume`, it is the same as long as its cluster runs.
                    return self._write(_sessions.setdefault(session, uuid.uuid4().hex), repr(value))
            iterators = [None if items is None else list(items) for items in reduced[3:5]]
            self._add_items("object", (*reduced[:3], *iterators, *reduced[5:]))

    def _substitute(self, identity: bytes) -> bytes:
        if identity not in self.identities:
            # It depends on the name of the value, and not on other values. So it survives an edit of other code.
            substitute = os.fsencode(self._name)
            while True:
                substitute = sha256(substitute).hexdigest().encode()[: len(identity)]
                if substitute not in self.identities.values():
                    break
            self.identities = {**self.identities, identity: substitute}
        return self.identities[identity]

    def _note_string(self, string: str) -> None:
        if len(string) <= _MAX_PATH:
            self.strings.add(string)


def _is_opaque(kind: type) -> bool:
    """Return whether a difference inside an object of this class need not be a change that the user has made."""
    return kind is not list and kind is not dict and _is_opaque_name(class_name(kind))


@functools.cache
def _is_opaque_name(name: str) -> bool:
    top = name.partition(".")[0]
    if top == "rustray":  # a new cluster has new refs for the same values
        return name.endswith((".ObjectRef", ".ActorHandle"))
    return not (name.startswith(_DATA) or top in sys.stdlib_module_names or modules.is_own(top))


def _stable_state(value: Any, name: str) -> tuple[object, ...] | None:
    """Return the state of a value whose pickle changes without a reason. Return None for other values."""
    if name.startswith("pandas.") and name.endswith((".DatetimeArray", ".TimedeltaArray")):
        # Their pickles change when the user only looks at a row.
        return value.dtype, value.view("i8"), getattr(value, "freq", None)
    if name == PER_WORKER:
        return (value.recipe,)
    if name == "numba.core.registry.CPUDispatcher":  # it has a random identity
        signatures = None if value._can_compile else repr(value.signatures)
        return value.py_func, value.targetoptions, repr(value.locals), signatures
    if name == "xarray.backends.file_manager.CachingFileManager":  # it has a random identity
        return value._opener, value._args, value._mode, value._kwargs
    if name.startswith("scipy.spatial.") and name.endswith("KDTree"):  # its nodes contain addresses
        return value.data, value.indices, value.leafsize, value.boxsize, value.size
    # Writes through a memory map need not change the time of the file, so then the content counts.
    if (view := memory_maps.view_of(value)) is not None and not is_open_for_writing(view.path):
        return *view, file_version(view.path)
    if name == "numpy.ndarray" and value.dtype.names:  # the bytes between fields are random, as in a forest
        return value.dtype, value.shape, *(value[field].copy() for field in value.dtype.names)
    return None


def _hidden_strings(value: Any, name: str) -> list[list[Any]]:
    """Return the columns of strings that the pickle of a value contains only as bytes. They may have paths."""
    if isinstance(value, str):
        return [["".join(value)]]
    if name.startswith("polars.") and name.endswith((".DataFrame", ".Series")):
        columns = [value] if name.endswith(".Series") else value.get_columns()
        return [column.to_list() for column in columns if type(column.dtype).__name__ in _POLARS_STRINGS]
    if (numpy := imported("numpy")) and isinstance(value, numpy.ndarray | numpy.void):
        columns = [value[field] for field in value.dtype.names] if value.dtype.names else [value]
        return [
            column.ravel().tolist()
            for column in columns
            if hasattr(column, "dtype") and column.dtype.kind in "UT"
        ]
    return []
