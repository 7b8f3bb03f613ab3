"""Hashes values so that the hash is the same in every process.

A pickle is not stable enough: it depends on the order of sets, on which equal texts are the same object, and on random
identities of classes. So `ValueHasher` visits the parts itself, with the reducers of the pickler. It therefore sees
exactly the state that a task receives. Subclasses decide what to do with code.
"""

from __future__ import annotations

import contextlib
import marshal
import os
import pickle
import sys
from abc import ABC, abstractmethod
from hashlib import sha256
from io import BytesIO
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Any

from rustray.cache import LIVE_VALUES, Uncacheable
from rustray.cache.bytecode import stable_repr
from rustray.cache.paths import LIKE_PATH, Paths
from rustray.integrations import class_name
from rustray.integrations.modules import imported
from rustray.serialization.hooks import collecting
from rustray.serialization.markers import reduce_marker
from rustray.serialization.pickler import ByValuePickler, dispatch_table
from rustray.serialization.random_generators import GENERATORS

_ATOMS = frozenset({int, float, complex, str, bytes, bool, type(None), type(Ellipsis)})
_MARSHAL = 2  # later formats depend on reference counts
_FEW_TEXTS = 20
_MAX_MISSING = 100
"""Paths that do not exist are watched only while there are fewer paths than this."""
_WITHOUT_STATE = frozenset({"_thread.lock", "_thread.RLock", "os._Environ"})
_KNOWN_BY_NAME = frozenset({"ParamSpec", "TypeAliasType", "TypeVar", "TypeVarTuple", "sentinel"})
_ARROW_TEXTS = frozenset({"pyarrow.lib.LargeStringArray", "pyarrow.lib.StringArray"})
_POLARS_TEXTS = frozenset({"Categorical", "Enum", "String"})


class ValueHasher(ABC):
    """Hashes values, and collects what they refer to.

    Attributes
    ----------
    files: the stamp of each path in the values, by absolute path.
    identities: pickles contain a random identity for each marker and for each class that is sent with its code. This
        maps each identity to a substitute that is the same in every process. It is replaced, and never changed.
    generator: the name of a value with a random generator, or "".
    """

    def __init__(self, paths: Paths) -> None:
        self.files: dict[str, bytes] = {}
        self.identities: dict[bytes, bytes] = {}
        self.generator = ""
        self._paths = paths
        self._pickler = ByValuePickler(BytesIO(), 5)
        self._seen: dict[int, tuple[object, str, int]] = {}
        """Each visited object by its id, with its place: the name of the value, and a number."""

    def digest(self, name: str, value: object) -> bytes:
        """Return the hash of a value. Raises Uncacheable, with `name` in the reason."""
        self._name, self._count, self._hash = name, 0, sha256()
        try:
            with collecting():  # otherwise the session would keep a ref forever
                self._add(value)
        except Uncacheable:
            raise
        except Exception as error:  # reducers run the code of users and libraries
            raise Uncacheable(f"{name} cannot be hashed ({type(error).__name__}: {error})") from error
        return self._hash.digest()

    @abstractmethod
    def _add_code(self, value: FunctionType | type | ModuleType) -> None: ...

    def _write(self, *atoms: object) -> None:
        self._hash.update(marshal.dumps(atoms, _MARSHAL))  # type: ignore[arg-type]

    def _add(self, value: Any) -> None:
        kind = type(value)
        if kind in _ATOMS:
            self._write(value)
            if kind is str:
                self._note_text(value)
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
            self._note_file(str(value))
        elif id(value) in self._seen:
            self._write("same", *self._seen[id(value)][1:])
        else:
            self._count += 1
            self._seen[id(value)] = value, self._name, self._count
            self._add_object(value, kind)

    def _add_items(self, label: str, items: list[Any] | tuple[Any, ...]) -> None:
        kinds = set(map(type, items))
        if kinds <= _ATOMS:
            self._write(label, items)
            for item in items if str in kinds else ():
                # A plain word as a key names an attribute or a column. Among many texts, "." is a token.
                if type(item) is str and not (label == "keys" and item.isidentifier()):
                    if len(items) <= _FEW_TEXTS or item.strip("./~"):
                        self._note_text(item)
        else:
            self._write(label, len(items))
            for item in items:
                self._add(item)

    def _add_object(self, value: Any, kind: type) -> None:
        name = class_name(kind)
        if kind is list:
            self._add_items("list", value)
        elif kind is dict:
            self._add_items("keys", list(value))
            self._add_items("values", list(value.values()))
        elif kind is set:
            self._add_items("set", sorted(value, key=stable_repr))
        elif name in _WITHOUT_STATE:
            self._write(name, None)
        elif kind.__name__ in _KNOWN_BY_NAME and kind.__module__ in ("typing", "builtins"):
            self._write(name, repr(value))  # their pickles have random identities
        elif name in _ARROW_TEXTS:  # a column of pandas may have paths
            self._add_items(name, value.to_pylist())
        elif name.startswith("pandas.") and kind.__name__ in ("DatetimeArray", "TimedeltaArray"):
            # Their pickles change when the user only looks at a row.
            self._add_items(name, (kind, value.dtype, value.view("i8"), getattr(value, "freq", None)))
        elif name == "numba.core.registry.CPUDispatcher":  # its pickle has a random identity
            signatures = None if value._can_compile else repr(value.signatures)
            self._add_items(name, (kind, value.py_func, value.targetoptions, repr(value.locals), signatures))
        else:
            self._add_reduced(value, kind)
            if issubclass(kind, os.PathLike):
                self._note_file(os.fsdecode(value))
            for texts in _hidden_texts(value, name):
                self._add_items("texts", texts)

    def _add_reduced(self, value: Any, kind: type) -> None:
        reduced = self._pickler.reducer_override(value)
        if reduced is NotImplemented:
            if kind.__name__ in GENERATORS and kind.__module__.startswith(("random", "numpy", "torch")):
                self.generator = self._name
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
                    raise Uncacheable(f"{self._name} contains {LIVE_VALUES[name]}")
            iterators = [None if items is None else list(items) for items in reduced[3:5]]
            self._add_items("object", (*reduced[:3], *iterators, *reduced[5:]))

    def _substitute(self, identity: bytes) -> bytes:
        if identity not in self.identities:
            substitute = sha256(b"rustray.cache %d" % len(self.identities)).hexdigest().encode()
            self.identities = {**self.identities, identity: substitute[: len(identity)]}
        return self.identities[identity]

    def _note_text(self, text: str) -> None:
        # A missing file may be an output. Then the result is not saved, because a hit would not write the file.
        is_watched = len(self.files) < _MAX_MISSING and len(text) < 256 and LIKE_PATH.fullmatch(text)
        if is_watched and text.strip("/") or self._paths.names_file(text):
            self._note_path(text)
        for path in self._paths.completions(text):
            self._note_path(path)

    def _note_file(self, text: str) -> None:
        """Note a text that is known to be a path."""
        for path in (text, *self._paths.completions(text)):
            self._note_path(path)

    def _note_path(self, text: str) -> None:
        path = os.path.join(self._paths.folder, os.path.expanduser(text))
        self.files[path] = self._paths.stamp(path)


class FileTimes(ValueHasher):
    """Finds the files in values, and ignores their code."""

    def last_change(self, value: object) -> float:
        """Return the time of the last change of a file that the value names, or 0."""
        self.files, self._seen = {}, {}
        with contextlib.suppress(Uncacheable):  # such as a ref, which names no file
            self.digest("the input", value)
        return max((self._paths.changed.get(path, 0.0) for path in self.files), default=0.0)

    def _add_code(self, value: FunctionType | type | ModuleType) -> None:
        pass


def _hidden_texts(value: Any, name: str) -> list[list[Any]]:
    """Return the columns of texts that the pickle of a value contains only as bytes. They may have paths."""
    if isinstance(value, str):
        return [["".join(value)]]
    if name.startswith("polars.") and name.endswith((".DataFrame", ".Series")):
        columns = [value] if name.endswith(".Series") else value.get_columns()
        return [each.to_list() for each in columns if type(each.dtype).__name__ in _POLARS_TEXTS]
    if (numpy := imported("numpy")) and isinstance(value, numpy.ndarray | numpy.void):
        columns = [value[field] for field in value.dtype.names] if value.dtype.names else [value]
        return [
            each.ravel().tolist() for each in columns if hasattr(each, "dtype") and each.dtype.kind in "UT"
        ]
    return []
