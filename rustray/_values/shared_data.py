"""Finds the data that classes and local modules hold, and that code may change in place.

The baseline of a module shows the changes of the containers that its import has created: see `own_changes`. It does not
show those inside an array, or inside an object that the program has assigned later. A class of the notebook has none.
"""

from __future__ import annotations

import itertools
import pkgutil
from collections.abc import Collection, Iterator
from types import CodeType
from typing import Any, NamedTuple

from rustray._integrations.cloudpickle import by_identity, identity_of
from rustray._pickling import copies, modules
from rustray._pickling.local_modules.nodes import is_internal
from rustray._pickling.local_modules.own_changes import is_loaded_lazily, looks_like_memo
from rustray._pickling.local_modules.writers import (
    functions_in,
    may_change_in_place,
    methods_of,
    writers_of,
)
from rustray._values.inventory import Role, role_of


class SharedData(NamedTuple):
    """The attribute `name` of a class or a module. The `functions` of this `owner` may write it."""

    owner: Any
    name: str
    value: object
    functions: Collection[CodeType]

    @property
    def label(self) -> str:
        """Its name for the user, such as "config.TABLE"."""
        owner = self.owner
        if isinstance(owner, type) and owner.__module__ != "__main__":
            return f"{owner.__module__}.{owner.__qualname__}.{self.name}"
        return f"{owner.__name__}.{self.name}"

    @property
    def key(self) -> str:
        """The text with which `find_shared` finds it in another process. No variable has such a name."""
        is_sent = isinstance(self.owner, type) and self.owner.__module__ == "__main__"
        return f"{self.label} {identity_of(self.owner)}" if is_sent else self.label

    @property
    def is_cache(self) -> bool:
        name, functions = self.name, self.functions
        return looks_like_memo(name, self.value, functions) or is_loaded_lazily(name, functions, [name])


def find_shared(key: str) -> object:
    """Raises LookupError, AttributeError or ImportError."""
    label, _space, identity = key.partition(" ")
    return vars(by_identity[identity])[label.rpartition(".")[2]] if identity else pkgutil.resolve_name(label)


def received_classes() -> list[type]:
    """In a worker, return the notebook's classes that have arrived with the running code."""
    classes = (update.cls for copy in copies.active_copies() for update in copy.updates)
    return list({id(cls): cls for cls in classes if cls.__module__ == "__main__"}.values())


def data_in_class(cls: type) -> Iterator[SharedData]:
    return (SharedData(cls, name, value, methods_of(cls)) for name, value in _data_in(cls))


def data_in_modules(names: Collection[str] = ()) -> Iterator[SharedData]:
    """Yield the data of the running code's local modules that they may write, or that has one of these `names`."""
    for local in filter(None, map(modules.find, sorted(copies.sent_modules()))):
        text = local.source.text
        variables = modules.variables_of(local.module).values()
        classes = [
            part for part in variables if issubclass(type(part), type) and part.__module__ == local.name
        ]
        for owner in local.module, *classes:
            for name, value in _data_in(owner):
                is_written = may_change_in_place(text, name) and writers_of(name, functions_in(text))
                if is_written or name in names or type(value) is itertools.count:
                    yield SharedData(owner, name, value, functions_in(text))


def _data_in(owner: object) -> Iterator[tuple[str, object]]:
    for name, value in vars(owner).copy().items():
        is_data = role_of(type(value)) in (Role.OPEN, Role.CLOSED) and not hasattr(type(value), "__get__")
        if is_data and not is_internal(name):
            yield name, value
