"""Takes a value apart and puts it together again, along *paths* through its containers and attributes."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from rustray._integrations.registry import find_reducer
from rustray._pickling.hooks import reducers
from rustray._pickling.layouts import attributes_of, layout_of, set_attribute, special_method
from rustray._values.inventory import Role, role_of

type Path = tuple[Any, ...]
"""The keys, positions and `Attribute`s that lead to a part. `()` is the whole value."""
CONTAINERS = dict, list, tuple


@dataclass(frozen=True, slots=True)
class Attribute:
    name: str


def is_plain_class(kind: type) -> bool:
    """Return whether the instances are only their attributes, and no code of the class sees them in a pickle."""
    layout = layout_of(kind)
    if role_of(kind) is not Role.OPEN or layout.container or layout.has_own_pickle:
        return False
    if any(hasattr(kind, name) for name in ("__del__", "__getnewargs__", "__getnewargs_ex__")):
        return False
    has_own_new = special_method(kind, "__new__") is not object.__new__
    return not has_own_new and kind not in reducers and find_reducer(kind) is None


def steps_of(value: Any) -> dict[Any, object]:
    """Return the direct parts of a value by their steps. Raises TypeError if no path can lead through it."""
    kind = type(value)
    if kind in CONTAINERS:
        return dict(value if kind is dict else enumerate(value))
    if not is_plain_class(kind):
        raise TypeError(f"a path cannot lead through a {kind.__name__}")
    return {Attribute(name): part for name, part in attributes_of(value).items()}


def part_at(value: Any, path: Path) -> object:
    for step in path:
        value = steps_of(value)[step]
    return value


def with_parts(value: Any, parts: Mapping[Path, object]) -> Any:
    """Return a value with other parts. The objects on their paths are new. Raises LookupError and TypeError."""
    for path, part in parts.items():
        value = _with_part(value, path, part)
    return value


def _with_part(value: Any, path: Path, part: object) -> Any:
    if not path:
        return part
    kind: Any = type(value)
    steps = steps_of(value)
    steps[path[0]] = _with_part(steps[path[0]], path[1:], part)
    if kind in CONTAINERS:
        return steps if kind is dict else kind(steps.values())
    instance = object.__new__(kind)
    for attribute, item in steps.items():
        set_attribute(instance, attribute.name, item)
    return instance
