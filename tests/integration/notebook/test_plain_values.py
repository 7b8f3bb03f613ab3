"""Cells and loops give the values of plain Python, or an error, where a worker has other state than the notebook."""

from __future__ import annotations

import pytest

from tests.support.notebook import Notebook


def run(notebook: Notebook, cell: str) -> str | None:
    shown = notebook.run(cell)
    assert not shown.error, shown.error
    return shown.value


def error_of(notebook: Notebook, cell: str) -> str:
    """Return the error of a cell. IPython prints a refusal without a traceback."""
    shown = notebook.run(cell)
    return shown.error or shown.text["stderr"].partition("UsageError")[2]


@pytest.mark.parametrize("magic", ["%%remote", "%%remote --map"])
def test_a_list_in_the_order_of_a_set_is_refused(notebook: Notebook, magic: str) -> None:
    run(
        notebook, "words = set(map(str, range(50)))\ndef lengths(k): return [k * len(word) for word in words]"
    )
    error = error_of(notebook, f"{magic}\nout = [lengths(k) for k in (1, 2)]")
    assert "sorted(words)" in error and ("process-state" in error) == ("--map" in magic)
    run(notebook, "def total(k): return sum(k * len(word) for word in words)")
    assert run(notebook, f"{magic}\nout = [total(k) for k in (1, 2)]\nout") == "[90, 180]"


def test_a_set_with_the_same_order_is_allowed(notebook: Notebook) -> None:
    run(notebook, "pairs = {(1, 2), (3, 4)}\ndef firsts(k): return [k * a for a, _b in pairs]")
    assert run(notebook, "%%remote --map\nout = [firsts(k) for k in (1, 2)]\nout[0] == firsts(1)") == "True"
