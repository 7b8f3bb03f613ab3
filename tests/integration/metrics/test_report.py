"""Reports of real runs with planted problems.

A process may stall at any time. So the rules here need no share of the run, and no pause ends a burst. The unit tests
check these limits.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest

import rustray
from rustray.cli import main
from rustray.client import runs
from rustray.client.session import current
from rustray.errors import RustRayError
from rustray.metrics.runs import FunctionRun
from rustray.text import advice
from tests.support import Gate, eventually
from tests.support.notebook import Notebook

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def started() -> Iterator[None]:
    rustray.init(num_cpus=2, object_store_memory="64MiB")
    with pytest.raises(RustRayError, match="no task of this program"):
        rustray.report()
    yield
    rustray.shutdown()


@pytest.fixture
def cluster(started: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runs, "PAUSE_S", float("inf"))
    monkeypatch.setattr(advice, "SHARE", 0.0)
    monkeypatch.setattr(advice, "STRAGGLER_S", float("inf"))
    current().last_run()


def advised() -> dict[str, str]:
    return dict(rustray.report().advice)


def measured() -> FunctionRun:
    (function,) = current().last_run().functions.values()
    return function


@rustray.remote
def pause(seconds: float) -> None:
    time.sleep(seconds)


@rustray.remote
def look_up(key: int, table: object) -> int:
    return key


def test_a_healthy_run_gets_no_advice(cluster: None) -> None:
    rustray.get([pause.remote(0.01) for _ in range(20)])
    report = rustray.report()
    assert report.advice == [] and report.functions[0]["tasks"] == 20 and not report.is_running
    assert report.parts["code"] * report.workers > 0.15
    assert sum(report.parts.values()) == pytest.approx(report.seconds)


def test_tiny_tasks(cluster: None) -> None:
    rustray.get([look_up.remote(key, None) for key in range(5000)])
    assert "5,000 tasks of look_up()" in advised()["tiny tasks"]


def test_get_in_a_loop(cluster: None, tmp_path: Path) -> None:
    @rustray.remote
    def held(gate: Gate) -> None:
        gate.wait()

    gate = Gate(tmp_path / "gate")

    def open_during_get() -> None:
        if current().reactor.is_waited_for:
            gate.open()

    current().on_tick.append(open_during_get)
    try:
        for count in range(4):
            gate = Gate(tmp_path / f"gate{count}")
            rustray.get(held.remote(gate))
    finally:
        current().on_tick.remove(open_during_get)
    assert "4 tasks of held() ran one at a time" in advised()["get in a loop"]


@pytest.mark.parametrize("is_ref", [True, False])
def test_a_repeated_large_argument(cluster: None, is_ref: bool) -> None:
    table = {key: str(key) for key in range(30_000)}
    argument = rustray.put(table) if is_ref else table
    rustray.get([look_up.remote(key, argument) for key in range(12)])
    assert "pickling `table` for each of 12 tasks of look_up()" in advised()["repeated argument"]


def test_different_large_arguments_are_not_repeated(cluster: None) -> None:
    rustray.get([look_up.remote(key, np.full(100_000, key)) for key in range(8)])
    assert advised() == {}


def test_the_longest_task_and_element_are_named(cluster: None) -> None:
    @rustray.remote
    def outlast(number: int, began: float) -> None:
        if number == 4:  # it takes longer than all earlier tasks together, even if they have stalled
            time.sleep(0.3 + time.time() - began)

    began = time.time()
    rustray.get([outlast.remote(number, began) for number in range(4)])
    rustray.get(outlast.remote(4, began))
    assert measured().longest == f"outlast(4, {began})"
    began = time.time()
    rustray.map(
        lambda number: number == 4 and time.sleep(0.3 + time.time() - began), range(5), max_concurrency=1
    )
    assert (measured().longest, measured().tasks) == ("Element 4", 5) and rustray.report().kind == "map"


def test_spilling(cluster: None) -> None:
    @rustray.remote
    def large(number: int) -> np.ndarray:
        return np.full(16 << 20, number, np.uint8)

    refs = [large.remote(number) for number in range(8)]
    assert [values[0] for values in rustray.get(refs)] == list(range(8))
    assert "because the object store was full" in advised()["spilling"]


def test_an_import_in_a_task(cluster: None, tmp_path: Path) -> None:
    (tmp_path / "slow_module.py").write_text(
        "from rustray.worker.channel import running\nfrom tests.support import eventually\n"
        "eventually(lambda: (watch := running.get().stopwatch) and watch.costs.imports > 0.3)\n"
    )

    @rustray.remote
    def load(folder: str) -> None:
        __import__("sys").path.append(folder)
        __import__("slow_module")

    rustray.get(load.remote(str(tmp_path)))
    assert rustray.report().parts["imports"] > 0.1


def test_another_process_reads_the_report(cluster: None, capsys: pytest.CaptureFixture[str]) -> None:
    rustray.get([pause.remote(0) for _ in range(3)])
    job = rustray.get_runtime_context().get_job_id()
    command = ["report", "--address", current().info["socket"]]

    def functions() -> object:
        main([*command, "--json", "--job", job])
        return [
            (row["name"], row["tasks"])
            for row in json.loads(capsys.readouterr().out or "{}").get("functions", ())
        ]

    eventually(lambda: functions() == [("pause", 3)])
    assert main([*command, "--job", "ff"]) == 1 and "no task of job 000000ff" in capsys.readouterr().err


def test_cells_and_maps_of_a_notebook(notebook: Notebook) -> None:
    def report_after(source: str) -> str:
        assert not notebook.run(source).error
        return notebook.run("%rustray report").value or ""

    assert report_after("%%remote --name fit\n1 + 1").startswith("Cell fit: ")
    assert report_after("%%remote --map 'x in range(7)' -o squares\nx * x").startswith(
        "Map squares, 7 elements"
    )
    notebook.run("rustray.client.runs.PAUSE_S = 1e9")
    notebook.run("@rustray.remote\ndef f(): pass\nrustray.get(f.remote())")
    assert report_after("rustray.get([f.remote(), f.remote()])").startswith("2 tasks of f(): ")
    assert json.loads(notebook.run("%rustray report --json").text["stdout"])["kind"] == "tasks"
