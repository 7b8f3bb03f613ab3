"""The form in which the inputs and values of a map travel, and wait until they are used. Start with `encode`."""

from __future__ import annotations

import functools
import importlib
import math
import re
from collections import UserList
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pickle import PickleBuffer
from typing import TYPE_CHECKING, Any, NamedTuple

import rustray._pickling as serialization
from rustray._base.errors import RustRayError
from rustray._base.errors.short_values import rounded, short
from rustray._base.model.atoms import NUMBERS
from rustray._client.inputs import outline
from rustray._client.objects import ObjectRef, value_of
from rustray._client.records import INLINE_LIMIT
from rustray._fingerprints import LIVE_VALUES
from rustray._integrations import class_name
from rustray._pickling import nans
from rustray._pickling.hashing import fast_digest
from rustray._pickling.hooks import NUMPY_NUMBERS, reducers
from rustray.stable import stable_name

if TYPE_CHECKING:
    from rustray._pickling.pickler import Series

_LIVE = {name: re.compile(re.escape(bytes([len(name)]) + name.encode())) for name in LIVE_VALUES}
"""A pickle has the length of a name before the name. So a user's `_load_reference` is not taken for `_load_ref`."""
MAX_TEXT = 1000
"""A longer string is pickled as an `Item`, because only items count towards the size limits of chunks and batches."""
MAX_PARTS = 100
"""A tuple or dict with this many entries or more is pickled as an `Item`."""
MAX_CONSTANT_PARTS = 64
"""A longer tuple is no case for `constant_size`, because the name of its saved value is the hash of its pickle."""
COPIED_BYTES = 1 << 20
"""The buffers of a smaller value are copied, because the next element or a generator may fill the same array again."""
EMBEDDED_BYTES = 16 << 10
"""A smaller buffer becomes a part of the outer pickle. For a larger one, that would cost a copy in each process."""
KEPT_BYTES = 4096
"""A larger input is not saved with its run. If it comes from an iterator, the results also keep only its description,
unless its element has failed. So the items of a generator need not all fit into memory."""
KEPT_RESULT_BYTES = 32 << 20
"""After this many bytes of results, a map with `block=False` leaves even small values in the object store. Together
they may be larger than the driver's memory."""


class _Scalar(NamedTuple):
    name: str
    to_python: type


_scalars: dict[type, _Scalar] = {}
"""The types of `NUMPY_NUMBERS` that have occurred. Reading the name of a compiled class is slow."""


@stable_name("Item")
class Item:
    """A pickled input or value, with its out-of-band buffers and the refs in it. `encode` pickles no simple values."""

    __slots__ = ("buffers", "pickle", "refs")

    def __init__(self, pickle: bytes, buffers: Sequence[Any], refs: Sequence[Any]) -> None:
        self.pickle = pickle
        self.buffers = buffers
        self.refs = refs

    @property
    def size(self) -> int:
        if not self.buffers:
            return len(self.pickle)
        return len(self.pickle) + sum(map(len, self.buffers))

    def packed(self) -> serialization.Packed:
        """Return the form that the object store takes. It needs views, but small buffers arrive as copies."""
        return serialization.Packed(self.pickle, [memoryview(buffer) for buffer in self.buffers], self.refs)

    def __reduce__(self) -> tuple[object, ...]:
        # A reader of the object store does not copy a `PickleBuffer`.
        data = PickleBuffer(self.pickle) if len(self.pickle) >= INLINE_LIMIT else self.pickle
        buffers = [
            buffer if type(buffer) is bytes and len(buffer) < EMBEDDED_BYTES else PickleBuffer(buffer)
            for buffer in self.buffers
        ]
        return Item, (data, buffers, self.refs)


class ValueFacts(NamedTuple):
    """What a later stage must know about a large value: its `pickle` without the buffers, and the hash of both."""

    pickle: bytes
    digest: bytes

    @classmethod
    def of(cls, item: Item) -> ValueFacts:
        return cls(bytes(item.pickle), fast_digest(item.pickle, *item.buffers))


@dataclass(frozen=True, slots=True)
class StoredValue:
    """Stands for a value that stays in the object store until it is used. It is at `position` in an `Outcome`."""

    outcome: ObjectRef[Any]
    position: int
    facts: ValueFacts | None = None  # from a server, so that a later stage need not download the value


def stays_stored(item: object, result_bytes: int) -> bool:
    """Return whether a background map with this many bytes of results leaves an encoded value in the object store."""
    return type(item) is Item and (item.size >= INLINE_LIMIT or result_bytes >= KEPT_RESULT_BYTES)


class StoredValueReader:
    """Loads the value of a `StoredValue`.

    It keeps the small items of the last outcome. Otherwise a loop over the results would unpickle that outcome once for
    each of them.
    """

    def __init__(self) -> None:
        self._last: tuple[object, dict[int, Item]] = None, {}

    def load(self, stored: StoredValue) -> Any:
        ref, small = self._last
        if ref is stored.outcome and stored.position in small:
            return decode(small[stored.position])
        items = decode(stored.outcome).values
        # A large value uses the memory of its item, so two reads must not share the item.
        small = {
            position: item
            for position, item in enumerate(items)
            if type(item) is Item and item.size < INLINE_LIMIT
        }
        self._last = stored.outcome, small
        return decode(items[stored.position])


class KeptInputs(UserList[Any]):
    """The inputs of a map over an iterator, as the results keep them. An `Item` is unpickled at its first use.

    Most users never look at these inputs again, and an object needs several times as much memory as its pickle.
    """

    def __getitem__(self, index: Any) -> Any:
        value = super().__getitem__(index)
        if type(value) is Item:
            try:
                value = self.data[index] = decode(value)
            except RustRayError:  # its element has failed with this error
                return f"input {index}"
        return value


@dataclass(frozen=True)
class Rows:
    """The labels of a chunk whose `count` inputs are in one encoded array or table. Only iteration unpickles it."""

    array: object
    count: int

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[object]:
        values: Iterable[object] = decode(self.array)
        return iter(values)


def placeholder_label(index: int) -> str:
    """Return the label of an input that a large loop has not kept."""
    return f"iteration {index}"


def are_plain(values: Sequence[Any]) -> bool:
    """Return whether `encode` would return all these values as they are. This check is much faster."""
    if type(values) is range:
        return True
    kinds = set(map(type, values))
    if kinds == {str}:
        return max(map(len, values)) <= MAX_TEXT
    if kinds == {float} and not math.isnan(sum(values)):  # a sum is much faster than a search
        return True
    return kinds <= NUMBERS and not (float in kinds and nans.are_among(values))


def constant_size(value: Any) -> int | None:
    """Return the approximate bytes of a number, a string or a short tuple of these. Return None for other values."""
    parts = value if type(value) is tuple and len(value) <= MAX_CONSTANT_PARTS else (value,)
    size = 0
    for part in parts:
        if type(part) is str:
            size += len(part)
        elif type(part) in NUMBERS and (part == part or not nans.module_of(part)):
            size += 8
        else:
            return None
    return size


def encode(value: Any, name: str, dumps: Callable[..., bytes] | None = None) -> object:
    """Return the form in which an input or a value is sent.

    One pickle for each tiny value would take longer than its element. So numbers, short strings, and small tuples and
    dicts of them are sent as they are. A NumPy scalar becomes the list `[type name, number]`. Any other value becomes
    an `Item`. Only an item of `COPIED_BYTES` or more still shares memory with the value.

    `name` describes the value in errors. `dumps` replaces the pickler of `serialize`.
    """
    kind = type(value)
    if kind is dict and len(value) < MAX_PARTS and _is_flat((*value, *value.values())):
        return value.copy()
    if (scalar := _scalars.get(kind)) and kind not in reducers:
        return [scalar.name, scalar.to_python(value)]
    if kind in NUMBERS and (value == value or not nans.module_of(value)):
        return value
    if kind is Item or (kind is str and len(value) <= MAX_TEXT):
        return value
    if kind is tuple and len(value) < MAX_PARTS and _is_flat(value):
        return value
    if kind not in _scalars and (to_python := NUMPY_NUMBERS.get(class_name(kind))):
        _scalars[kind] = _Scalar(kind.__name__, to_python)
        return encode(value, name)
    return _with_own_memory(Item(*pack(value, name, dumps)))


def pack(value: object, name: str, dumps: Callable[..., bytes] | None) -> serialization.Packed:
    """Do the same as `serialize`, but keep the identity of `np.nan`."""
    packed = serialization.serialize(value, name, dumps)
    if not nans.may_be_in(packed.pickle):
        return packed
    with_ids = functools.partial(dumps or serialization.preload(), persistent_id=nans.module_of)
    again = serialization.serialize_with(with_ids, value, name)
    has_only_others = nans.count_in(again.pickle) == nans.count_in(packed.pickle)
    return packed if has_only_others else again._replace(pickle=nans.loadable(again.pickle, again.buffers))


def encode_row(row: tuple[object, ...], name: str, series: Series) -> object:
    """Do the same as `encode`, in fewer steps. Most rows of a loop have only texts, numbers and arrays."""
    if len(row) < MAX_PARTS and _is_flat(row):
        return row
    if not series.has_only_numbers(row):
        return encode(row, name, series.dumps)
    buffers: list[PickleBuffer] = []
    data = series.dumps_numbers(row, buffers.append)
    if nans.may_be_in(data):
        return encode(row, name, series.dumps)
    return _with_own_memory(Item(data, list(map(PickleBuffer.raw, buffers)), refs=()))


def _with_own_memory(item: Item) -> Item:
    if item.buffers and (size := item.size) < COPIED_BYTES:
        # The reader of a value copies bytes. It maps a larger value from the object store.
        copy = bytes if size < INLINE_LIMIT else bytearray
        item.buffers = list(map(copy, item.buffers))
    return item


def _is_flat(parts: tuple[Any, ...]) -> bool:
    """Return whether all parts are numbers or very short strings. `np.nan` needs a pickle to keep its identity."""
    for part in parts:
        if type(part) in NUMBERS:
            if part != part and nans.module_of(part):
                return False
        elif type(part) is not str or len(part) > MAX_TEXT // 10:
            return False
    return True


@stable_name("decode_item")
def decode(item: Any) -> Any:
    """Return a new copy of the value that `encode` has encoded. A ref stands for a value in the object store."""
    kind = type(item)
    if kind is dict:
        return item.copy()
    if kind is list:
        return _scalar_type(item[0])(item[1])
    if kind is Item:
        return serialization.deserialize(item.pickle, item.buffers)
    return value_of(item) if kind is ObjectRef else item


@functools.cache
def _scalar_type(name: str) -> Any:
    return getattr(importlib.import_module("numpy"), name)


def live_part(item: Item) -> str:
    """Return a description such as "an ObjectRef" if a value has a part whose state is not in its pickle, or else "".

    Neither resume nor the cache can reuse such a value. This function searches the bytes of the pickle, because the
    owner does not know the refs inside a large result.
    """
    return next((LIVE_VALUES[name] for name, pattern in _LIVE.items() if pattern.search(item.pickle)), "")


def needs_cluster(item: Item) -> bool:
    """Return whether a value contains a ref or an actor handle."""
    return any(pattern.search(item.pickle) for name, pattern in _LIVE.items() if name.startswith("_load"))


def items_text(items: Sequence[object]) -> str:
    """Describe the encoded inputs of a batch in one line, such as "5 and 99 more". It becomes `Task.input`."""
    first = items[0]
    if isinstance(first, Item):
        first = outline(first.pickle)
    elif type(first) is list:
        first = first[1]
    text = short(rounded(first))
    if len(items) == 1:
        return text
    return f"{text} and {len(items) - 1:,} more"


def refs_in(items: Sequence[Any] | Rows) -> list[ObjectRef]:
    """Return the refs among these encoded inputs, and the refs inside them."""
    if isinstance(items, Rows):
        items = [items.array]
    if not {Item, ObjectRef} & set(map(type, items)):
        return []
    refs: list[ObjectRef] = []
    for item in items:
        if type(item) is Item:
            refs += item.refs
        elif type(item) is ObjectRef:
            refs.append(item)
    return refs
