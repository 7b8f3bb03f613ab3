"""The advice for loops appears where it helps, and nowhere else."""

from __future__ import annotations

import multiprocessing
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from rustray._base.errors import OptionError, SerializationError
from rustray._base.model.options import TaskOptions
from rustray._base.model.runs import RunUsage
from rustray._cells.kernel.cell_inputs import names_in_inputs
from rustray._loops.compiler.names import BetterName
from rustray._loops.kernel.notes.handles import advising_on_handles
from rustray._loops.kernel.notes.idle_cpus import IdleCpus
from rustray._maps.loops.kind import LoopKind
from rustray._maps.records import Layout, Report, RunningElement
from rustray._maps.state import MapState
from rustray._pickling import serialize


def notes_for(
    inputs: int | None = 3,
    seconds: float = 60,
    *,
    better: BetterName | None = None,
    used_share: float = 1.0,
    **options: object,
) -> list[str]:
    state = MapState(Layout("sweep", inputs, kind=LoopKind("for x in xs")), started=0.0)
    state.recent_s.append(seconds)
    idle = IdleCpus(state, TaskOptions.build(options), lambda: 8, lambda: better)
    state.add_report(Report(usage=RunUsage(cpu_seconds=used_share, reserved_seconds=1.0)))
    idle.check()
    return state.notes


def test_a_long_loop_with_few_inputs_gets_advice() -> None:
    (note,) = notes_for()
    assert "3 inputs for 8 CPUs" in note and "--num-cpus" in note
    assert notes_for(inputs=4, seconds=6, better=BetterName("a name", None)) == []


@pytest.mark.parametrize(
    ("inputs", "done", "work_s", "idle_s", "inner", "advises"),
    [
        (1, 0, 0, 11, 32, True),
        (3, 2, 6, 11, 24, True),
        (3, 0, 0, 11, None, True),
        (3, 2, 6, 5, 24, True),
        (3, 2, 6, 3, 24, False),
        (6, 5, 6, 9, 24, False),
        (5, 0, 0, 11, 24, False),
        (3, 0, 0, 11, 4, False),
        (100, 99, 6000, 11, 24, False),
    ],
)
def test_idle_cpus_get_a_name_only_if_it_predicts_a_gain(
    *, inputs: int, done: int, work_s: float, idle_s: float, inner: int | None, advises: bool
) -> None:
    began_s = max(6, work_s / 8) if done else 0
    state: Any = SimpleNamespace(total=inputs, done=done, errors={}, recent_s=[1.0] * done, notes=[])
    state.note = state.notes.append
    idle = IdleCpus(state, TaskOptions(), lambda: 8, lambda: BetterName("a name", inner))
    for seconds in 0.1, idle_s:
        state.elapsed_s = began_s + seconds
        state.report = Report(running=[RunningElement(0, seconds, "")], usage=RunUsage(work_s=work_s))
        idle.check()
    assert bool(state.notes) == advises


def test_a_loop_that_does_not_use_its_share_gets_advice() -> None:
    (note,) = notes_for(inputs=4, num_cpus=2, _sets_threads=True, used_share=0.51)
    assert "4 inputs for 8 CPUs" in note and "--num-cpus" not in note


@pytest.mark.parametrize(
    "change",
    [
        {"inputs": 5},
        {"num_cpus": 2, "_sets_threads": True, "used_share": 0.9},
        {"inputs": None},
        {"seconds": 2},
        {"num_cpus": 2},
        {"num_gpus": 1},
        {"max_concurrency": 2},
    ],
)
def test_other_runs_get_no_advice_on_cpus(change: dict[str, Any]) -> None:
    assert notes_for(**change) == []


def test_a_handle_gets_advice_for_loops_whatever_its_name() -> None:
    with pytest.raises(OptionError, match=r"input table: .*object\. Open or create"), advising_on_handles():
        serialize(threading.Lock(), "input table")


def test_the_advice_for_a_special_object_stays() -> None:
    with pytest.raises(SerializationError, match="Manager"), advising_on_handles():
        serialize(multiprocessing.get_context("fork").Lock())


@pytest.mark.parametrize(
    "value", ["y ~ np.log(x)", (0, ("log", "y ~ np.log(x)")), {"formula": "y ~ np.log(x)"}]
)
def test_a_formula_among_the_inputs_names_variables(value: object) -> None:
    assert "np" in names_in_inputs([value])


@pytest.mark.parametrize("value", ["data", "data.csv", "~/data/a.csv", "the data is good", ("data", 1), 3])
def test_other_inputs_name_no_variables(value: object) -> None:
    assert names_in_inputs([value]) == set()
