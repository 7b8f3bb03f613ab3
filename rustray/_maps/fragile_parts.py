"""Finds the *fragile* parts of a value: their pickle would silently lose something that the program has added."""

import sys
from collections.abc import Iterable
from types import FunctionType
from typing import Any

from rustray._pickling import deserialize, serialize
from rustray._pickling.layouts import dict_of, layout_of
from rustray._values.entries import of_types
from rustray._values.inventory import by_class, is_sent_with_code, objects_in
from rustray._values.overlaps import Overlaps


def fragile_among(objects: list[object], kinds: set[type]) -> list[object]:
    """Return the fragile functions and instances among some objects, which have these classes."""
    functions = of_types(objects, kinds & {FunctionType})
    instances = of_types(objects, set(filter(_chooses_its_attributes, kinds)))
    return [*filter(_reads_live_globals, functions), *filter(_loses_attribute, instances)]


def views_in(values: Iterable[object]) -> list[object]:
    """Return the arrays in these values that share memory with another part. Each copy would get its own."""
    objects = objects_in(values).values()
    return list(filter(Overlaps(objects).has_view_of, objects))


def _reads_live_globals(function: FunctionType) -> bool:
    """A copy would keep the values that the global variables have now."""
    module = sys.modules.get(function.__module__)
    return is_sent_with_code(function) and function.__globals__ is getattr(module, "__dict__", None)


@by_class
def _chooses_its_attributes(kind: type) -> bool:
    layout = layout_of(kind)
    return layout.has_own_pickle and layout.dict_descriptor is not None


@by_class
def _is_lost_by_name(_kind: type) -> dict[str, bool]:
    """Return what the copies of instances have shown so far."""
    return {}


def _loses_attribute(value: Any) -> bool:
    """Return whether a copy lacks an attribute, as after `table.name = path`.

    A private name, or a name that the class defines too, is a cache that the copy fills again.
    """
    kind = type(value)
    is_lost = _is_lost_by_name(kind)
    names = [name for name in dict_of(value) if not name.startswith("_") and not hasattr(kind, name)]
    if unknown := [name for name in names if name not in is_lost]:
        packed = serialize(value, "a result of a map")
        kept = dict_of(deserialize(packed.pickle, packed.buffers))
        is_lost |= {name: name not in kept for name in unknown}
    return any(is_lost[name] for name in names)
