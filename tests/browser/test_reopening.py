"""Outputs that arrive while the notebook is closed."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from rustray import clusters
from rustray.clusters import Cluster

from .lab import Lab
from .notebook import cell_with, kernel_is_ready, output_of, run_cell, write_notebook

pytestmark = pytest.mark.slow


CONNECT = "%load_ext rustray\n%rustray init --name reopened"
STEPS = """\
%%remote {options}
import time
from pathlib import Path
for step in range(3):
    while not Path(f"{name}{{step}}").exists():
        time.sleep(0.05)
    print("{name}", step)
{name} = 6 * 7
{name}"""


@pytest.fixture(scope="module")
def cluster(lab: Lab) -> Iterator[Cluster]:
    cluster = clusters.start("reopened", num_cpus=2)
    yield cluster
    cluster.stop()


def test_outputs_appear_when_the_notebook_is_opened_again(lab: Lab, page: Page, cluster: Cluster) -> None:
    folder = lab.notebooks / "reopening"
    folder.mkdir()
    background = STEPS.format(name="back", options="-b --num-cpus 0")
    waiting = STEPS.format(name="front", options="--num-cpus 0")
    write_notebook(folder / "again.ipynb", CONNECT, background, waiting)
    address = lab.page("reopening", "reopening/again.ipynb")
    page.goto(address)
    kernel_is_ready(page)
    run_cell(cell_with(page, "init --name"))
    for name in ("back", "front"):
        run_cell(cell_with(page, f"{name} = 6"))
        (folder / f"{name}0").touch()
        expect(output_of(cell_with(page, f"{name} = 6")).filter(has_text=f"{name} 0")).to_be_visible()

    page.goto("about:blank")
    for name in ("back", "front"):
        (folder / f"{name}1").touch()
    page.wait_for_timeout(2000)
    page.goto(address)
    for name in ("back", "front"):
        cell = cell_with(page, f"{name} = 6")
        for step in range(2):  # a progress card may be between the lines
            expect(output_of(cell).filter(has_text=f"{name} {step}")).to_be_visible()
        (folder / f"{name}2").touch()
        expect(output_of(cell).filter(has_text=f"{name} 2")).to_be_visible()
    expect(output_of(cell_with(page, "front = 6")).filter(has_text="42")).to_be_visible()
    expect(cell_with(page, "front = 6").locator(".jp-InputPrompt")).to_contain_text("[3]")
    expect(output_of(cell_with(page, "back = 6")).filter(has_text="done after")).to_be_visible()
