"""Watches the state of a loop that none of its variables shows: local modules, and private attributes of classes.

It finds writes, which the notebook would never see, and fills, on which the workers must agree: see `_changes`.
"""

import ast
import itertools
from collections.abc import Collection, Iterable, Mapping
from types import FunctionType
from typing import Any

from rustray._changes.agreement import MAX_ENTRIES, Fills, fill_of, fills_of_memo
from rustray._changes.judge import Judgement, Verdict, judge, may_collect
from rustray._changes.program import Program
from rustray._changes.uses import Function
from rustray._pickling import copies
from rustray._pickling.local_modules import origins
from rustray._pickling.local_modules.baseline import changed_states
from rustray._pickling.local_modules.edits import AttributeEdit, ReplaceItems
from rustray._pickling.local_modules.nodes import Kind
from rustray._pickling.local_modules.own_changes import OwnChange, changes_since
from rustray._pickling.local_modules.writers import methods_of
from rustray._values.class_attributes import InternalAttributes, is_definition
from rustray._values.shared_data import SharedData, cells_of, data_in_modules
from rustray._values.watch import WatchedObject


class HiddenState:
    """The state at the start of a loop, except for the `private` modules and their submodules.

    `space` has the notebook's functions and classes, which may write to a module too.

    Attributes
    ----------
    loads
        The fills outside memos. Each later iteration may depend on them.
    """

    def __init__(self, private: Collection[str], space: Mapping[str, Any], body: ast.Module) -> None:
        self._private = tuple(f"{name}." for name in private)
        self._modules = copies.sent_modules()
        functions = [value.__code__ for value in space.values() if _is_function_of(space, value)]
        classes = (value for value in space.values() if isinstance(value, type) and is_definition(value))
        self._cells = tuple(cells_of(itertools.chain(functions, *map(methods_of, classes))))
        self._body = Function(body)
        self._start = changed_states()
        self.loads: Fills = {}
        self._new: Fills = {}
        self._memos: dict[str, _Memo] = {}
        self._data = []
        for data in data_in_modules(cells=self._cells):
            if self._has_no_baseline(data):
                if may_collect(data.name, Program(tuple(data.sources), self._body)):
                    self._data.append((data, WatchedObject(data.value)))
                elif data.is_only_filled:
                    self._add(data.label, data.value, Judgement(Verdict.MEMO, is_read=True))
        # What earlier work has filled here counts too. Otherwise the second run of a refused loop would pass.
        for layer in filter(None, (copy.layer for copy in copies.active_copies())):
            earlier = changes_since(layer.start, self._cells, self._body)
            self._add_changes(change for change in earlier if change.node in layer.scope.parents)

    @staticmethod
    def _has_no_baseline(data: SharedData) -> bool:
        node = origins.nodes.get(id(data.value))
        return node is None or node.kind is Kind.OPAQUE

    def written_in_modules(self) -> str:
        """Return a place that has got a write since the last call, such as "fits.failed", or ""."""
        changes = changes_since(self._start, self._cells, self._body) if self._modules else []
        if changes:
            # The loop may also call a function that a load has called. From now on, its writes count.
            self._start = changed_states()
        self._add_changes(changes)
        places = [
            str(change.place)
            for change in changes
            if change.verdict is Verdict.WRITE and change.place.module in self._modules
        ]
        for data, state in self._data:
            if state.has_changed():
                places.append(data.label)
                for layer in filter(None, (copy.layer for copy in copies.active_copies())):
                    layer.spoiled.add(getattr(data.owner, "__module__", data.owner.__name__))
        return next((place for place in places if not place.startswith(self._private)), "")

    def is_written(self, name: str, attributes: InternalAttributes) -> bool:
        """Return whether a class or a function has new private attributes that are no fills."""
        filled = attributes.filled(name)
        if not filled:
            return False
        changes = [change for change, _value in filled]
        judgements = judge(changes, [[Program(self._cells, self._body)]] * len(changes))
        for (change, value), judgement in zip(filled, judgements, strict=True):
            self._add(".".join(change.path), value, judgement)
        return any(judgement.verdict is Verdict.WRITE for judgement in judgements)

    def take_fills(self) -> Fills:
        """Return the fills since the last call."""
        for place, memo in self._memos.items():
            self._new |= fills_of_memo(place, memo.new_entries())
        fills, self._new = self._new, {}
        return fills

    def _add_changes(self, changes: Iterable[OwnChange]) -> None:
        for node, place, edit, verdict, is_read in changes:
            if place.module not in self._modules:
                continue
            judgement = Judgement(verdict, is_read)
            if isinstance(edit, AttributeEdit):
                self._add(str(place), edit.value, judgement)
            elif verdict is Verdict.MEMO or isinstance(edit, ReplaceItems):
                self._add(str(place), node.value, judgement)
            else:
                self._add(f"{place}[{edit.key!r}]", edit.value, judgement)

    def _add(self, place: str, value: object, judgement: Judgement) -> None:
        if place.startswith(self._private) or not judgement.is_read:
            return
        if judgement.verdict is Verdict.MEMO and isinstance(value, dict | list):
            self._memos.setdefault(place, _Memo()).update(value)
        elif judgement.verdict is Verdict.LOAD and value is not None and place not in self.loads:
            self.loads |= fill_of(place, value)
            self._new |= self.loads


class _Memo:
    """The entries of one memo that this worker has not reported yet."""

    def __init__(self) -> None:
        self._table: dict[object, object] | list[object] = {}
        self._length = -1
        self._reported: set[object] = set()

    def update(self, table: dict[object, object] | list[object]) -> None:
        self._table, self._length = table, -1

    def new_entries(self) -> list[tuple[object, object]]:
        table = self._table
        if len(table) == self._length or len(self._reported) >= MAX_ENTRIES:
            return []
        self._length = len(table)
        entries = table.copy().items() if isinstance(table, dict) else enumerate(table)
        new = (entry for entry in entries if entry[1] is not None and entry[0] not in self._reported)
        found = list(itertools.islice(new, MAX_ENTRIES))
        self._reported.update(key for key, _value in found)
        return found


def _is_function_of(space: Mapping[str, object], value: object) -> bool:
    return type(value) is FunctionType and value.__globals__ is space
