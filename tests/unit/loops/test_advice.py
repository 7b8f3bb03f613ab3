"""The advice for loops appears where it helps, and nowhere else."""

from __future__ import annotations

import multiprocessing
import threading
from typing import Any

import pytest

from rustray._base.errors import OptionError, SerializationError
from rustray._base.model.options import TaskOptions
from rustray._base.model.runs import RunUsage
from rustray._cells.kernel.cell_inputs import names_in_inputs
from rustray._loops.kernel.handles import advising_on_handles
from rustray._loops.kernel.idle_cpus import IdleCpus
from rustray._maps.loops.kind import LoopKind
from rustray._maps.records import Layout, Report
from rustray._maps.state import MapState
from rustray._pickling.serialization import serialize


def notes_for(
    inputs: int | None = 3,
    seconds: float = 60,
    *,
    has_inner_loop: bool = False,
    used_share: float = 1.0,
    **options: object,
) -> list[str]:
    state = MapState(Layout("sweep", inputs, kind=LoopKind("for x in xs")), started=0.0)
    state.recent_s.append(seconds)
    idle = IdleCpus(state, TaskOptions.build(options), count_cpus=lambda: 8, has_inner_loop=has_inner_loop)
    state.add_report(Report(usage=RunUsage(cpu_seconds=used_share, reserved_seconds=1.0)))
    idle.check()
    return state.notes


def test_a_long_loop_with_few_inputs_gets_advice() -> None:
    (note,) = notes_for()
    assert "3 inputs for 8 CPUs" in note and "--num-cpus" in note and "itertools.product" not in note
    (note,) = notes_for(inputs=4, seconds=6, has_inner_loop=True)
    assert "itertools.product" in note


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
