"""Notebooks with the oldest supported versions of IPython, ipykernel and ipywidgets, which Google Colab has."""

from __future__ import annotations

import os
import re
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.support import ROOT, eventually, magics
from tests.support.notebook import OPEN, STOPPED, Notebook

FOLDER = Path(sys.prefix) / "colab"
"""`./install.sh test all` installs the packages there."""
PINS = dict(re.findall(r"^(\w+)==(.*)", (ROOT / "tests/colab-versions.txt").read_text(), re.MULTILINE))
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not FOLDER.is_dir(), reason=f"the versions of Colab are not installed in {FOLDER}"),
]


@pytest.fixture(scope="module")
def notebook() -> Iterator[Notebook]:
    opened = Notebook(
        PYTHONPATH=os.pathsep.join(filter(None, [str(FOLDER), os.environ.get("PYTHONPATH", "")]))
    )
    try:
        assert "4 CPUs" in opened.run(OPEN).text["stdout"]
        for module in ("IPython", "anywidget", "ipykernel", "ipywidgets", "traitlets"):
            assert opened.run(f"__import__({module!r}).__version__").value == repr(PINS[module.lower()])
        yield opened
    finally:
        opened.close()


def test_the_bounds_allow_these_versions() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for line in project["dependencies"] + project["optional-dependencies"]["notebook"]:
        wanted = Requirement(line)
        assert wanted.name not in PINS or PINS[wanted.name] in wanted.specifier, line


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
    assert re.search(r"line 3.*\n\s+1 / x", shown.error), shown.error
    assert notebook.run("%%remote\ndef f(:").kind == "SyntaxError"
    assert "rustray/" not in notebook.run("rustray.get(5)").error
    assert notebook.run("%%remote --map\nfor n in missing:\n    n").error.endswith(
        "NameError: name 'missing' is not defined"
    )


def test_a_shell_command_prints_no_warning(notebook: Notebook) -> None:
    shown = notebook.run("%%remote\n!echo hello")
    assert (shown.text["stdout"].strip(), shown.text["stderr"]) == ("hello", "")


def test_a_semicolon_hides_the_value(notebook: Notebook) -> None:
    assert notebook.run("%%remote\n1 + 1;").value is None


def test_a_map_names_its_failed_input(notebook: Notebook) -> None:
    shown = notebook.run(
        "%%remote --map -o inverses\nfor n in range(3):\n    print('element', n)\n    2 // n"
    )
    assert "2 of 3 done, 1 failed" in shown.card and "ZeroDivisionError" in shown.error
    assert "element 2" in shown.text["stdout"]
    assert notebook.run("rustray.map(abs, [-1, -2], progress=False)[1]").value == "2"


def test_a_stopped_map_says_once_what_was_stopped(notebook: Notebook) -> None:
    assert not notebook.run("%reload_ext rustray").error
    cell = notebook.start("rustray.map(lambda n: print('begins') or time.sleep(60), [1])")
    notebook.read_text("begins")
    notebook.interrupt()
    assert notebook.finish(cell).error.count("was stopped. Unfinished elements: 1 ") == 1


def test_a_profile(notebook: Notebook) -> None:
    def has_a_sample() -> bool:
        shown = notebook.run("%%remote --profile\ntime.sleep(0.2)")
        assert not shown.error
        return any("time.sleep" in data["text/plain"] for data in shown.displays)

    eventually(has_a_sample)


def test_widgets_are_serialized(notebook: Notebook) -> None:
    notebook.run("import ipywidgets\nbox = ipywidgets.VBox([ipywidgets.IntSlider(7)])")
    assert notebook.run("%%remote\nbox.children[0].value").value == "7"
    notebook.run("%%remote -o text\ntext = ipywidgets.Text('back')")
    assert notebook.run("text.value").value == "'back'"


def test_the_dashboard_sends_updates(notebook: Notebook) -> None:
    shown = notebook.run("%rustray dashboard")
    assert not shown.error
    model = shown.displays[0]["application/vnd.jupyter.widget-view+json"]["model_id"]
    notebook.announce_page(shown)
    notebook.run("rustray.get(rustray.remote(lambda: 1).remote())")
    notebook.read(
        lambda message: (
            message["content"].get("comm_id") == model
            and ["tables"] in message["content"]["data"]["buffer_paths"]
        )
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
        # IPython 7 shows the temporary file of a cell, whose name is a number.
        assert not re.search(r"\D\.py", shown.error)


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


def test_magics_give_the_results_of_the_kernel(notebook: Notebook, tmp_path: Path) -> None:
    magics.prepare(notebook, tmp_path)
    for code, result in (magics.MAGICS | magics.ONLY_IN_CELLS).items():
        magics.compare(notebook, code, result, in_function=False)
    for code, result in magics.MAGICS.items():
        magics.compare(notebook, code, result, in_function=True)
