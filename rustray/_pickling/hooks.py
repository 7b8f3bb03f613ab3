"""Collects the refs in a value while it is pickled, and stores the serializers that users register.

The `__reduce__` of a ref calls `note_ref`, which adds the ref to the collector of the thread. Without a collector, the
user's own code is pickling the ref, for example with `pickle.dumps`. Any process may restore such a ref at any time, so
the session must keep its object. The session installs a hook for this.
"""

from __future__ import annotations

import mmap
import threading
from collections.abc import Callable
from itertools import pairwise
from pickle import PickleBuffer
from typing import TYPE_CHECKING, Any, TypeGuard

from rustray._base.model.atoms import PRIMITIVES

if TYPE_CHECKING:
    import numpy as np


class _Thread(threading.local):
    collector: list[object] | None = None


_thread = _Thread()
_outside: Callable[[Any], None] | None = None


def note_ref(ref: object) -> None:
    """Report that a ref or an actor handle is being pickled."""
    collector = _thread.collector
    if collector is not None:
        collector.append(ref)
    elif _outside is not None:
        _outside(ref)


def on_ref_pickled_outside(hook: Callable[[Any], None] | None) -> None:
    """Call `hook(ref)` for each ref that is pickled outside of `collecting`."""
    global _outside
    _outside = hook


class collecting:
    """`with collecting() as refs:` collects the refs that this thread pickles. It can be nested."""

    __slots__ = ("_before", "refs")

    def __init__(self) -> None:
        self.refs: list[object] = []

    def __enter__(self) -> list[object]:
        self._before = _thread.collector
        _thread.collector = self.refs
        return self.refs

    def __exit__(self, *_error: object) -> None:
        _thread.collector = self._before


class NotedCode(threading.local):
    """`with noted_code as found:` collects the definitions of local modules that this thread pickles by their names."""

    def __init__(self) -> None:
        self.found: set[Any] | None = None
        self._outer: list[set[Any] | None] = []

    def __enter__(self) -> set[Any]:
        self._outer.append(self.found)
        self.found = set()
        return self.found

    def __exit__(self, *_error: object) -> None:
        self.found = self._outer.pop()


noted_code = NotedCode()


reducers: dict[type, Callable[[object], tuple[object, ...]]] = {}
"""The registered serializers by class, as functions that return the same as `__reduce__`."""

# pickle has its own code for these classes, and never calls a reducer.
_BUILTIN = PRIMITIVES | {complex, bytearray, tuple, list, dict, set, frozenset, type}


def is_bare_array(value: Any, kind: type) -> TypeGuard[np.ndarray]:
    """Return whether `value` is an ndarray without Python objects. `kind` is its class. NumPy is not imported."""
    return kind.__name__ == "ndarray" and kind.__module__ == "numpy" and not value.dtype.hasobject


NUMPY_NUMBERS = {"numpy.bool": bool, "numpy.float32": float, "numpy.float64": float, "numpy.int64": int}
"""The NumPy scalars that can be sent as a Python number without losing precision, with the class of that number."""
_COMMON_TYPES = frozenset("?bBhHiIlLqQefdgFDGSU")
_MAX_BASES = 100_000
"""Ends the search if each `base` is a new object."""


def is_common(array: np.ndarray) -> bool:
    """Return whether `reduce_common` supports an array: contiguous numbers or text, without metadata."""
    dtype = array.dtype
    return (
        dtype.char in _COMMON_TYPES
        and array.flags.forc
        and not dtype.metadata
        and (array.base is None or writable_map(array) is None)
    )


def with_bases(array: Any) -> list[Any]:
    """Return the array, the object whose memory it uses, and so on. Any object may have any `base`, also itself."""
    chain: dict[int, Any] = {}
    while array is not None and id(array) not in chain and len(chain) < _MAX_BASES:
        chain[id(array)] = array
        array = array.obj if type(array) is memoryview else getattr(array, "base", None)
    return list(chain.values())


def writable_map(array: np.ndarray) -> np.memmap | None:
    """Return the `numpy.memmap` that owns the memory of an array if writes to the array change a file, or None."""
    for owner, base in pairwise(with_bases(array)):
        if type(base) is mmap.mmap:
            is_shared = getattr(owner, "_mmap", None) is base and owner.mode in ("r+", "w+")
            return owner if is_shared and array.flags.writeable and array.size else None
    return None


def reduce_common(array: Any) -> tuple[Any, ...]:
    """Do the same as `array.__reduce__`, but the receiver needs 2 instead of 5 microseconds."""
    order = "C" if array.flags.c_contiguous else "F"
    return type(array), (array.shape, array.dtype.str, PickleBuffer(array), 0, None, order)


class OnArrival:
    """Becomes ``function(*args)`` when it is unpickled."""

    def __init__(self, function: Callable[..., object], *args: object) -> None:
        self.function = function
        self.args = args

    def __reduce__(self) -> tuple[object, ...]:
        return self.function, self.args


def repeats_memory(array: np.ndarray) -> bool:
    """Return whether an array has more bytes than its memory, such as a broadcast array or sliding windows."""
    size = span = array.itemsize
    for length, stride in zip(array.shape, array.strides, strict=True):
        if stride % size:
            return False  # a field of a structured array
        span += (length - 1) * abs(stride)
    return bool(span < array.nbytes)


def register_serializer[T](
    cls: type, *, serializer: Callable[[Any], T], deserializer: Callable[[T], object]
) -> None:
    """Set how this process pickles the instances of a class.

    Parameters
    ----------
    cls
        The class. Its subclasses are not affected.
    serializer
        Converts an instance to something that can be pickled.
    deserializer
        Restores the instance from it. This function is sent with the value, so other processes do not have to register
        it.

    Raises
    ------
    TypeError
        `cls` is not a class, or a built-in class such as int or list.
    """
    if not isinstance(cls, type) or cls in _BUILTIN:
        raise TypeError(f"register_serializer() does not accept {cls!r}. Use a class that is not built in.")
    reducers[cls] = lambda value: (deserializer, (serializer(value),))


def deregister_serializer(cls: type) -> None:
    """Remove the serializer of a class, if it has one."""
    reducers.pop(cls, None)
