"""Follows the objects that an iteration hands to the kernel, and that also have an *alias*.

All records of an iteration travel in one pickle, with their objects as they are at its end. So the objects stay
connected to each other, and `rows.append(row)` sees a later `row["y"] = y`. This equals plain Python, unless:

1. The iteration changes an object after an ordered line has read it. The worker refuses the loop.
2. The kernel changes an object that a worker could still reach: through a variable of the iteration, an outside
   variable, an input or a view. The worker lists these objects, and the kernel refuses the loop if they change.
3. The identity of an object matters, as for a key. If the object is an outside variable or an input, the kernel uses
   its own *original*. For a key from deeper inside, the worker refuses the loop.

Version 0.8 searched the code for aliases instead. But `y[:1]` is a view for an array and a copy for a list, and a
function may return its argument. Only the objects show the difference.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import cached_property
from numbers import Number
from types import FunctionType, ModuleType
from typing import Any, NamedTuple

from rustray._base.model.atoms import ATOMS
from rustray._integrations import class_name
from rustray._loops.read_only import WatchedObject
from rustray._loops.shared_parts import Parts, outermost, parts_in
from rustray._pickling.serialization.changes import is_constant
from rustray._pickling.serialization.hooks import collecting
from rustray._pickling.serialization.pickler import ByValuePickler
from rustray._runtime.fingerprints.files.events import unobserved

ORIGINAL_DEPTH = 3
"""Originals are restored this deep in the containers of a record, which is enough for `d.update({(model, 1): y})`."""
CHANGED_AFTERWARDS = (
    "Line {0} runs in the notebook, and uses an object that the iteration changes afterwards. Right above that "
    "line, write snapshot = copy.deepcopy(value), and use the snapshot."
)
COPIED_KEY = (
    "Line {0} uses a {1} from outside the loop as a key, but the notebook would get only a copy of it. Use its name or "
    "its position as the key."
)


def compares_by_identity(value: object) -> bool:
    """Return whether a copy of this value from another process would be another key."""
    kind = type(value)
    if kind is FunctionType:
        return value.__module__ == "__main__" or "<" in getattr(value, "__qualname__", "")
    is_sent_by_name = isinstance(value, type | ModuleType) or class_name(kind) in _BY_NAME
    return kind.__hash__ is object.__hash__ and kind not in ATOMS and not is_sent_by_name


_BY_NAME = "numpy.ufunc", "numpy._ArrayFunctionDispatcher"


def attributes_of(value: object) -> dict[str, object] | None:
    """Return the `__dict__` of an ordinary object, or None. Like a container, it may have copies of originals."""
    if isinstance(value, type | ModuleType | FunctionType):
        return None
    attributes = getattr(value, "__dict__", None)
    return attributes if type(attributes) is dict else None


def _keys_in(value: Any) -> Iterator[object]:
    if not isinstance(value, tuple | list | set | frozenset | dict):
        if compares_by_identity(value):
            yield value
    elif not ATOMS.issuperset(map(type, value)):
        for part in value:
            yield from _keys_in(part)


def all_objects(values: Iterable[object]) -> Mapping[int, object]:
    """Return all objects in these values by id. Unlike `parts_in`, a pickle has no limit, and enters everything."""
    with unobserved(), collecting(), open(os.devnull, "wb") as nowhere:
        pickler = ByValuePickler(nowhere, 5, buffer_callback=lambda _buffer: False)
        for value in values:
            with contextlib.suppress(Exception):  # the parts before an unpicklable one still count
                pickler.dump(value)
    return {key: value for key, (_position, value) in pickler.memo.copy().items()}


class Outside:
    """A worker's copies of the notebook's variables. `originals` is described at `LoopRules`."""

    def __init__(
        self, space: Mapping[str, object], *, private: Collection[str], originals: Collection[str]
    ) -> None:
        self._variables = {name: value for name, value in space.items() if not name.startswith("__")}
        self.names = {id(value): name for name, value in self._variables.items() if name not in private}
        self.originals = originals

    @cached_property
    def parts(self) -> Parts:
        return Parts(parts_in(self._variables.values()))

    @cached_property
    def objects(self) -> Mapping[int, object]:
        return all_objects(self._variables.values())


class Aliases(NamedTuple):
    """What the kernel must know about the objects of one row.

    Attributes
    ----------
    originals
        The copies that stand for an outside variable or a variable of the `for` line, by its name.
    in_use
        The objects that the kernel must not change in this iteration, because the worker has used them afterwards.
    detached
        The objects that it must never change, because they have lost their connection to other data.
    """

    originals: dict[str, object]
    in_use: list[object]
    detached: list[object]


class EscapedObjects:
    """The objects of one iteration that the kernel may read or change."""

    def __init__(self) -> None:
        self._handed: list[object] = []
        self._exposed_count = 0
        self._in_use: list[object] = []
        self._unread: list[object] = []
        self._of_lines: list[object] = []
        self._items: list[object] = []
        self._states: list[tuple[int, WatchedObject]] = []
        self._keys: list[tuple[int, object]] = []
        self.refusal = ""

    def add(self, value: object, *, is_read: bool) -> None:
        """Add a value of a record. If it `is_read`, the next ordered line may look at it."""
        if not (is_constant(value) or isinstance(value, Number)):
            self._handed.append(value)
            if is_read:
                self._unread.append(value)

    def add_keys(self, value: object, line: int) -> None:
        self._keys += [(line, key) for key in _keys_in(value)]

    def add_items(self, value: object, depth: int = ORIGINAL_DEPTH) -> None:
        """Add the objects in a container, or in the attributes of an object, that may stand for originals."""
        if not depth:
            return
        if attributes := attributes_of(value):
            self.add_items(attributes, depth)
        if isinstance(value, tuple | list | set | frozenset | dict):
            for item in [*value, *value.values()] if isinstance(value, dict) else value:
                if type(item) not in ATOMS:
                    self._items.append(item)
                    self.add_items(item, depth - 1)

    def add_line(self, values: Iterable[object], line: int) -> None:
        """Add the values of an ordered line."""
        count = len(self._handed)
        for value in values:
            self.add(value, is_read=True)
        self._of_lines += self._handed[count:]
        if self._unread:
            self._states.append((line, WatchedObject(self._unread, with_generators=True)))
            self._unread = []

    def pin(self, value: object, private: Iterable[object], line: int) -> None:
        """Demand that the parts of `private` objects in a value stay as they are at this line."""
        if parts_in([value]) and (shared := outermost([value], Parts(parts_in(private)).__contains__)):
            self._states.append((line, WatchedObject(shared)))

    def expose(self, live: Iterable[object]) -> None:
        """The kernel may change the values so far, while the iteration continues with the `live` ones."""
        if new := self._handed[self._exposed_count :]:
            self._exposed_count = len(self._handed)
            self._in_use += outermost(new, Parts(parts_in(live)).__contains__)

    def finish(
        self, row: Iterable[object], outside: Outside, inputs: Mapping[str, object], element: object
    ) -> Aliases:
        """Set `refusal`. `inputs` are the read-only variables of the `for` line, and `element` is the whole input."""
        if not (self._handed or self._keys or self._states or self._items):
            return Aliases({}, [], [])
        for line, state in self._states:
            if state.has_changed():
                self.refusal = CHANGED_AFTERWARDS.format(line)
        names = outside.names | {
            id(value): name for name, value in inputs.items() if name in outside.originals
        }
        candidates = [*self._of_lines, *self._items, *(key for _line, key in self._keys)]
        originals = {names[id(value)]: value for value in candidates if id(value) in names}
        if others := [(line, key) for line, key in self._keys if id(key) not in names]:
            in_element = all_objects([element])
            for line, key in others:
                if id(key) in in_element or id(key) in outside.objects:
                    self.refusal = COPIED_KEY.format(line, type(key).__name__)
        in_row = Parts(parts_in(row))
        in_inputs = Parts(parts_in(inputs.values()))

        def is_detached(part: object) -> bool:
            # Two views of one array arrive as separate arrays.
            return part in outside.parts or part in in_inputs or in_row.has_view_of(part)

        return Aliases(originals, self._in_use, outermost(self._handed, is_detached))
