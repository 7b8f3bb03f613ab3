"""Ends the writes of a run: replays the rest, or leaves it for `%rustray get`. Both record what resume must know."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator
from typing import Any

from rustray._base.errors import OptionError, RustRayError
from rustray._base.text import counted
from rustray._cells.kernel.replays import is_complete, quoted
from rustray._cells.kernel.waiting import waiting_table
from rustray._cells.map_owner import saved_runs_of
from rustray._loops.compiler import guesses
from rustray._loops.kernel.writes.early_writes import EarlyWrites
from rustray._loops.kernel.writes.ordered import LateRefusal
from rustray._loops.kernel.writes.replay import EarlierRun, Replay, RunWrites, rows_of
from rustray._loops.kernel.writes.second_run import file_of, is_result, unwritten_with_files
from rustray._maps.loops.kind import loop_of
from rustray._maps.records import MAX_GAPS, Refusal, Status
from rustray._maps.state import MISSING, MapState
from rustray._maps.tracker import Conclusion
from rustray._runtime.client.session import current_or_none
from rustray._storage.durable.runs import save_written

UNWRITTEN = (
    "For {}, the files are written, but not the results. If the next run skips the inputs whose files exist, these "
    "results are lost. Loop over all inputs, with --resume."
)
MOVED_UP = "In a list, later items have moved up."


def raise_refusal(state: MapState) -> None:
    """Raise OptionError if a worker has found that a loop cannot run in parallel."""
    if state.report.status is Status.REFUSED:
        reasons = [note for note in state.report.notes if isinstance(note, Refusal)] or state.report.notes
        unchanged = "" if state.loop.written else "\nNothing is written to the notebook."
        raise OptionError(f"%%remote --map: {' '.join(reasons[:1])}{unchanged}")


def write_last_values(state: MapState, early: EarlyWrites, space: dict[str, Any]) -> None:
    """The job of a cell in the foreground has ended. Raises the errors of its writes, and OptionError."""
    if state.report.status is Status.REFUSED:
        return
    while early.step():
        pass
    if state in waiting_table(space).replays.waiting() and is_complete(state):
        _replay_rest(state, space, state.layout.name)


@contextlib.contextmanager
def ending_cell(state: MapState, replay: Replay, space: dict[str, Any]) -> Iterator[None]:
    """The block runs the job. Afterwards, the missing writes wait for `%rustray get`. Raises LateRefusal."""
    try:
        yield
    except BaseException as error:
        if warning := _postpone(state, replay, space, is_refused=isinstance(error, OptionError)):
            error.add_note(warning)
        raise
    else:
        if warning := _postpone(state, replay, space, is_refused=state.report.status is Status.REFUSED):
            state.set_resume_hint(state.resume_hint._replace(advice=[*state.resume_hint.advice, warning]))
    finally:
        if not (replay.is_in_background or state.is_success or state.report.status is Status.LEFT):
            _save_record(state, replay, space)


def _postpone(state: MapState, replay: Replay, space: dict[str, Any], *, is_refused: bool) -> str:
    """Return the warning about unwritten results, or ""."""
    replays = waiting_table(space).replays
    name = state.layout.name
    if state not in replays.waiting():
        return ""
    if is_refused and replay.written:
        replays.close(state, name, f"The loop {name} was refused, so its results may be wrong.")
        return ""
    if replay.written or replay.writes.has_failed:
        _note_partly_written(replay, space)
    if replay.originals is not None:
        replay.originals.outlast_cell(state)
    replay.postpone(rows_of(state, name, ()), space)
    has_results = any(is_result(space.get(variable)) for variable in loop_of(state).collected)
    if has_results and not (is_refused or replay.is_in_background):
        replay.unwritten = unwritten_with_files(state)
    return UNWRITTEN.format(counted(len(replay.unwritten), "finished iteration")) if replay.unwritten else ""


def replay_run(state: MapState, space: dict[str, Any], name: str) -> None:
    """Replay a run for `%rustray get`, once. Raises the errors of its writes, and OptionError."""
    raise_refusal(state)
    if state.report.written > state.loop.written:  # an earlier kernel has written early
        raise OptionError(str(state.problem))
    if not state.done and not is_complete(state):
        raise OptionError(
            f"%rustray get: {name} has no finished iteration, so there is nothing to write. To use the values of an "
            "earlier run, run its cell with --resume."
        )
    replay = _replay_of(state, space)
    try:
        _replay_rest(state, space, name)
    except Exception as error:
        if replay.writes.has_failed:
            state.loop.report_writes(Conclusion.of(state, error), are_written=False)
        raise
    finally:
        if replay.written or replay.writes.has_failed:
            _save_record(state, replay, space)


def gaps_text(state: MapState) -> str:
    """Return the sentence about the iterations without a value, or ""."""
    gaps = [index for index, row in enumerate(state.values) if row is MISSING]
    count = max(len(gaps), (state.total or 0) - state.done)
    if not gaps:
        return ""
    names = [state.name_of(index) for index in gaps[:MAX_GAPS]]
    if count > len(names):
        names.append(f"and {count - len(names):,} more")
    text = f"These iterations are missing: {'; '.join(names)}."
    return f"{text} {MOVED_UP}" if gaps[0] < state.done else text


def _replay_of(state: MapState, space: dict[str, Any]) -> RunWrites:
    replay = waiting_table(space).replays.of(state, EarlierRun())
    assert isinstance(replay, RunWrites)
    return replay


def _replay_rest(state: MapState, space: dict[str, Any], name: str) -> None:
    replays = waiting_table(space).replays
    replay = _replay_of(state, space)
    try:
        with replay.measuring(state.elapsed_s):
            replay.run(rows_of(state, name, range(state.loop.written, len(state.values))), space)
    except BaseException as error:
        if replay.damaged:
            _note_partly_written(replay, space)
        if isinstance(error, LateRefusal):
            # The cell of a plain loop removes these variables instead.
            if replay.damaged and state.has_ended:
                error.args = (f"{error} Do not use the present values of {quoted(replay.damaged)}.",)
            replays.close(state, name, str(error))
        raise
    replay.unwritten = []
    replay.assigned.clear()
    if state.is_success:
        replays.note_partly_written(replay.identity, ())
    else:
        _note_partly_written(replay, space)
    replays.close(state, name, f"The loop {name} has written its results already.")
    correction = Conclusion.of(state, None) if replay.writes.has_failed and replay.is_in_background else None
    state.loop.report_writes(correction, are_written=True)
    if replay.file_note:
        state.note(replay.file_note)
    if state.result_bytes:  # `rustray_cells` and the variables of `-o` keep the state
        state.drop_writes(range(state.loop.written, len(state.values)))


def _note_partly_written(replay: RunWrites, space: dict[str, Any]) -> None:
    """Let resume demand new variables. That would not help a file or a database, which `Written` covers."""
    if not isinstance(replay, Replay):  # only the plan shows which variables grow
        return
    inductions = replay.inputs.rules.inductions if replay.inputs else ()
    names = []
    for name in (
        replay.plan.growing.intersection([*replay.plan.body.collected, *inductions]) - replay.assigned
    ):
        value = space.get(name)
        is_database = replay.plan.has_database and not guesses.DATABASE_METHODS.isdisjoint(dir(type(value)))
        if is_result(value) and not is_database and file_of(value) is None:
            names.append(name)
    if replay.inputs and replay.has_changed_inputs:
        names += replay.inputs.sources
    waiting_table(space).replays.note_partly_written(replay.identity, names)


def _save_record(state: MapState, replay: RunWrites, space: dict[str, Any]) -> None:
    session = current_or_none()
    if session is not None and state.done and not session.link.lost_node:
        # This error must not hide that of the loop. The job reports a store that cannot be written.
        with contextlib.suppress(OSError, RustRayError):
            saved_runs_of(session)(functools.partial(save_written, state.run_id, replay.record(space)))
