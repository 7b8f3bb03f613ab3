"""The code of the tutorial and of the how-to pages runs, and prints what the pages show.

A block marked `python` or `ipython` is code. A block marked `text` is the output of the code before it.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import folder_until_exit
from tests.support import ROOT, WAIT_S, run_program
from tests.support.notebook import Notebook

pytestmark = pytest.mark.slow

RESTART = "Now restart the kernel"
HOW_TO = sorted(page for page in (ROOT / "docs/how-to").glob("*.md") if page.stem != "ssh")  # see tests/ssh
HOW_TO.append(ROOT / "docs/models.md")


def cells_of(page: str) -> list[tuple[str, str]]:
    """Return the code and the output of each example."""
    return re.findall(r"^```i?python\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?", page, re.DOTALL | re.MULTILINE)


def test_the_tutorial(tmp_path: Path) -> None:
    before, after = (ROOT / "docs/tutorial.md").read_text(encoding="utf-8").split(RESTART)
    registry = folder_until_exit("rr-")  # `%rustray init` must not find the clusters of other tests
    notebook = Notebook(JPY_SESSION_NAME=str(tmp_path / "tutorial.ipynb"), RUSTRAY_RUNTIME_DIR=registry)

    def run(part: str) -> None:
        assert cells_of(part)
        for code, output in cells_of(part):
            shown = notebook.run(code)
            assert not shown.error and "UsageError" not in shown.text["stderr"], (code, shown)
            assert output in shown.text["stdout"], code

    try:
        run(before)
        notebook.restart()
        run(after)
    finally:
        notebook.close()


def test_the_page_on_workspaces(tmp_path: Path) -> None:
    pytest.importorskip("torch")
    registry = folder_until_exit("rr-")
    notebook = Notebook(JPY_SESSION_NAME=str(tmp_path / "models.ipynb"), RUSTRAY_RUNTIME_DIR=registry)
    try:
        for code, output in cells_of((ROOT / "docs/workspaces.md").read_text(encoding="utf-8")):
            shown = notebook.run(code)
            assert not shown.error and "UsageError" not in shown.text["stderr"], (code, shown)
            assert output in shown.text["stdout"], code
    finally:
        notebook.close()


@pytest.mark.parametrize("page", HOW_TO, ids=lambda page: page.stem)
def test_a_how_to_page(page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("OMP_NUM_THREADS", "CUDA_VISIBLE_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    cells = cells_of(page.read_text(encoding="utf-8"))
    assert cells
    if page.stem == "testing":
        (tmp_path / "test_page.py").write_text("\n".join(code for code, _output in cells))
        command = [sys.executable, "-m", "pytest", "-q", "test_page.py"]
        ran = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=2 * WAIT_S)
        assert ran.returncode == 0, ran.stdout + ran.stderr
        return
    printed = run_program("".join(f"{code}print(end='\\f')\n" for code, _output in cells), folder=tmp_path)
    for (code, output), actual in zip(cells, printed.split("\f")[:-1], strict=True):
        assert f"\n{output}" in f"\n{actual}", code  # on a slow machine, there can also be warnings
