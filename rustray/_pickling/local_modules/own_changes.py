"""Sorts the changes that code makes in the local modules of its worker. The driver does not see any of them.

A *cache* may stay in the worker, because the driver would compute the same values: a memo, or a lazily loaded model.
*Collected* data may not: a count, a list that grows, or ids that are handed out. Any other change is a setting, which
an iteration may make for itself. Names and bytecode show the difference: see `writers`.
"""

from __future__ import annotations

import dis
import functools
import itertools
import re
from collections.abc import Collection, Mapping
from types import CodeType, ModuleType
from typing import Any, NamedTuple

from rustray._base.system.modules import LAZY_IMPORT
from rustray._pickling import modules
from rustray._pickling.global_names import code_names
from rustray._pickling.local_modules import baseline
from rustray._pickling.local_modules.edits import AttributeEdit, Edit, difference
from rustray._pickling.local_modules.nodes import Kind, ObjectNode, ObjectState, is_internal
from rustray._pickling.local_modules.scopes import Path, Scope, scope_of
from rustray._pickling.local_modules.writers import (
    functions_around,
    functions_in,
    is_lazy,
    may_change_in_place,
    name_uses,
    writers_of,
)

CACHE_NAME = re.compile("cache|memo(?!ry)", re.IGNORECASE)
States = Mapping[ObjectNode, ObjectState]
"""A result of `baseline.changed_states`."""


class OwnChange(NamedTuple):
    """An edit of the object of a `node`. It `is_loading` if a lazy load has made it, or has happened meanwhile."""

    node: ObjectNode
    place: Path
    edit: Edit
    is_cache: bool
    is_collected: bool
    is_loading: bool


def whole_scope() -> Scope:
    return scope_of(frozenset(modules.recorded))


def changes_since(start: States) -> list[OwnChange]:
    present = baseline.changed_states()
    edits = []
    for node in {**start, **present}:
        before, now = start.get(node, node.state), present.get(node, node.state)
        if (
            before is not now
            and node in (scope := whole_scope()).parents
            and not scope.belongs_to_library(node)
        ):
            for edit in difference(node.value, before, now):
                if not _is_of_python(node, edit, before):
                    edits.append((node, scope.place_of(edit), edit, before, now))
    changed = {place.names[-1] for _node, place, *_rest in edits}
    return [_sorted(*entry, changed=changed) for entry in edits]


def _is_of_python(node: ObjectNode, edit: Edit, before: ObjectState) -> bool:
    """An import adds a submodule to its package, and the first use of a lazy import replaces its variable."""
    if node.kind is Kind.CELL or not isinstance(edit, AttributeEdit):
        return node.kind is Kind.CELL
    was_lazy = type(before.attributes.get(edit.key)) is LAZY_IMPORT
    return was_lazy or is_internal(edit.key) or issubclass(type(edit.value), ModuleType)


def _sorted(
    node: ObjectNode, place: Path, edit: Edit, before: ObjectState, now: ObjectState, *, changed: set[str]
) -> OwnChange:
    name = place.names[-1]
    functions = functions_around(edit, whole_scope(), with_constructors=True)
    is_loading = is_loaded_lazily(name, functions, changed)
    is_number = type(edit.value) in (int, float)
    old_length = len(before.items or ())
    collects = (is_number and is_counted(name, functions)) or (
        isinstance(now.items, dict) and counts_its_keys(now.items, old_length)
    )
    is_library = not modules.is_local(type(node.value).__module__) and node.kind is Kind.OBJECT
    if isinstance(edit, AttributeEdit):
        is_hidden = is_library and not place.is_public
        is_cache = bool(CACHE_NAME.search(name)) or is_hidden or (is_loading and not is_number)
    else:
        is_cache = looks_like_memo(name, node.value, functions) or (is_loading and not place.is_public)
        has_grown = len(now.items or ()) > old_length and (place.is_public or isinstance(node.value, list))
        collects |= has_grown and not is_cache
    return OwnChange(node, place, edit, is_cache and not collects, collects and not is_loading, is_loading)


def written_opaque(scope: Scope) -> list[ObjectNode]:
    """Return the counters, and the arrays in which a module counts. Only a hash shows their changes."""

    def is_written(node: ObjectNode) -> bool:
        name = scope.path_of(node).names[-1]
        text = modules.recorded[node.module].source.text
        return may_change_in_place(text, name) and is_counted(name, functions_in(text))

    return [node for node in scope.opaque if type(node.value) is itertools.count or is_written(node)]


def is_loaded_lazily(name: str, functions: Collection[CodeType], changed: Collection[str]) -> bool:
    """Return whether a function writes this name after a test such as `if _model is None`, of a `changed` name."""
    is_lazy_writer = any(is_lazy(code, functions) for code in writers_of(name, functions))
    users = (code for code in functions if not code_names(code).isdisjoint(changed))
    return is_lazy_writer and any(name_uses(code).tested.intersection(changed) for code in users)


def looks_like_memo(name: str, container: object, functions: Collection[CodeType]) -> bool:
    if CACHE_NAME.search(name):
        return True
    writers = writers_of(name, functions)
    if not isinstance(container, dict) or is_counted(name, functions):
        return False
    return name.startswith(("_", "<")) or any(_looks_up(code, name) for code in writers)


@functools.lru_cache(maxsize=1000)
def _looks_up(code: CodeType, name: str) -> bool:
    """Return whether a function has `key in name`, catches KeyError, or compares the result of `get` with None."""
    steps = list(dis.get_instructions(code))
    if "KeyError" in code.co_names or (
        "get" in code.co_names and any("NONE" in step.opname for step in steps)
    ):
        return True
    return any(
        first.argval == name and second.opname == "CONTAINS_OP" for first, second in itertools.pairwise(steps)
    )


def is_counted(name: str, functions: Collection[CodeType]) -> bool:
    return any(_counts(code, name) for code in writers_of(name, functions))


@functools.lru_cache(maxsize=1000)
def _counts(code: CodeType, name: str) -> bool:
    """Return whether a function has `name += 1` or `name[key] += 1`, or begins with `name = name + 1`."""
    uses = [
        (first.opname, second.opname)
        for first, second in itertools.pairwise(dis.get_instructions(code))
        if second.argval == name and second.opname.endswith("_GLOBAL")
    ]
    is_added = bool(uses) and uses[0][1] == "LOAD_GLOBAL" and ("BINARY_OP", "STORE_GLOBAL") in uses
    return is_added or name in name_uses(code).counted


def counts_its_keys(table: Mapping[Any, object], old_length: int) -> bool:
    """Return whether the new entries have their own positions, as after `ids[name] = len(ids)`.

    A memo of numbers may begin like this by chance, and so may a single entry.
    """
    new = list(itertools.islice(enumerate(table.items()), old_length, None))
    offsets = {
        value - at if type(value) is int and type(key) is not int else None for at, (key, value) in new
    }
    return len(new) > 1 and offsets in ({0}, {1})
