"""CVXPY: variables, parameters and constraints from different processes stay different.

CVXPY 1.10.0 identifies them by a number that each process counts from 1. It treats two variables with the same number
as one, and returns a wrong optimum.

The numbers must fit into 31 bits, so random numbers alone would collide now and then. Therefore:

1. Each process continues to count at a random number. So nearly all objects can keep their number in other processes.
2. A number is serialized with the process that has created it. If the number has another meaning in the receiver, the
   object gets a new number there. All its copies get the same one, and it has its old number again when it returns.
3. The counter skips the numbers of received objects.
"""

from __future__ import annotations

import copy
import os
import secrets
import threading
import weakref
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rustray._integrations import Reduced, Reducer, pickles_like, set_attributes
from rustray.stable import stable_name

if TYPE_CHECKING:
    from cvxpy import Problem
    from cvxpy.utilities.canonical import Canonical

_FIRST_NUMBERS = range(1 << 24, 1 << 30)

Origin = tuple[bytes, int]
"""The process that has created an object, and the object's number there."""


@dataclass
class _ForeignNumber:
    """The number of an object of another process. It exists as long as a copy of the object exists here."""

    origin: Origin
    number: int


class _Numbers:
    """Replaces CVXPY's counter. `get_id` reads and increases `count`."""

    def __init__(self, count: int) -> None:
        self._process = os.urandom(12)
        self._earlier = range(count)
        self._first = self._count = max(count, secrets.choice(_FIRST_NUMBERS))
        self._by_origin: weakref.WeakValueDictionary[Origin, _ForeignNumber] = weakref.WeakValueDictionary()
        self._by_number: weakref.WeakValueDictionary[int, _ForeignNumber] = weakref.WeakValueDictionary()

    @property
    def count(self) -> int:
        return self._count

    @count.setter
    def count(self, number: int) -> None:
        while number in self._by_number:
            number += 1
        self._count = number

    def origin_of(self, number: int) -> Origin:
        received = self._by_number.get(number)
        return (self._process, number) if received is None else received.origin

    def number_for(self, origin: Origin, owner: object) -> int:
        """Return the number of the received object `owner` in this process."""
        process, number = origin
        if process == self._process:
            return number
        received = self._by_origin.get(origin)
        if received is None:
            if number in self._earlier or self._first <= number <= self.count or number in self._by_number:
                number = self.count
                self.count += 1
            received = self._by_origin[origin] = self._by_number[number] = _ForeignNumber(origin, number)
        weakref.finalize(owner, id, received)  # keeps `received` as long as `owner`
        return received.number


_lock = threading.Lock()


def _numbers() -> _Numbers:
    # Not at the top: a worker calls `set_up_worker` during this import, so this file must be complete by then.
    from cvxpy.lin_ops import lin_utils

    with _lock:
        if not isinstance(lin_utils.ID_COUNTER, _Numbers):
            lin_utils.ID_COUNTER = _Numbers(lin_utils.ID_COUNTER.count)
        return lin_utils.ID_COUNTER


def set_up_worker() -> None:
    _numbers()


def find_reducer(kind: type) -> Reducer | None:
    from cvxpy import Problem
    from cvxpy.utilities.canonical import Canonical

    if not issubclass(kind, Canonical) or not pickles_like(kind, object):
        return None
    return _reduce_problem if issubclass(kind, Problem) else _reduce_node


def _reduce_node(node: Canonical) -> tuple[object, object, dict[str, object], None, None, object]:
    """Reduce an expression or a constraint without its caches, which contain numbers."""
    state = {
        name: value
        for name, value in vars(node).items()
        if not name.startswith("_lazy") and not name.endswith("__cache__")
    }
    origins = {name: _numbers().origin_of(state.pop(name)) for name in ("id", "constr_id") if name in state}
    return _node, (type(node), origins), state, None, None, set_attributes


@stable_name("cvxpy_node")
def _node(kind: type, origins: dict[str, Origin]) -> object:
    node: object = object.__new__(kind)
    numbers = _numbers()
    with _lock:
        vars(node).update({name: numbers.number_for(origin, node) for name, origin in origins.items()})
    return node


def _reduce_problem(problem: Problem) -> Reduced:
    """Reduce a problem without its compiled form. The values in its solution are stored by number."""
    make, arguments, state, *_rest = _reduce_node(problem)
    state |= {"_cache": type(problem._cache)(), "_solver_cache": {}}
    parts = {part.id: part for part in (*problem.variables(), *problem.constraints)}
    return make, arguments, (state, parts), None, None, _fill_problem


@stable_name("fill_cvxpy_problem")
def _fill_problem(problem: Problem, arrived: tuple[dict[str, object], dict[int, Canonical]]) -> None:
    state, parts = arrived
    set_attributes(problem, state)
    if problem._solution is not None and any(number != part.id for number, part in parts.items()):
        solution = problem._solution = copy.copy(problem._solution)
        for name in ("primal_vars", "dual_vars"):
            values = getattr(solution, name) or {}
            setattr(solution, name, {part.id: values[old] for old, part in parts.items() if old in values})
