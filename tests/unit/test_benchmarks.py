"""The published figures come from benchmarks/results.json, and the ratios mean what the pages say."""

from __future__ import annotations

import importlib
import json
import subprocess
import sys
from collections.abc import Iterator
from types import ModuleType

import pytest

from tests.support import ROOT

FOLDER = ROOT / "benchmarks"


@pytest.fixture
def report(monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    monkeypatch.syspath_prepend(FOLDER)
    yield importlib.import_module("report")
    del sys.modules["report"], sys.modules["rows"]


def measured(samples: dict[str, list[float]], version: str = "1.0") -> dict[str, object]:
    return {"version": version, "date": "D", "machine": "M", "busy_cores": 0, "samples": samples}


def test_the_pages_are_current(report: ModuleType) -> None:
    for path, text in report.pages(json.loads((FOLDER / "results.json").read_text())).items():
        assert path.read_text() == text, "Run `python benchmarks/compare.py --rounds 0`."


def test_the_page_shows_ratios_of_pairs_losses_and_load(report: ModuleType) -> None:
    samples = {
        "first_fits": {"rustray": [1, 2, 9], "loky": [2, 6, 9], "ray": [0.5]},
        "array_rows": {"rustray": [1], "pool": [4]},
        "one_by_one": {"rustray": [4000], "pool": [1000]},
        "idle_actors": {"rustray": [1.5]},
    }
    rows = {key: measured(sides) for key, sides in samples.items()}
    rows["first_fits"]["busy_cores"] = 1
    page = report.results_page(rows)
    assert "| 1 s | joblib 2 s; Ray 0.5 s | 2x | 1x to 3x | 3 | 1.0 |" in page
    assert "| 1 s | `Pool` 4 s | 4x |  | 1 |" in page
    assert "| 4,000/s | `Pool` 1,000/s | 4x |" in page
    assert "scikit-learn: Ray is **4 times** better, with 0.5 s against 2 s." in page
    assert "a chain of" not in page and "## Tasks that read variables" not in page
    assert page.count("Measured on D with RustRay 1.0: M.") == 1
    assert "Other programs used the machine during 1 of the rows" in page


def test_the_typical_cells_have_a_geometric_mean(report: ModuleType) -> None:
    samples = {"typical_csv": {"rustray": [4], "loky": [1]}, "typical_fits": {"rustray": [1], "loky": [1]}}
    page = report.results_page({key: measured(sides) for key, sides in samples.items()})
    assert "The geometric mean of these 2 ratios is **0.5x**. Without the best row, it is 0.25x." in page


def test_sleeps_and_estimates_are_named_and_stay_out_of_the_readme(report: ModuleType) -> None:
    keys = "wide_ode", "wide_ode_at_64", "wide_groups_at_64"
    results = {key: measured({"rustray": [12], "pool": [6]}) for key in keys}
    page = report.results_page(results)
    assert "estimated for 64 cores | 12 times | `Pool` 6 times | 2x |" in page
    assert "not speed-ups of real computations" in page and "speed-ups are estimated" in page
    assert report.readme_table(results) == report.readme_table({})


def test_the_readme_shows_both_rivals_and_the_worse_of_two_middle_pairs(report: ModuleType) -> None:
    samples = {"rustray": [1, 4], "usual_loky": [9], "loky": [6, 8], "pool": [7, 5], "plain": [3, 2]}
    results = {"line_long_forests": measured(samples)}
    assert "forests | 2 s | 4 s | 9 s | 5 s (`Pool`) |" in report.readme_table(results)


def test_the_readme_has_only_loops_of_four_seconds_or_more(report: ModuleType) -> None:
    table = report.readme_table(json.loads((FOLDER / "results.json").read_text()))
    plain_s = [float(line.split("|")[2].removesuffix(" s ")) for line in table.splitlines() if " s |" in line]
    assert 0 < len(plain_s) <= 8 and min(plain_s) >= 4


def test_rows_of_old_versions_have_their_own_heading(report: ModuleType) -> None:
    samples: dict[str, list[float]] = {"rustray": [4], "loky": [1]}
    results = {"typical_csv": measured(samples, "0.9.0"), "typical_fits": measured(samples, "0.10.0")}
    recent, older = report.results_page(results).split("## Figures of versions before 0.10")
    assert "| 0.10.0 |" in recent and "| 0.9.0 |" not in recent
    assert "| 0.9.0 |" in older and "| 0.10.0 |" not in older


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize(
    "rows",
    [
        "tiny_map",
        "cell_map,look_ups",
        "wait_loop,chain,stencil,metg",
        "million_tasks",
        "table_groups",
    ],
)
def test_workloads_run_on_rustray(rows: str) -> None:
    command = [sys.executable, str(FOLDER / "workloads.py"), "rustray", rows, "0.002"]
    lines = subprocess.check_output(command, text=True).splitlines()
    assert [line.split()[0] for line in lines] == rows.split(",")


@pytest.mark.slow
@pytest.mark.linux
def test_the_sides_of_an_example_run_in_turns() -> None:
    command = [sys.executable, str(FOLDER / "example_programs.py"), "images", "--pairs=2", "--size=0.05"]
    lines = subprocess.check_output(command, text=True).splitlines()
    sides = [line.split()[1] for line in lines if line.startswith("image_1080p")]
    assert sides == ["rustray", "one_core", "one_core", "rustray"]
