"""Pickles the variables of maps and `%%remote` cells. A large array or list that has not changed is stored once, and
not for each cell. Here, a map counts as a cell.

Each large array or list becomes an object of its own. The notebook can change it in place, so the next cell compares
it with the stored object.

The objects of a gateway are out of reach while it is away, and end with the kernel. So there the cell server owns the
objects that workers read (`Keep`).
"""

from __future__ import annotations

import ctypes
import operator
import os
import sys
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from io import BytesIO
from pickle import PickleBuffer
from typing import TYPE_CHECKING, Any, NamedTuple

from rustray import serialization
from rustray.api import core
from rustray.client.functions import load_stored
from rustray.client.objects import ObjectRef
from rustray.client.records import INLINE_LIMIT, VALUE, Packed, inline, packed_size
from rustray.client.repeated_parts import same_bytes
from rustray.client.session import Session
from rustray.errors import RustRayError
from rustray.serialization.classes import reduce_class, travels_by_value
from rustray.serialization.hooks import reducers, writable_map
from rustray.serialization.pickler import ByValuePickler

if TYPE_CHECKING:
    import numpy as np
    import pyarrow

SHARED_LIMIT = 4096
"""A value for many tasks goes into the object store if it has at least this many bytes."""
LARGE_BYTES = 1 << 20
"""Arrays with at least this many bytes become separate objects. Copying smaller arrays is faster than comparing."""
LARGE_LIST = 50_000
"""The length of the smallest list that becomes an object of its own."""
MAX_UNUSED_CELLS = 10
"""An array or list is removed from the object store when this many cells in a row have not used it."""
_REFERENCES = 2
"""How many more references a notebook variable has than the probe in `stored_lists`."""
_IMMUTABLE = frozenset({int, float, complex, str, bytes, bool, type(None)})


class PickledValue(NamedTuple):
    """A small pickled value without refs in it."""

    packed: Packed

    def open(self) -> Any:
        if isinstance(self.packed, bytes):
            return serialization.deserialize(self.packed)
        return serialization.deserialize(*self.packed)


def value_or_ref(ref: ObjectRef) -> PickledValue | ObjectRef:
    """Return the value if it is small, is in this process and contains no refs. Otherwise return the ref."""
    entry = ref._entry
    if entry.state == VALUE and not entry.contains:
        return PickledValue(entry.payload)
    return ref


Sent = PickledValue | ObjectRef
Keep = Callable[[serialization.Packed], ObjectRef]
"""Stores a pickled value in another process, which then owns the object."""


def open_sent(sent: Sent) -> Any:
    return sent.open() if isinstance(sent, PickledValue) else core.get(sent)


def pickled(session: Session, value: object, name: str, shared: bool = False) -> Sent:
    """Pickle a value. Large values and values with refs go into the object store. `shared`: many tasks use the value.

    Errors contain `name`.
    """
    arrays = _arrays_of(session)
    if type(value) is dict and (stored := arrays.stored_lists(value)):
        value = {**value, **stored}
    packed = serialization.serialize_with(arrays.dumps, value, name)
    if not packed.refs and packed_size(packed) < (SHARED_LIMIT if shared else INLINE_LIMIT):
        return PickledValue(inline(packed))
    return arrays.keep(packed) if arrays.keep else session.writer.put_pickled(packed, in_store=True)


@dataclass(eq=False)
class _Sent:
    """An array in the object store.

    Attributes
    ----------
    ref, own: the object that workers read, and the object on this node. Without `Keep`, they are the same.
    items: for an array of Python objects, a copy that keeps the objects alive. The objects are immutable.
    cell: the number of the last cell that has used the array.
    owner: a weak reference to the array that owns the memory. None if another library owns it.
    """

    ref: ObjectRef
    own: ObjectRef
    items: np.ndarray | None
    cell: int
    owner: weakref.ref[np.ndarray] | None


@dataclass(eq=False)
class _SentList:
    """A list in the object store, with a copy that keeps its items alive."""

    ref: ObjectRef
    items: list[object]
    cell: int

    def __reduce__(self) -> tuple[object, ...]:
        return load_stored, (self.ref,)


class SentArrays:
    """The arrays of the notebook that are in the object store."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self._sent: dict[tuple[object, ...], _Sent] = {}
        self._lists: dict[int, _SentList] = {}
        self._cell = 0
        self.keep: Keep | None = None

    def begin_cell(self, keep: Keep | None) -> None:
        if keep != self.keep:  # the objects of the former cell server may be lost with its node
            self._sent, self._lists, self.keep = {}, {}, keep
        self._cell += 1
        for key, sent in list(self._sent.items()):
            if self._cell - sent.cell > MAX_UNUSED_CELLS:
                self._sent.pop(key, None)
        for identity, stored in list(self._lists.items()):
            if self._cell - stored.cell > MAX_UNUSED_CELLS:
                del self._lists[identity]

    def dumps(self, value: object, buffer_callback: Callable[[PickleBuffer], object] | None) -> bytes:
        out = BytesIO()
        pickler = _VariablePickler(out, 5, buffer_callback=buffer_callback)
        pickler.arrays = self
        pickler.dump(value)
        return out.getvalue()

    def stored_lists(self, variables: dict[str, Any]) -> dict[str, _SentList]:
        """Return the stored copies of the variables that are large lists of immutable values, such as strings."""
        large = [
            name for name, value in variables.items() if type(value) is list and len(value) >= LARGE_LIST
        ]
        if not large:
            return {}
        # If another object of the notebook also refers to the list, both must refer to the same list in the cell.
        probe: list[object] = []
        references = {name: sys.getrefcount(value) for name, value in {**variables, "": probe}.items()}
        unshared = references[""] + _REFERENCES
        stored = {name: self._stored_list(variables[name]) for name in large if references[name] <= unshared}
        return {name: value for name, value in stored.items() if value is not None}

    def _stored_list(self, value: list[object]) -> _SentList | None:
        stored = self._lists.get(id(value))
        if (
            stored is None
            or len(stored.items) != len(value)
            or not all(map(operator.is_, stored.items, value))
        ):
            self._lists.pop(id(value), None)
            if not _IMMUTABLE.issuperset(map(type, value)):
                return None
            try:
                ref = (
                    self.keep(serialization.serialize(value)) if self.keep else self.session.writer.put(value)
                )
            except RustRayError:
                return None
            stored = self._lists[id(value)] = _SentList(ref, value.copy(), self._cell)
        stored.cell = self._cell
        return stored

    def ref_of(self, array: np.ndarray) -> ObjectRef | None:
        """Return the stored copy of an array. Return None if the array cannot be stored separately."""
        key = _address(array), array.dtype, array.shape, array.strides
        sent = self._sent.get(key)
        if sent is None or not self._is_unchanged(array, sent):
            self._sent.pop(key, None)  # first free the memory of the old copy
            items = None
            if array.dtype.hasobject:
                if array.dtype != object or not _IMMUTABLE.issuperset(map(type, array.ravel("K").tolist())):
                    return None
                items = array.copy("K")
            try:
                own = self.session.writer.put(array)
                ref = self.keep(serialization.serialize(array)) if self.keep else own
            except RustRayError:  # the caller gets the same error for the whole value, with its name
                return None
            sent = self._sent[key] = _Sent(ref, own, items, self._cell, self._owner(array, key))
        sent.cell = self._cell
        return sent.ref

    def _is_unchanged(self, array: np.ndarray, sent: _Sent) -> bool:
        if sent.items is not None:
            return _equal(array, sent.items)
        try:
            return _equal(array, core.get(sent.own))
        except RustRayError:  # all copies are lost
            return False

    def _owner(self, array: np.ndarray, key: tuple[object, ...]) -> weakref.ref[np.ndarray] | None:
        while type(array.base) is type(array):
            array = array.base
        return weakref.ref(array, lambda _owner: self._sent.pop(key, None)) if array.flags.owndata else None


class _VariablePickler(ByValuePickler):
    arrays: SentArrays

    def reducer_override(self, value: Any) -> object:
        if value is os.environ:  # after `from os import environ`
            return getattr, (os, "environ")
        kind = type(value)
        if issubclass(kind, type) and travels_by_value(value):
            # Include the methods, because they share their global variables with the functions of the notebook.
            return reduce_class(value, complete=True)
        if kind.__module__ == "numpy" and kind.__name__ == "ndarray" and kind not in reducers:
            if value.nbytes >= LARGE_BYTES and value.flags.forc and writable_map(value) is None:
                ref = self.arrays.ref_of(value)
                if ref is not None:
                    return load_stored, (ref,)
        elif kind.__module__ == "pyarrow.lib" and kind.__name__ == "Buffer" and value.size >= LARGE_BYTES:
            return sys.modules["pyarrow"].py_buffer, (_bytes_of(value),)
        return super().reducer_override(value)


def _bytes_of(buffer: pyarrow.Buffer) -> np.ndarray:
    import numpy as np

    return np.frombuffer(buffer, np.uint8)


def _address(array: np.ndarray) -> int:
    return int(array.__array_interface__["data"][0])


def _equal(array: np.ndarray, other: np.ndarray) -> bool:
    """Return whether the memory of two arrays is equal."""
    if array.nbytes != other.nbytes or array.flags.c_contiguous != other.flags.c_contiguous:
        return False
    return same_bytes(_memory(array), _memory(other))


def _memory(array: np.ndarray) -> memoryview:
    """Return the bytes of a contiguous array. NumPy exports no buffer of bytes for dates and objects."""
    return memoryview((ctypes.c_ubyte * array.nbytes).from_address(_address(array))).cast("B")


_arrays: SentArrays | None = None


def _arrays_of(session: Session) -> SentArrays:
    global _arrays
    if _arrays is None or _arrays.session is not session:
        _arrays = SentArrays(session)
    return _arrays


def begin_cell(session: Session, keep: Keep | None) -> None:
    """Free the stored arrays that the last cells have not used."""
    _arrays_of(session).begin_cell(keep)
