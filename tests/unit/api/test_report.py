"""The parts and the advice of a report, from planted measurements."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from rustray.api.report import NO_ADVICE, Report, export
from rustray.errors import OptionError
from rustray.metrics.runs import Costs, FunctionRun, Run, Stopwatch

CPUS = {"CPU": 4.0}


def run_of(total: float, workers: int = 4, kind: Any = "tasks", **measured: Any) -> Run:
    fields = {"name": "f", "is_actor": False, "resources": {"CPU": 1.0}, "costs": Costs(), **measured}
    return Run(kind, 100.0, 100.0 + total, {fields["name"]: FunctionRun(**fields)}, Costs(), workers)


TINY = {"tasks": 50_000, "tiny": 50_000, "seconds": 0.25}
REPEATED = {"tasks": 200, "seconds": 160.0, "repeats": 199, "repeated": ("`table`",)}
STRAGGLER = {"tasks": 21, "seconds": 19.0, "longest": "f(77)", "longest_s": 9.0}
LOOP = {"tasks": 20, "seconds": 9.0, "alone": 20, "alone_s": 9.5}


@pytest.mark.parametrize(
    ("run", "rule", "text"),
    [
        (
            run_of(2, **TINY),
            "tiny tasks",
            "1.94 s of 2 s went into handling 50,000 tasks of f(), which ran for only 5 µs",
        ),
        (run_of(2, **TINY, is_actor=True), "tiny tasks", "Pass a list of inputs to each call."),
        (
            run_of(41, **REPEATED, costs=Costs(unpickling=72.0)),
            "repeated argument",
            "18 s of 41 s went into unpickling `table` for each of 200 tasks of f(). Use rustray.map",
        ),
        (
            run_of(80, **REPEATED, packing=30.0),
            "repeated argument",
            "30 s of 1 min 20 s went into pickling `table`",
        ),
        (run_of(11, **STRAGGLER), "straggler", "f(77) took 9 s and the others 500 ms each"),
        (
            run_of(5, tasks=9, seconds=19.0, costs=Costs(on_disk=3 << 30)),
            "spilling",
            "3.0 GiB were written to disk",
        ),
        (run_of(10, 1, **LOOP), "get in a loop", "20 tasks of f() ran one at a time, for 9.5 s of 10 s"),
    ],
)
def test_each_cause_gets_its_advice(run: Run, rule: str, text: str) -> None:
    (advice,) = Report(run, CPUS).advice
    assert advice.rule == rule and text in advice.text


@pytest.mark.parametrize(
    "run",
    [
        pytest.param(run_of(10, tasks=400, seconds=39.0, longest_s=0.2), id="healthy"),
        pytest.param(run_of(60, tasks=400, seconds=100.0, longest_s=0.9), id="on a busy machine"),
        pytest.param(run_of(9, tasks=8, seconds=0.1, longest_s=0.02), id="workers start slowly"),
        pytest.param(
            run_of(9, tasks=40, seconds=33.0, longest_s=0.1, costs=Costs(imports=30.0)), id="imports"
        ),
        pytest.param(run_of(60, tasks=2000, tiny=2000, seconds=0.01), id="the program is slow"),
        pytest.param(run_of(0.0), id="nothing has finished"),
        pytest.param(run_of(1, tasks=900, tiny=900, seconds=0.001), id="few tiny tasks"),
        pytest.param(run_of(41, **REPEATED, costs=Costs(unpickling=2.0)), id="the argument loads quickly"),
        pytest.param(
            run_of(41, tasks=200, seconds=160.0, costs=Costs(unpickling=72.0)), id="different arguments"
        ),
        pytest.param(run_of(41, **REPEATED, packing=30.0), id="the program pickles while workers are busy"),
        pytest.param(
            run_of(10, **STRAGGLER | {"seconds": 38.0, "tasks": 99}), id="the long task started first"
        ),
        pytest.param(run_of(99, **STRAGGLER), id="the long task does not explain the idle time"),
        pytest.param(run_of(10, 1, **LOOP, resources={"CPU": 4.0}), id="a task needs the whole cluster"),
        pytest.param(run_of(10, 1, **LOOP, is_actor=True), id="an actor runs its calls in order anyway"),
    ],
)
def test_no_advice(run: Run) -> None:
    report = Report(run, CPUS)
    assert report.advice == [] and repr(report).endswith(NO_ADVICE)
    assert sum(report.parts.values()) == pytest.approx(report.seconds)


def test_the_parts_are_means_over_the_workers() -> None:
    costs = Costs(imports=2.0, unpickling=1.0, pickling=1.0, transfer=4.0, waiting=1.0)
    run = run_of(10, 2, tasks=9, seconds=12.0, costs=costs, packing=0.5)
    run.starting, run.own = 2.0, Costs(unpickling=0.5, transfer=0.25)
    assert Report(run, CPUS).parts == {
        "waiting": 2.25,
        "starting": 1.0,
        "imports": 1.0,
        "pickling": 2.0,
        "transfer": 2.25,
        "code": 1.5,
    }
    assert Report(run_of(10, 1, tasks=9, seconds=28.0), CPUS).workers == 3, "the calls of three actors"


def test_a_step_does_not_include_the_steps_inside_it() -> None:
    watch = Stopwatch()
    watch.add("pickling", 0.0, 1.0)
    watch.add("transfer", 2.0, 3.0)
    watch.add("imports", 3.0, 5.0)
    watch.add("unpickling", 2.0, 9.0)
    assert watch.total(20.0) == Costs(imports=2.0, unpickling=4.0, pickling=1.0, transfer=1.0)
    assert watch.total(4.0).seconds == 4.0


def test_json_and_html(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    report = Report(run_of(41, **REPEATED, name="<f>", costs=Costs(unpickling=72.0)), CPUS)
    assert not export(report, False, None) and export(report, True, None)
    plain = json.loads(capsys.readouterr().out)
    assert plain["advice"][0]["rule"] == "repeated argument" and plain["parts"]["pickling"] == 18.0
    assert export(report, False, str(tmp_path / "run.html"))
    page = (tmp_path / "run.html").read_text()
    assert "<code>table</code>" in page and "&lt;f&gt;" in page and "<f>" not in page
    assert "src=" not in page and "href=" not in page
    with pytest.raises(OptionError, match="Cannot write"):
        export(report, False, str(tmp_path / "no" / "run.html"))
