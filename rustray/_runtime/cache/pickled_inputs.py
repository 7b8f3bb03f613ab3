"""Describes the inputs of an iterator by their pickles, which is many times as fast as `ValueHasher`.

An iterator may yield millions of small records, such as the reads of a FASTQ file. Each needs its key before the next
one is read, although most runs are never resumed. Equal values may have different pickles, but then resume only
computes the element again. Equal pickles must mean equal inputs, so this works only for a *self-contained* pickle.
"""

from __future__ import annotations

import functools
import os
import pickle
from collections.abc import Callable
from hashlib import sha256
from io import BytesIO
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

from rustray._pickling.serialization.pickler import ByValuePickler
from rustray._runtime.cache import modules
from rustray._runtime.cache.fingerprints import Key
from rustray._runtime.cache.values import DATA_CLASSES, FEW_STRINGS, MAX_PATH

_SIMPLE = frozenset({type(None), bool, int, float, bytes, tuple, list})
"""Objects of these classes need no look. The pickler visits their items too."""
_UNSTABLE = set, frozenset, object, pickle.PickleBuffer
"""The order of a set and the identity of a marker differ between processes. A buffer is not in the pickle."""


@functools.cache
def _is_library(module: str) -> bool:
    """Return whether the name of a class or function in this module says all about it, and hides no paths.

    The user's own code may change between two runs. RustRay and cloudpickle restore code, refs and memory maps.
    Arrays and tables store their strings as bytes.
    """
    top = module.partition(".")[0]
    is_special = top in ("rustray", "cloudpickle") or any(name.startswith(f"{top}.") for name in DATA_CLASSES)
    return not (is_special or modules.is_own(top))


def _is_library_object(value: object) -> bool:
    kind = type(value)
    # A path is pickled in parts, and a callable object may wrap a function of the user.
    if kind in _UNSTABLE or issubclass(kind, os.PathLike | ModuleType) or callable(value):
        return False
    return _is_library(str(kind.__module__))


class _Pickler(ByValuePickler):
    """`by_name` has the classes of libraries that earlier inputs have used, by id. Finding that out is slow."""

    by_name: dict[int, type]

    def reducer_override(self, value: Any) -> object:
        if id(value) in self.by_name:
            return NotImplemented
        reduced = super().reducer_override(value)
        if reduced is NotImplemented and issubclass(type(value), type) and _is_library(str(value.__module__)):
            self.by_name[id(value)] = value
        return reduced


class InputPickler:
    """Pickles inputs as usual, and gives the key of each pickle that is self-contained."""

    def __init__(self) -> None:
        self._by_name: dict[int, type] = {}
        self._last: tuple[bytes, list[Any]] | None = None

    def dumps(self, value: object, buffer_callback: Callable[[pickle.PickleBuffer], object] | None) -> bytes:
        """Do the same as `pickler.dumps`."""
        out = BytesIO()
        pickler = _Pickler(out, 5, buffer_callback=buffer_callback)
        pickler.by_name = self._by_name
        # The pickler calls this hook for each object. `append` returns None, so all are pickled as usual.
        objects: list[Any] = []
        pickler.persistent_id = objects.append
        pickler.dump(value)
        self._last = out.getvalue(), objects
        return self._last[0]

    def take_key(self) -> Key | None:
        """Return the key of the last pickle. None if it is not self-contained, or if there is no new pickle."""
        if self._last is None:
            return None
        data, objects = self._last
        self._last = None
        strings = []
        names: list[object] = []  # the strings that the pickle has for attributes and classes
        for part in [part for part in objects if type(part) not in _SIMPLE]:
            kind = type(part)
            if kind is str:
                strings.append(part)
            elif kind is dict:
                names += [key for key in part if type(key) is str and key.isidentifier()]
            elif issubclass(kind, type | FunctionType | BuiltinFunctionType):
                if not _is_library(str(part.__module__)):
                    return None
                names += part.__module__, part.__qualname__
            elif not _is_library_object(part):
                return None
        # A value may be equal to such a name. It is then in the list once more, and still counts as a possible path.
        counts = dict.fromkeys(strings, 0)
        for string in strings:
            counts[string] += 1
        for name in names:
            if name in counts:
                counts[name] -= 1
        paths = [string for string, count in counts.items() if count > 0 and len(string) <= MAX_PATH]
        if len(paths) > FEW_STRINGS:  # among many strings, "." is a token
            paths = [path for path in paths if path.strip("./~")]
        return Key(sha256(data).digest(), strings=paths)
