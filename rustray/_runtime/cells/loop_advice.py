"""The ways out for a loop that changes an object. The planner and the workers give the same advice."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from types import ModuleType

from rustray._runtime.cells.shared_parts import is_immutable

PRIVATE = (
    "If no iteration depends on what another has left in `{0}`, and you do not need its changes afterwards, "
    "add --private {0}"
)


def may_be_private(value: object) -> bool:
    """Return whether to advise `--private`. With it, a counter or a list of results would silently stay as it is."""
    return not (
        value is None or is_immutable(value) or isinstance(value, list | set | deque | ModuleType | Iterator)
    )


def for_changed_variable(name: str, value: object, *, has_results: bool) -> str:
    if isinstance(value, Iterator):
        return f"Read it in the `for` line, as in `for x, item in zip(xs, {name})`."
    if has_results and may_be_private(value):
        return PRIVATE.format(name)
    return (
        f"If `{name}` collects results, change it by its own name in the body of the loop, and not in a function. "
        "Use a line such as results.append(y), results[key] = y or total += y."
    )


def for_changed_input(name: str, *, has_results: bool) -> str:
    advice = f"Begin the body with {name} = copy.deepcopy({name}), and end it with results.append({name})."
    if has_results:
        advice += f" {PRIVATE.format(name)}"
    return advice
