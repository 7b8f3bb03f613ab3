"""Writes the results of a large loop while it runs, so that a sum of arrays needs memory for only some of them.

This is the one exception to "nothing is written after a failure", and so it has limits:

1. The loop runs in the foreground, has only simple writes, and sums arrays or fills an array.
2. It writes only into `new_variables`. So a failure damages nothing older, and each run of the cell begins anew.
3. The writes are in order, and end at the first failure. The stop button never takes effect inside them.

docs/internals/large-loops.md describes how the other processes free the written values.
"""

from __future__ import annotations

import ast
from collections.abc import Sequence
from typing import Any

from rustray._base.system.signals import delaying_interrupts
from rustray._runtime.cells.shared_parts import is_array, parts_in
from rustray._runtime.cells.snapshots import ChangedLater
from rustray._runtime.maps.records import LARGE_LOOP_BYTES
from rustray._runtime.maps.state import MISSING, MapState
from rustray._ui.notebook.loops.replay import Replay, rows_of, split_row
from rustray._ui.notebook.loops.syntax import write_of
from rustray._ui.notebook.variables.replays import quoted

WAITING = (
    "Over 1 GiB of results wait for the end of the loop. To sum or fill arrays as their results arrive, {}."
)


class EarlyWrites:
    """The early writes of one run. `step` follows each report of its job."""

    def __init__(self, state: MapState, replay: Replay, space: dict[str, Any]) -> None:
        assert replay.plan is not None
        self._state = state
        self._replay = replay
        self._space = space
        self._sums: set[str] = set()  # the texts of the writes that may add an array, as after `total = 0`
        self._uses_arrays = False
        self._searched = 0
        for text in replay.plan.records.lines:
            write = write_of(ast.parse(text).body[0])
            if write is None or isinstance(write.statement, ast.Expr):
                continue
            self._uses_arrays |= _is_or_has_array(space.get(write.root.id))
            if isinstance(write.statement, ast.AugAssign):
                self._sums.add(text)
        self._advice = self._needed_change()
        # Ordered lines hide their sums, and no `step` looks at the values of a background run.
        may_sum = replay.has_ordered_lines or (replay.is_in_background and self._sums)
        if self._advice and (self._uses_arrays or may_sum):
            state.set_memory_advice(WAITING.format(self._advice))

    def _needed_change(self) -> str:
        """Return what the user must change to get early writes, or ""."""
        replay = self._replay
        layout = self._state.layout
        if replay.is_in_background:
            return "run the cell without -b"
        if not layout.has_only_writes:
            return "run the cell without -o"
        if replay.has_ordered_lines:
            return "use only simple writes, such as total += image, and move the other lines below the loop"
        if replay.inputs and replay.inputs.live:
            return "loop over indexes, and not over a variable that the loop writes"
        if older := sorted(set(layout.collected or ()) - replay.new_variables):
            return (
                f"create {quoted(older)} above the loop in this cell, as a number, array, list or dict without a "
                'second name or a view. A memory map must be np.memmap(..., mode="w+")'
            )
        return ""

    def step(self) -> None:
        """Write the iterations before the first unfinished one. Raises the errors of the writes."""
        state = self._state
        if state.result_bytes < LARGE_LOOP_BYTES or not self._has_used_arrays():
            return
        if self._advice:
            state.set_memory_advice(WAITING.format(self._advice))
        elif state.errors:
            state.set_written(state.written, is_writing=False)
        else:
            stop = self._first_missing(state.written)
            with delaying_interrupts():
                try:
                    self._replay.run_early(rows_of(state, state.layout.name, stop), self._space)
                except Exception as error:
                    state.fail(error)
                    raise
                finally:
                    state.set_written(self._replay.written, is_writing=True)

    def _first_missing(self, index: int) -> int:
        values = self._state.values
        while index < len(values) and values[index] is not MISSING:
            index += 1
        return index

    def _has_used_arrays(self) -> bool:
        """Return whether the writes use up arrays. A list keeps its items, so writing them early would free nothing."""
        state = self._state
        if self._sums and not self._uses_arrays:
            first = len(state.layout.outputs) + 1
            rows = (state.value(index) for indices in state.order[self._searched :] for index in indices)
            self._uses_arrays = any(self._adds_array(row[first:]) for row in rows if row is not MISSING)
            self._searched = len(state.order)
        return self._uses_arrays

    def _adds_array(self, records: Sequence[Any]) -> bool:
        return any(text in self._sums and _was_array(values[-1]) for text, values in split_row(records))


def _was_array(operand: object) -> bool:
    return is_array(operand.then if type(operand) is ChangedLater else operand)


def _is_or_has_array(value: object) -> bool:
    return any(is_array(part) and not part.dtype.hasobject for part in parts_in([value]))  # type: ignore[attr-defined]
