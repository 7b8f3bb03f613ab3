"""The curves of cells in a real kernel: on their cards, in the dashboard's data, and in their saved runs."""

from __future__ import annotations

import html
import re
from pathlib import Path

from tests.support.notebook import Notebook
from tests.support.ssh_server import also_over_ssh

TRAIN = """%%remote {}
def train():
    losses = []
    while not gate.path.exists():
        losses.append(1 / (1 + len(losses)))
        print("step")
        time.sleep(0.1)
    losses.append(77.0)
train()
"""
LAST_NUMBERS = """
from rustray._base.model.previews import Preview
from rustray._storage.durable.runs import RunStore
saved = RunStore.here().find(rustray.runs("small")[0].id)
{name: curve[-1][1] for name, curve in Preview.unpack(saved.state.details.preview).curves.items()}
"""


def plotted(page: str) -> list[str]:
    return [html.unescape(name) for name in re.findall(r'aria-label="([^"]*) against index', page)]


def wait_for_plots(notebook: Notebook, names: list[str]) -> None:
    notebook.read(lambda message: plotted(message["content"].get("data", {}).get("text/html", "")) == names)


@also_over_ssh("notebook")
def test_a_printing_cell_plots_its_list_until_it_has_succeeded(notebook: Notebook, tmp_path: Path) -> None:
    gate = notebook.make_gate(tmp_path / "gate")
    cell = notebook.start(TRAIN.format("--name small"), cell_id="training")
    wait_for_plots(notebook, ["losses"])
    gate.open()
    (page,) = notebook.finish(cell).html.values()
    assert "done after" in page
    assert plotted(page) == []
    assert "Open its page" in page


def test_a_saved_run_has_the_end_of_its_curves(notebook: Notebook, tmp_path: Path) -> None:
    gate = notebook.make_gate(tmp_path / "gate")
    notebook.run(TRAIN.format("-b --name small"))
    wait_for_plots(notebook, ["losses"])
    gate.open()
    notebook.run("%rustray get small")
    assert notebook.run(LAST_NUMBERS).value == "{'losses': 77.0}"


def test_a_workspace_has_curves_and_a_stop_keeps_them(notebook: Notebook, tmp_path: Path) -> None:
    notebook.make_gate(tmp_path / "gate")
    cell = notebook.start(TRAIN.format("-w pair --ranks 2"))
    wait_for_plots(notebook, ["losses"])
    notebook.interrupt()
    (page,) = notebook.finish(cell).html.values()
    assert plotted(page) == ["losses"]
