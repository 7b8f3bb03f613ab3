"""A worker's copy of the variables that all elements of a map share, and the search for changes in it."""

from __future__ import annotations

import contextlib
import hashlib
import re
import time
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from types import FunctionType
from typing import Any

from rustray.integrations.cloudpickle import is_importable
from rustray.maps import streams
from rustray.maps.sent_variables import Sent, open_sent
from rustray.serialization import classes, collecting
from rustray.serialization.pickler import DigestPickler

FUNCTION = "the function"
"""The name of the only variable if the map has a function and not a cell."""
Build = Callable[[dict[str, Any]], Callable[[Any], object]]
"""Creates the function that runs an element, from the shared variables."""
CLASS_CHANGED = (
    "An element of the map has changed the class attribute `{}`. Later elements in the same worker see this change, so "
    "their values may depend on the number of workers. Keep this state in a variable or in an instance instead."
)
_IS_INTERNAL = re.compile(r"_\w+_|_abc_impl").fullmatch
"""Python and its enums keep their own caches in such attributes of a class."""


class SharedCopy:
    """One copy of the variables.

    Attributes
    ----------
    call: runs an element.
    streams: the random generators in the variables.
    load_s, check_s: the CPU seconds that the copy and the last search for changes have taken.
    """

    def __init__(self, sent: Sent, build: Build) -> None:
        began = time.thread_time()
        with streams.arriving() as self.streams, classes.recording() as self._updates:
            self._variables: dict[str, Any] = open_sent(sent)
        self.call = build(self._variables)
        self.load_s, self.check_s = time.thread_time() - began, 0.0
        self._digests: dict[str, bytes] = {}
        self._methods: dict[type, list[object]] = {}

    def restore_classes(self) -> None:
        """Other tasks may have brought other versions of the program's classes to this worker."""
        for update in self._updates:
            update()

    def watch(self) -> bool:
        """Record the state of the variables. Return whether changes can be found."""
        self._digests = self._digest()
        return all(digest for name, digest in self._digests.items() if "." not in name)

    def changes(self) -> tuple[str, ...]:
        """Return the first variable that has changed since `watch`, if any. Later digests depend on earlier ones."""
        now = self._digest()
        changed = tuple(name for name in now if now[name] != self._digests.get(name))[:1]
        if changed and "." in changed[0]:  # a worker has each class only once, so a fresh copy would not help
            self._digests = now
            warnings.warn(CLASS_CHANGED.format(changed[0]), RuntimeWarning, stacklevel=1)
            return ()
        return changed

    def _digest(self) -> dict[str, bytes]:
        began, digests = time.thread_time(), {}
        pickler = _Pickler({id(generator) for generator, _prepare in self.streams}, self._methods)
        # Code comes last, because it refers to the data. A change should be reported under the name of the data.
        for name, value in sorted(self._named(), key=lambda item: isinstance(item[1], FunctionType | type)):
            digests[name] = pickler.digest(value)
        for cls in list(self._methods):
            for name, value in list(vars(cls).items()):
                if not _IS_INTERNAL(name) and not hasattr(type(value), "__get__"):
                    digests[f"{cls.__qualname__}.{name}"] = pickler.digest(value)
        self.check_s = time.thread_time() - began
        return digests

    def _named(self) -> list[tuple[str, object]]:
        named: dict[str, object] = {}
        for value in self._variables.values():
            named |= _captured(value)
        # A running cell has new variables. If a function reads a new variable, the digest of the function changes.
        known = self._digests or named | self._variables
        return [
            item
            for item in (named | self._variables).items()
            if item[0] in known and not item[0].startswith("__")
        ]


def _captured(function: object) -> Iterator[tuple[str, object]]:
    """Yield the variables that have arrived with a function."""
    if isinstance(function, partial):
        yield from function.keywords.items()
        yield from _captured(function.func)
    elif isinstance(function, FunctionType) and not is_importable(function):
        yield from list(function.__globals__.items())
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # the variable has no value
                yield name, cell.cell_contents


class _Pickler(DigestPickler):
    """Hashes values one after another. It visits each object once, and ignores the states of the `generators`.

    `methods` keeps the first methods of each class, because an instance among the inputs can replace them with copies.
    """

    def __init__(self, generators: set[int], methods: dict[type, list[object]]) -> None:
        super().__init__(self)
        self._generators, self._methods = generators, methods

    def update(self, data: bytes | memoryview, /) -> None:
        self._hash.update(data)

    def digest(self, value: object) -> bytes:
        self._hash = hashlib.sha1(usedforsecurity=False)
        try:
            with collecting():
                self.dump(value)
        except Exception:  # the value can no longer be pickled, which also shows a change
            return b""
        return self._hash.digest()

    def reducer_override(self, value: Any) -> object:
        if id(value) in self._generators:
            return str, ()
        if issubclass(type(value), type) and classes.travels_by_value(value):
            # Its methods lead to the global variables that they use.
            kinds = FunctionType, classmethod, staticmethod, property
            methods: list[object] = [part for part in vars(value).values() if isinstance(part, kinds)]
            return list, (), None, iter(self._methods.setdefault(value, methods))
        return super().reducer_override(value)
