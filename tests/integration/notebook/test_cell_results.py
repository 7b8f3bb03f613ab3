"""The results of a cell reach the notebook: from a workspace, after a restart of the kernel, and from the disk."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

import rustray
from tests.support import eventually
from tests.support.notebook import OPEN, PATIENT, Notebook


@pytest.fixture(scope="module")
def notebook() -> Iterator[Notebook]:
    with contextlib.closing(Notebook()) as opened:
        ok(opened, f"{OPEN}\n{PATIENT}")
        yield opened


def ok(notebook: Notebook, source: str) -> str | None:
    shown = notebook.run(source)
    assert not shown.error and "UsageError" not in shown.text["stderr"], (shown.error, shown.text)
    return shown.value


def saved_variables(name: str) -> dict[str, object] | None:
    with contextlib.suppress(rustray.errors.RustRayError, IndexError):
        return rustray.runs(name)[0].variables
    return None


def test_a_workspace_keeps_its_variables_and_returns_those_of_the_option_o(notebook: Notebook) -> None:
    ok(notebook, "rate = 2")
    ok(notebook, "%%remote -w space\ninner = [rate]")
    assert "%rustray get inner" in notebook.run("inner").text["stderr"]
    assert "ZeroDivisionError" in notebook.run("%%remote -w space -o inner\ninner.append(3)\n1 / 0").error
    assert ok(notebook, "%%remote -w space -o total\nsum(inner)") == "5"
    assert ok(notebook, "inner, total") == "([2, 3], 5)"


def test_cells_survive_a_restart_and_then_the_end_of_their_cluster(
    notebook: Notebook, tmp_path: Path
) -> None:
    gate = notebook.make_gate(tmp_path / "gate")
    ok(notebook, "%%remote -b --name night\ngate.wait()\nweights = [3]")
    notebook.start("%%remote -w space --name day -o score\ngate.wait()\nscore = 2")
    gate.wait_for_waiters(2)
    notebook.restart(crash=True)
    gate.open()
    eventually(lambda: saved_variables("night") == {"weights": [3]})
    eventually(lambda: saved_variables("day") == {"score": 2})
    ok(notebook, f"{OPEN}\nrustray.shutdown()")
    ok(notebook, f"%rustray init --new --num-cpus 4\n{PATIENT}\n%rustray attach")
    assert ok(notebook, "score, 'weights' in globals()") == "(2, False)"
    assert ok(notebook, "%rustray get night\nweights") == "[3]"
