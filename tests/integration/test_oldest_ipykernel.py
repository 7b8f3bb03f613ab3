"""Output, cards, the stop button and restarts with the oldest supported version of ipykernel."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.notebook import OPEN, STOPPED, Notebook

FOLDER = Path(sys.prefix) / "ipykernel-6.29"
"""`./install.sh test all` installs it."""
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        not (FOLDER / "ipykernel").is_dir(), reason=f"ipykernel 6.29 is not installed in {FOLDER}"
    ),
]


@pytest.fixture(scope="module")
def notebook() -> Iterator[Notebook]:
    opened = Notebook(
        PYTHONPATH=os.pathsep.join(filter(None, [str(FOLDER), os.environ.get("PYTHONPATH", "")]))
    )
    try:
        assert "4 CPUs" in opened.run(OPEN).text["stdout"]
        assert opened.run("import ipykernel\nipykernel.__version__[:5]").value == "'6.29.'"
        yield opened
    finally:
        opened.close()


def test_output_of_overlapping_cells(notebook: Notebook, tmp_path: Path) -> None:
    gate = notebook.make_gate(tmp_path / "gate")
    first = notebook.run("%%remote -b --name first\nprint('first begins')\ngate.wait()\nprint('first ends')")
    gate.wait_for_waiters()
    notebook.run("@rustray.remote\ndef say(word, gate):\n    gate.wait()\n    print(word)\nlate = None")
    cell = notebook.start("late = say.remote('late', gate)")
    notebook.finish(cell)
    second = notebook.run("%%remote\nprint('second')\ngate.open()\n2")
    assert (second.text["stdout"], second.value) == ("second\n", "2")
    assert notebook.run("rustray.get([late, rustray_cells['first']])").text["stdout"] == ""
    notebook.wait_until(lambda: "first: done after" in first.card)
    notebook.wait_until(lambda: notebook.shown[cell].text["stdout"].endswith(") late\n"))
    assert first.text["stdout"] == "first begins\nfirst ends\n"


def test_displays_and_errors(notebook: Notebook) -> None:
    shown = notebook.run("%%remote\nfrom IPython.display import HTML\ndisplay(HTML('<b>rich</b>'))")
    assert shown.displays[0]["text/html"] == "<b>rich</b>"
    shown = notebook.run("%%remote\nx = 0\n1 / x")
    assert re.search(r"line 3\n-*>?\s+.*1 / x", shown.error), shown.error
    assert notebook.run("%%remote\ndef f(:").kind == "SyntaxError"
    assert "rustray/" not in notebook.run("rustray.get(5)").error
    assert (
        notebook.run("%%remote --map 'n in missing'\nn").error == "NameError: name 'missing' is not defined"
    )


def test_the_stop_button(notebook: Notebook) -> None:
    notebook.run("@rustray.remote\ndef long():\n    print('begins')\n    time.sleep(60)")
    for source, message in (
        ("rustray.get(long.remote())", re.compile(r"----> 1 rustray\.get\(long\.remote\(\)\)")),
        ("%%remote\nprint('begins')\ntime.sleep(60)", STOPPED),
    ):
        cell = notebook.start(source)
        notebook.read_text("begins")
        notebook.interrupt()
        shown = notebook.finish(cell)
        assert shown.kind == "KeyboardInterrupt" and message.search(shown.error)
        assert ".py" not in shown.error


def test_a_restarted_kernel_finds_its_cells(notebook: Notebook, tmp_path: Path) -> None:
    gate = notebook.make_gate(tmp_path / "gate")
    notebook.run("%%remote -b --name fit\ngate.wait()\n42")
    gate.wait_for_waiters()
    notebook.start("%%remote --name waited\ngate.wait()\n43")
    gate.wait_for_waiters(2)
    notebook.restart()
    notebook.run(OPEN)
    cell = notebook.start("%rustray attach")
    cards = notebook.finish(cell).cards
    before, fit, waited = cards.values()
    assert waited.startswith("waited: running for")
    assert before.startswith("first: done after") and fit.startswith("fit: running for")
    gate.open()
    assert (
        notebook.run("rustray.get([rustray_cells[name] for name in ('fit', 'waited')])").value == "[42, 43]"
    )
    notebook.wait_until(lambda: "fit: done after" in list(cards.values())[1])
