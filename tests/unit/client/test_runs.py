"""Which tasks belong to a run."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from rustray.client import runs
from rustray.wire.messages.client_node import RunMeasured
from tests.support.leases import Bench, numbers


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    monkeypatch.setattr(runs, "PAUSE_S", float("inf"))
    made = Bench()
    made.worker()
    yield made
    made.close()


def run_task(bench: Bench, seconds: float = 0.5) -> None:
    bench.workers[0].answer(*numbers(bench.submit()), seconds=seconds)


def last(bench: Bench) -> tuple[str, int, bool]:
    bench.backend.metrics.report()
    run = bench.session.runs.last()
    return run.kind, run.functions["f"].tasks, run.is_running


def test_a_pause_or_a_report_ends_a_burst(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    assert bench.session.last_run() is None
    for count in (1, 2):
        run_task(bench)
        assert last(bench) == ("tasks", count, False)
    assert bench.session.last_run().functions["f"].tasks == 2
    monkeypatch.setattr(runs, "PAUSE_S", -1.0)
    for _ in range(2):
        run_task(bench)
        assert last(bench) == ("tasks", 1, False)


def test_a_burst_continues_while_it_has_a_task(bench: Bench) -> None:
    run_task(bench)
    long = numbers(bench.submit())
    bench.session.runs.cut()
    assert last(bench) == ("tasks", 1, True)
    bench.workers[0].answer(*long)
    run_task(bench)
    assert last(bench) == ("tasks", 3, False)


def test_a_cell_is_a_run_of_its_own(bench: Bench) -> None:
    run_task(bench)
    bench.session.runs.begin("cell", bench.target, 2.0)
    run_task(bench)
    run = bench.session.last_run()
    assert last(bench) == ("cell", 1, False) and run.ended - run.began > 1.99


def test_only_changes_are_sent_to_the_head(bench: Bench) -> None:
    run_task(bench, 1e-6)
    last(bench)
    last(bench)
    (message,) = [one for one in bench.to_node.receive() if isinstance(one, RunMeasured)]
    function = message.run.functions["f"]
    assert (message.job, function.tiny, function.alone) == (1, 1, 0), (
        "the program has not waited for the task"
    )
