"""The errors and notes of loops that need a kernel and workers. Their rules have unit tests."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.loops import run_fresh
from tests.support.notebook import Notebook


def test_no_value_of_a_loop_with_a_scratch_file_is_reused(notebook: Notebook, tmp_path: Path) -> None:
    setup = f"import pathlib\npath = pathlib.Path({str(tmp_path / 'input.txt')!r})"
    cell = "ys = []\nfor i in range(6):\n    size = path.write_text(str(i))\n    ys.append(path.read_text())"
    for _attempt in range(2):
        shown = run_fresh(notebook, cell, line="%%remote --map --name scratch --cache --resume", setup=setup)
        assert "input.txt and then read it" in shown.text["stderr"]
        assert notebook.run("ys, rustray_cells['scratch']._state.saved_s").value == "([], 0.0)"


def test_a_command_does_not_run_without_a_variable_of_a_loop(notebook: Notebook) -> None:
    loop = "for k in range(2):\n    if k == 0:\n        folder = 'results'"
    command = "!echo cleaning $folder/tmp"
    run_fresh(notebook, loop)
    lines = "", "%%remote\n", "%%remote --map 'x in [1]'\n", f"%%remote --map\n{loop}\n    "
    for above in lines:
        shown = notebook.run(above + command)
        assert "$$folder" in shown.error, above
        assert "cleaning /tmp" not in shown.text["stdout"]


@pytest.mark.parametrize("name", ["--name ratios", ""])
def test_force_keeps_the_values_if_the_repair_collects_the_bad_inputs(notebook: Notebook, name: str) -> None:
    head = "ratios, failed = [], []\nfor x in [1, 0, 4]:\n"
    run_fresh(notebook, f"{head}    ratios.append(1 / x)", line=f"%%remote --map {name}")
    fixed = f"{head}    try:\n        ratios.append(1 / x)\n    except ZeroDivisionError:\n        failed.append(x)"
    shown = notebook.run(f"%%remote --map {name} --resume\n{fixed}")
    assert "use --resume force" in shown.error + shown.text["stderr"]
    assert "Resumed 2 values" in notebook.run(f"%%remote --map {name} --resume force\n{fixed}").card
    assert notebook.run("ratios, failed").value == "([1.0, 0.25], [0])"


def test_each_kind_of_remote_cell_names_a_lost_setting(notebook: Notebook) -> None:
    run_fresh(notebook, "import msgspec", line="")
    bodies = "\nmsgspec.__name__", " --map 'x in [1]'\nmsgspec.__name__", " --map\nfor x in [1]: str(msgspec)"
    for number, body in enumerate(bodies):
        notebook.run(f"msgspec.option_{number} = 1")
        (note,) = notebook.run(f"%%remote{body}").text["stderr"].splitlines()
        assert f"`msgspec.option_{number}` stays in the notebook" in note
    shown = notebook.run("%%remote --map\nmsgspec.above = 1\nfor x in [1]: str(msgspec)")
    assert "`msgspec.above` stays in the notebook" in shown.text["stderr"]
