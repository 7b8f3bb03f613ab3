"""Notices each change in what some code can read.

A variable that has another value is found by its identity, in about 50 ns. A value that can change in place is pickled
into a hash.
"""

from __future__ import annotations

import hashlib
import marshal
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import chain
from time import perf_counter
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any

from rustray._pickling.integrations import class_name
from rustray._pickling.integrations.random_numbers import is_generator
from rustray._pickling.integrations.registry import check_class
from rustray._pickling.serialization import modules
from rustray._pickling.serialization.bindings import ABSENT, ATOMS, Bindings, Variable, is_code, is_internal
from rustray._pickling.serialization.classes import is_pickled_by_value
from rustray._pickling.serialization.hooks import collecting
from rustray._pickling.serialization.pickler import DigestPickler

_UNCHANGING = frozenset(
    {
        "builtins.code",
        "builtins.object",
        "decimal.Decimal",
        "logging.Logger",
        "numpy.ufunc",
        "pathlib.PosixPath",
        "re.Pattern",
        "rustray._runtime.api.actors.ActorHandle",
        "rustray._runtime.client.objects.ObjectRef",
    }
)
"""The pickles of these values never change. The list only saves time."""
_PLAIN = frozenset(
    {
        "argparse.Namespace",
        "builtins.method",
        "collections.Counter",
        "collections.OrderedDict",
        "collections.defaultdict",
        "collections.deque",
        "functools.partial",
        "numpy.ndarray",
        "types.SimpleNamespace",
    }
)
"""The classes of libraries whose instances do not change themselves when they are read."""

Step = tuple[bool, Any]
"""Leads from a value to one of its parts: whether the part is an attribute, and its name, key or index."""


def is_constant(value: Any) -> bool:
    """Return whether a value is known not to change, and has no code in it."""
    kind = type(value)
    if kind is tuple or kind is frozenset:
        return set(map(type, value)) <= ATOMS
    if kind is BuiltinFunctionType:
        return isinstance(value.__self__, ModuleType)
    return kind in ATOMS or class_name(kind) in _UNCHANGING


class _Hasher(DigestPickler):
    """Hashes values one after another, and visits each object once. Code and `ignored` values add only their ids.

    With `is_plain`, so do the objects of libraries. The code that it meets is added to `bindings`.
    """

    def __init__(self, ignored: dict[int, object], is_plain: bool, bindings: Bindings | None = None) -> None:
        super().__init__(self)
        self._ignored = ignored
        self._is_plain = is_plain
        self._bindings = bindings

    def update(self, data: bytes | memoryview, /) -> None:
        self._hash.update(data)

    def digest(self, value: Any) -> bytes | None:
        """Return None if the value cannot be pickled."""
        self._hash = hashlib.sha1(usedforsecurity=False)
        if _is_long_and_flat(value):
            # A pickler remembers each text, which takes ten times as long. Later formats depend on reference counts.
            self._hash.update(marshal.dumps(value, 2))
            return self._hash.digest()
        try:
            with collecting():
                self.dump(value)
        except Exception:  # the snapshot reports this error if it matters
            return None
        return self._hash.digest()

    def reducer_override(self, value: Any) -> object:
        if value is int:
            return NotImplemented
        if is_code(value):
            if (
                issubclass(type(value), type)
                and id(value) not in self._ignored
                and is_pickled_by_value(value)
            ):
                check_class(value)
            if self._bindings is not None:
                self._bindings.add(value)
            return int, (self._name_of(value),)
        if id(value) in self._ignored or (self._is_plain and not _is_plain(type(value))):
            return int, (id(value),)
        return super().reducer_override(value)

    def _name_of(self, code: object) -> int:
        return id(code)


def _is_long_and_flat(value: Any) -> bool:
    if type(value) not in (list, dict, set) or len(value) < 1000:
        return False
    parts = chain(value, value.values()) if type(value) is dict else value
    return set(map(type, parts)) <= {int, float, str, bytes, bool, type(None)}


def _is_plain(kind: type) -> bool:
    return (
        class_name(kind) in _PLAIN
        or kind.__module__ == "__main__"
        or modules.find(kind.__module__) is not None
    )


def unpicklable_parts(value: Any, steps: tuple[Step, ...] = ()) -> Iterator[tuple[tuple[Step, ...], object]]:
    """Yield the parts that cannot be pickled, such as locks. An object of a library counts as a whole."""
    if type(value) in ATOMS or _Hasher({}, is_plain=False).digest(value) is not None:
        return
    parts: list[tuple[Step, object]] = []
    if isinstance(value, dict):
        parts = [((False, key), part) for key, part in value.items() if type(key) in ATOMS]
    elif isinstance(value, list | tuple):
        parts = [((False, index), part) for index, part in enumerate(value)]
    elif _is_plain(type(value)):
        parts = [((True, name), part) for name, part in getattr(value, "__dict__", {}).items()]
    # The limit ends a cycle.
    inner = [
        found for step, part in parts if len(steps) < 4 for found in unpicklable_parts(part, (*steps, step))
    ]
    yield from inner or [(steps, value)]


class Watch:
    """Records the state of all that a value can read. It keeps these objects alive.

    Parameters
    ----------
    value
        Usually a function. With the code of a `cell`, it is the dict of the cell's variables.
    ignored
        Objects whose changes do not count.
    is_plain
        Ignore changes inside the objects of libraries. A tokenizer or a table changes itself when it is read.
    in_worker
        Ignore the variables that have no value. Code may load one, as after `if model is None:`.
    on_hashed
        Is called with the name of a variable, and the seconds that its hash has taken.

    Attributes
    ----------
    unset
        The variables that `in_worker` ignores.
    """

    def __init__(
        self,
        value: Any,
        ignored: Sequence[object] = (),
        *,
        cell: CodeType | None = None,
        is_plain: bool = False,
        in_worker: bool = False,
        on_hashed: Callable[[str, float], None] = lambda _name, _seconds: None,
    ) -> None:
        self.bindings = bindings = Bindings()
        self._ignored = {id(one): one for one in ignored}
        self._is_plain = is_plain
        self._on_hashed = on_hashed
        self._generation = None if in_worker else modules.generation
        self._mutable: list[tuple[str, object]] = []
        self._digests: list[bytes | None] = []
        if cell is None:
            bindings.add(value)
        else:
            bindings.add_cell(cell, value)
        self._hash_first(None if cell else value)
        empty = [one for one in bindings.variables if one.value is None or one.value is ABSENT]
        self.unset = empty if in_worker else []
        ignored_variables = set(self.unset)
        namespaces = bindings.namespaces
        if (
            len(bindings.code) == 1
            and type(value) is FunctionType
            and len(empty) + 1 == len(bindings.variables)
        ):
            # The function has only its code. No code refers to it, so calls need not pay for its attributes.
            ignored_variables.update(
                one for one in bindings.variables if one.owner is value and type(one.key) is str
            )
            namespaces = []
        watched = (one for one in bindings.variables if one not in ignored_variables)
        self._readers = [(one.reader(), one.value, one) for one in watched]
        self._names = [[vars(owner), len(vars(owner)), _visible(vars(owner)), owner] for owner in namespaces]

    def _hash_first(self, root: object) -> None:
        hasher = _Hasher(self._ignored, self._is_plain, self.bindings)
        is_valid = True
        # A hash may find more code, and so the list of variables grows during this loop.
        for variable in chain([Variable({}, "the function", root)], self.bindings.variables):
            value = variable.value
            if is_constant(value) or is_code(value):
                continue
            self._mutable.append((variable.name, value))
            self._digests.append(hasher.digest(value))
            if self._digests[-1] is None:
                self._ignored |= {id(part): part for _steps, part in unpicklable_parts(value)}
                hasher = _Hasher(self._ignored, self._is_plain, self.bindings)
                hasher.digest(value)
                is_valid = False
        # A function such as a partial contains variables. A change should have the name of the variable.
        if not is_valid or (len(self._mutable) > 1 and self._mutable[0][1] is root):
            self._mutable.sort(key=lambda pair: pair[1] is root)
            self._digests = list(self._hash())

    def _digest(self, hasher: _Hasher, name: str, value: object) -> bytes | None:
        began = perf_counter()
        digest = hasher.digest(value)
        self._on_hashed(name, perf_counter() - began)
        return digest

    def _hash(self) -> Iterator[bytes | None]:
        hasher = _Hasher(self._ignored, self._is_plain)
        return (self._digest(hasher, name, value) for name, value in self._mutable)

    def change(self) -> str | None:
        """Return the name of a variable that has changed, or None."""
        for read, value, variable in self._readers:
            if read() is not value:
                return variable.name
        for row in self._names:
            if len(row[0]) != row[1]:
                namespace, _size, before, owner = row
                if names := _visible(namespace) ^ before:
                    return Variable(owner, min(names)).name
                row[1] = len(namespace)
        if self._mutable:
            # The hash of a value depends on the earlier values, so only the first difference counts.
            for (name, _value), before, now in zip(self._mutable, self._digests, self._hash(), strict=True):
                if now != before:
                    return name
        if self._generation is not None and self._generation != modules.generation:
            return "a reloaded module"
        return None


def hash_variables(bindings: Bindings) -> list[tuple[Variable, bytes | None]]:
    """Return each variable with its own hash. Unlike with a `Watch`, all changed variables can be found later."""
    # A hash may find more code, and so the list of variables grows during this loop.
    return [
        (variable, _Hasher({}, is_plain=False, bindings=bindings).digest(variable.value))
        for variable in bindings.variables
        if variable.value is not ABSENT and not is_generator(variable.value)
    ]


def has_changed(variable: Variable, digest: bytes | None) -> bool:
    return _Hasher({}, is_plain=False).digest(variable.reader()()) != digest


def _visible(namespace: Mapping[str, object]) -> set[str]:
    items = dict(namespace).items()
    return {name for name, value in items if not (is_internal(name) or issubclass(type(value), ModuleType))}


class _ContentHasher(_Hasher):
    def _name_of(self, code: object) -> int:
        return 0  # the variables of the code are hashed, too


def content_hash(function: object) -> bytes:
    """Return a hash of the code and the values that a function uses. Equal copies have the same hash."""
    watch = Watch(function)
    hasher = _ContentHasher(watch._ignored, is_plain=False)
    return b"".join(hasher.digest(variable.value) or b"" for variable in watch.bindings.variables)
