"""Finds what some code can read inside local modules. This search is slow, so only rare questions start it."""

import functools
import gc
from collections.abc import Callable
from types import CodeType, FunctionType, ModuleType

from rustray._base.model.atoms import ATOMS
from rustray._pickling.bindings import Bindings, is_code
from rustray._pickling.local_modules import origins
from rustray._pickling.local_modules.edits import Edit
from rustray._pickling.local_modules.nodes import Kind
from rustray._pickling.local_modules.scopes import Scope
from rustray._pickling.local_modules.writers import functions_around, writers_of, written_names

MAX_FUNCTIONS = 300
"""If code can reach more functions and classes, it counts as reading all variables of its modules."""
_MAX_OBJECTS = 100_000


class Reach:
    """The functions, variables and data that the code of a snapshot can reach.

    `start` adds that code to a search, which runs at the first question. If it finds too much, as in a large package,
    the `may_` methods return True.
    """

    def __init__(self, start: Callable[[Bindings], None]) -> None:
        self._start = start

    @functools.cached_property
    def _result(self) -> tuple[Bindings, set[int]] | None:
        """The search, and the ids of the data that it has met. None if there is too much."""
        bindings = Bindings(limit=MAX_FUNCTIONS)
        self._start(bindings)
        seen: set[int] = set()
        for variable in bindings.variables:  # the list grows during the loop
            # The search has already followed the attributes of a module.
            waiting = [] if isinstance(variable.value, ModuleType) else [variable.value]
            while waiting:
                if len(bindings.code) >= MAX_FUNCTIONS or len(seen) > _MAX_OBJECTS:
                    return None
                value = waiting.pop()
                if type(value) in ATOMS or id(value) in seen:
                    continue
                seen.add(id(value))
                node = origins.nodes.get(id(value))
                if is_code(value):
                    bindings.add(value)
                elif node is not None and node.kind is not Kind.OBJECT:
                    waiting += *node.state.parts(), *node.generators
                elif type(value) is FunctionType:  # of `functools.singledispatch`
                    waiting.append(vars(value)["registry"])
                else:
                    waiting += gc.get_referents(value)
        return bindings, seen

    def may_read(self, value: object) -> bool:
        return self._result is None or id(value) in self._result[1]

    def may_call(self, code: CodeType) -> bool:
        if self._result is None:
            return True
        return any(
            type(found) is FunctionType and found.__code__ == code for found in self._result[0].code.values()
        )

    def reached(self, classes: frozenset[type]) -> frozenset[type]:
        """Return those of the classes that the code may use."""
        if not classes or self._result is None:
            return classes
        return frozenset(cls for cls in classes if id(cls) in self._result[0].code)

    def needs_variable(self, edit: Edit, scope: Scope) -> bool:
        """Return whether the code reads a variable, and does not create its value itself when that is missing."""
        name = str(edit.key)
        if self._result is not None:
            return self._result[0].has_variable(edit.owner, name) and name not in self.written_names()
        is_declared = name in origins.nodes[id(edit.owner)].state.attributes
        return is_declared and not writers_of(name, functions_around(edit, scope))

    def written_names(self) -> set[str]:
        """Return what the code assigns, or nothing for a large package."""
        if self._result is None:
            return set()
        functions = [code for code in self._result[0].code.values() if type(code) is FunctionType]
        return set().union(
            *(written_names(code.__code__) for code in functions if code.__name__ != "__init__")
        )
