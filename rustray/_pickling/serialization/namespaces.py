"""Lets the functions that arrive in a process of a pool share their global variables, as they do in the program.

Usually, each pickle of a function brings its own copies. Then a call would not see what the initializer has set.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextvars import ContextVar
from types import FunctionType
from typing import Any, TypeVar

from rustray._pickling.serialization.classes import is_pickled_by_value, reduce_class
from rustray._pickling.serialization.pickler import ByValuePickler, OnArrival

T = TypeVar("T")
Namespaces = dict[int, dict[str, object]]
"""Dicts of global variables, by their `id` in the program."""


class SharingPickler(ByValuePickler):
    """Writes pickles for `Receiver.load`. It adds the namespaces to `sent`, so that their ids stay unique."""

    def __init__(self, sent: Namespaces, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._sent = sent
        self._cells = {}
        self.globals_ref: dict[int, Any] = {}

    def reducer_override(self, value: Any) -> object:
        # Generated functions, such as those of SymPy, belong to no module. They keep their own variables.
        if type(value) is FunctionType and value.__globals__.get("__name__") in sys.modules:
            variables = self._sent[id(value.__globals__)] = value.__globals__
            module = {
                name: variables[name] for name in ("__name__", "__package__", "__file__") if name in variables
            }
            self.globals_ref[id(variables)] = OnArrival(_find_namespace, id(variables), module)
        elif issubclass(type(value), type) and is_pickled_by_value(value):
            # The methods in its last pickle have their own variables.
            return reduce_class(value, complete=True)
        return super().reducer_override(value)


_received: ContextVar[Namespaces] = ContextVar("namespaces")


def _find_namespace(number: int, module: dict[str, object]) -> dict[str, object]:
    return _received.get().setdefault(number, module)


class Receiver:
    """A process owns the variables that its initializer uses or a call assigns. All others arrive with each call."""

    def __init__(self) -> None:
        self._namespaces: Namespaces = {}
        # The variables that were not owned at the last load.
        self._arrived: dict[tuple[int, str], object] = {}

    def owned(self) -> dict[tuple[int, str], object]:
        return {key: value for key, value in self._items() if self._arrived.get(key, self) is not value}

    def load(self, unpickle: Callable[[], T], is_initializer: bool) -> T:
        owned = self.owned()
        _received.set(self._namespaces)
        try:
            return unpickle()
        finally:
            if not is_initializer:
                self._arrived = {key: value for key, value in self._items() if key not in owned}
            for (number, name), value in owned.items():
                self._namespaces[number][name] = value

    def _items(self) -> list[tuple[tuple[int, str], object]]:
        namespaces = self._namespaces.items()
        return [
            ((number, name), value)
            for number, variables in namespaces
            for name, value in variables.copy().items()
        ]
