"""Finds the parts of a value that the program can still reach, and may therefore change. Start with `held_paths`.

As in Python's garbage collector, an object is *held* if it has more references than the value itself explains. So a
view holds its array, and a column holds the block of its table. An object that hides its references makes its parts
look held, which is the safe side. A part that its pickle would damage counts as held too.
"""

import gc
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import compress
from operator import gt
from types import FunctionType
from typing import Any

from rustray._base.system.memory import without_garbage_collection
from rustray._base.system.modules import imported
from rustray._integrations import class_name
from rustray._maps.fragile_parts import fragile_among, views_in
from rustray._maps.value_paths import CONTAINERS, Attribute, Path, is_plain_class, steps_of
from rustray._pickling.layouts import dict_of
from rustray._values.encoding import MAX_PARTS
from rustray._values.entries import of_types
from rustray._values.inventory import Role, by_class, has_identity, reference_counts, role_of

type Objects = Mapping[int, object]
MAX_DEPTH = 8
"""The longest path. Each level costs a further search through its parts."""


@by_class
def _is_followed(kind: type) -> bool:
    """pandas shares the index and the types of a table with results such as `table.mean()`, and never changes them."""
    if (pandas := imported("pandas")) and issubclass(
        kind, (pandas.Index, pandas.api.extensions.ExtensionDtype)
    ):
        return False
    return kind is FunctionType or role_of(kind) not in (Role.VALUE, Role.CODE)


@by_class
def _is_array(kind: type) -> bool:
    return "numpy.ndarray" in map(class_name, kind.__mro__)


@by_class
def _is_tensor(kind: type) -> bool:
    return "torch.Tensor" in map(class_name, kind.__mro__)


def _referents(objects: list[Any], kinds: set[type]) -> list[Any]:
    """Return one entry for each reference that these objects have. The globals of a function are not its own."""
    referents = []
    if FunctionType in kinds:
        referents += [function.__closure__ for function in of_types(objects, {FunctionType})]
        objects = of_types(objects, kinds - {FunctionType})
    if array_kinds := set(filter(_is_array, kinds)):  # the collector does not enter an array
        for array in of_types(objects, array_kinds):
            if array.base is not None:
                referents.append(array.base)
            elif array.dtype.kind == "O":
                referents += array.__array__().ravel().tolist()
    return referents + gc.get_referents(*objects)


def _has_unseen_holder(value: Any) -> bool:
    """Return whether an array or a tensor may be held in a way that `_referents` does not show.

    The records of an array may contain objects. The views of a PyTorch tensor hold its memory in C++.
    """
    if _is_array(type(value)):
        return bool(value.dtype.hasobject and value.dtype.kind == "V")
    torch: Any = imported("torch")
    own, alone = value.untyped_storage(), torch.empty(1)
    count = torch._C._storage_Use_Count
    return bool(count(own._cdata) > count(alone.untyped_storage()._cdata))


class _Graph:
    """The `objects` in some values by id, without the `known` ones, and how many `references` each has among them.

    Each of the values has one reference from the caller's container.
    """

    def __init__(self, values: Iterable[object], known: Objects) -> None:
        self.objects: dict[int, object] = {}
        self.references: Counter[int] = Counter()
        self._kinds: set[type] = set()
        level = list(values)
        while kinds := set(filter(_is_followed, set(map(type, level)))):
            level = of_types(level, kinds)
            self.references.update(map(id, level))
            new = dict(zip(map(id, level), level, strict=True))
            for key in (new.keys() & self.objects.keys()) | (new.keys() & known.keys()):
                del new[key]
            self.objects |= new
            self._kinds |= kinds
            level = _referents(list(new.values()), kinds)

    def held(self, values: Iterable[object]) -> list[object]:
        """`values` are those of the constructor. Keeping them would add references."""
        counts = reference_counts(self.objects)
        objects = list(self.objects.values())
        held = list(compress(objects, map(gt, counts, map(self.references.__getitem__, self.objects))))
        if kinds := {kind for kind in self._kinds if _is_array(kind) or _is_tensor(kind)}:
            arrays = of_types(objects, kinds)
            held += filter(_has_unseen_holder, arrays)
            if len(arrays) > 1:
                held += views_in(values)
        return held + fragile_among(objects, self._kinds)


def _mutable_ids(values: Iterable[object], known: Objects) -> set[int]:
    objects = _Graph(values, known).objects
    return {key for key, value in objects.items() if has_identity(value)}


def _has_held_data(values: Iterable[object]) -> bool:
    held = _Graph(values, {}).held(values)
    return bool(held and _mutable_ids(held, {}))


def shared_objects(values: Iterable[object], copy: object) -> Objects:
    """Return the objects that a new copy has too. They belong to the process, and unpickling only looks them up."""
    own, others = _Graph(values, {}).objects, _Graph([copy], {}).objects
    return {key: own[key] for key in own.keys() & others.keys()}


def held_paths(parts: Mapping[Path, object], shared: Callable[[], Objects]) -> list[Path]:
    """Return the smallest parts that contain all held objects, and that share nothing with the rest.

    `parts` must have the caller's only references. `shared` returns their `shared_objects`.
    """
    with without_garbage_collection():
        if not _has_held_data(parts.values()):
            return []
        known = shared()
        graph = _Graph(parts.values(), known)
        held = _mutable_ids(graph.held(parts.values()), known)

        def is_free(part: object) -> bool:
            return held.isdisjoint(_mutable_ids([part], known))

        kept: dict[Path, object] = {}
        rest = []
        for path, part in _divided(parts, graph, is_free, held):
            if is_free(part):
                rest.append(part)
            else:
                kept[path] = part
        is_separate = _mutable_ids(kept.values(), known).isdisjoint(_mutable_ids(rest, known))
        return list(kept if is_separate else parts)


def _divided(
    parts: Mapping[Path, object], graph: _Graph, is_free: Callable[[object], bool], held: set[int]
) -> Iterator[tuple[Path, object]]:
    """Replace each short container or object that has a held part by its items or attributes."""
    for path, part in parts.items():
        steps = _steps_if_replaceable(part, graph, held) if len(path) < MAX_DEPTH else {}
        if steps and not is_free(part):
            yield from _divided({(*path, step): item for step, item in steps.items()}, graph, is_free, held)
        else:
            yield path, part


def _steps_if_replaceable(part: Any, graph: _Graph, held: set[int]) -> dict[Any, object]:
    """Return the steps into a short container or object, unless something could tell it from a new one."""
    if type(part) in CONTAINERS:
        shells, count = [part], len(part)
    elif is_plain_class(type(part)):
        shells, count = [part, dict_of(part)], len(dict_of(part))
    else:
        return {}
    if count >= MAX_PARTS or any(id(shell) in held or graph.references[id(shell)] > 1 for shell in shells):
        return {}
    steps = steps_of(part)
    return steps if set(map(type, steps)) <= {str, int, Attribute} else {}
