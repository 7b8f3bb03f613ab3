"""Writes the results of a loop as they arrive, if a second run of its cell begins anew.

Writing always would be simpler, and a failed loop would always look like the plain one. But `--resume` replays all
iterations. It would add rows to an older list or file twice, or read an array that the first attempt has changed. So
such a loop waits with its writes until all iterations have succeeded.

docs/internals/large-loops.md describes how the other processes free the written values.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Collection, Iterator
from typing import Any

from rustray._base.system.signals import delaying_interrupts
from rustray._base.text.hidden_names import is_hidden
from rustray._cells.kernel.replays import quoted
from rustray._cells.options import RemoteOptions
from rustray._loops.compiler.plan import LoopPlan
from rustray._loops.kernel.inputs.loop_inputs import LoopInputs
from rustray._loops.kernel.writes.phases import Phase
from rustray._loops.kernel.writes.replay import Replay, rows_of
from rustray._maps.loops.kind import LARGE_LOOP_BYTES
from rustray._maps.state import MISSING, MapState

PORTION_S = 0.2
"""After writing for this long, the kernel sends inputs, updates the card, and obeys the stop button."""
WAITING = "Over 1 GiB of results wait for the end of the loop. To write them as they arrive, {}."


def needed_change(
    plan: LoopPlan,
    inputs: LoopInputs,
    options: RemoteOptions,
    *,
    new: Collection[str],
    read_before: Collection[str],
) -> str:
    """Return what the user must change to get early writes, or "" if the loop has them.

    `new` are the `new_variables`. The cell needs the older values of `read_before` to reach its first iteration.
    """
    if options.background:
        return "run the cell without -b"
    if options.wanted:
        return "run the cell without -o"
    if any(map(is_hidden, plan.results)):
        return "write the comprehension as a `for` loop"
    if inputs.may_see_writes:
        return "loop over indexes, and not over a variable that the loop writes"
    older = {*plan.body.collected, *inputs.rules.inductions, *inputs.outputs}.difference(new)
    older.update(set(plan.body.written_names).intersection(read_before))
    if older:
        return (
            f"create {quoted(sorted(older))} above the loop in this cell, without a second name or a view: as a "
            'number, list, dict, array or table, as a file with the mode "w", or as np.memmap(..., mode="w+")'
        )
    if plan.records.code and plan.changes_rows:
        return "let its ordered lines only collect results, and move their other work below the loop"
    return ""


class EarlyWrites:
    """The early writes of one run. `step` follows each report of its job."""

    def __init__(self, state: MapState, replay: Replay, space: dict[str, Any]) -> None:
        self._state = state
        self._replay = replay
        self._space = space
        if replay.writes.phase is Phase.WAITING:
            state.loop.memory_advice = WAITING.format(replay.writes.needed_change)

    def step(self) -> bool:
        """Write some of the iterations before the first gap. Return whether more are ready. Raises their errors."""
        state = self._state
        originals = self._replay.originals
        assert originals is not None
        try:
            originals.follow(state)
        except Exception as error:
            state.fail(error)
            raise
        writes = self._replay.writes
        if originals.must_wait and writes.phase is Phase.EARLY:
            writes.wait("let the body change a copy of its input")
            state.loop.memory_advice = WAITING.format(writes.needed_change)
            state.set_written(state.loop.written, is_writing=False)
        if writes.phase is not Phase.EARLY:
            return False
        # Nothing could repair a half-written iteration. But a second interrupt must end an ordered line that hangs.
        with delaying_interrupts():
            try:
                if self._is_ready(state.loop.written):
                    rows = rows_of(state, state.layout.name, self._portion())
                    # Only a loaded row shows whether its iteration has changed its input.
                    rows = rows._replace(
                        records=itertools.takewhile(lambda _row: not originals.must_wait, rows.records)
                    )
                    with self._replay.measuring(state.elapsed_s):
                        self._replay.run_early(rows, self._space)
            except Exception as error:
                state.fail(error)
                raise
            finally:
                continues = state.layout.keeps_errors or not state.errors
                is_large = state.result_bytes >= LARGE_LOOP_BYTES
                state.set_written(self._replay.written, is_writing=is_large and continues)
        return self._is_ready(state.loop.written)

    def _is_ready(self, index: int) -> bool:
        state = self._state
        if index < len(state.values) and state.values[index] is not MISSING:
            return True
        return state.layout.keeps_errors and index in state.errors

    def _portion(self) -> Iterator[int]:
        deadline = time.monotonic() + PORTION_S
        for index in itertools.takewhile(self._is_ready, itertools.count(self._state.loop.written)):
            yield index
            if time.monotonic() > deadline:
                return
