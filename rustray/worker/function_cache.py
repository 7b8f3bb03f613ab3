"""The functions that a worker has received."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from rustray import serialization
from rustray.serialization import classes
from rustray.serialization.hooks import opened_files

FUNCTIONS_KEPT = 200


@dataclass(slots=True, eq=False)
class _Function:
    code: bytes
    name: str  # for messages
    class_keys: set[bytes] = field(default_factory=set)  # the scheduling classes that may still use it
    loaded: Callable[..., object] | None = None
    updates: list[classes.Update] = field(default_factory=list)  # of the classes that have arrived with it


class LoadedFunctions:
    """Keeps a function and the values that it captures until no client uses it, but at most `FUNCTIONS_KEPT` functions.

    Each lease begins with the code of its function, so the functions of the present leases are among them. Changes
    create a new dict, because the main thread may be reading the old one.
    """

    def __init__(self) -> None:
        self._functions: dict[bytes, _Function] = {}
        self._leases: dict[int, bytes] = {}
        """The function of each open lease."""
        self._has_changed = False
        self._switched = False

    def add(self, key: bytes, code: bytes, name: str, class_key: bytes, lease: int) -> None:
        """Add the pickled function `code` for a lease of the scheduling class `class_key`."""
        function = self._functions.get(key) or _Function(code, name)
        function.name = name
        function.class_keys.add(class_key)
        self._leases[lease] = key
        others = [item for item in self._functions.items() if item[0] != key]
        self._functions = dict([*others[1 - FUNCTIONS_KEPT :], (key, function)])

    def end_lease(self, lease: int) -> None:
        self._has_changed |= self._leases.pop(lease, None) is not None

    def forget(self, class_keys: Iterable[bytes]) -> None:
        """No client uses these scheduling classes."""
        unused = set(class_keys)
        for function in self._functions.values():
            function.class_keys -= unused
        self._has_changed = True

    def remove_unused(self) -> bool:
        """Remove the functions without a scheduling class and without a lease. Return whether there were any."""
        if not self._has_changed:
            return False
        self._has_changed = False
        before, leased = self._functions, set(self._leases.values())
        self._functions = {key: one for key, one in before.items() if one.class_keys or key in leased}
        return len(self._functions) < len(before)

    def named(self, name: str) -> Callable[..., object]:
        """Return the newest function with this name."""
        return self.load(next(key for key, one in reversed(self._functions.items()) if one.name == name))

    def switch(self) -> None:
        """Prepare for the tasks of another lease. They must see their own state of the program's classes."""
        self._switched = True
        classes.forget_order()

    def load(self, key: bytes) -> Callable[..., object]:
        function = self._functions[key]
        if function.loaded is None:
            count = opened_files.count
            with classes.recording() as updates:
                loaded: Callable[..., object] = serialization.deserialize(function.code)
            if opened_files.count != count:  # in the cache, the function would keep its files open
                return loaded
            function.loaded, function.updates = loaded, updates
        elif self._switched:
            for update in function.updates:
                update()
        self._switched = False
        return function.loaded
