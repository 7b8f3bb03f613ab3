"""A cell whose loops are in the functions that it calls, in a real kernel."""

from __future__ import annotations

import ast
from typing import Any

import pytest

from tests.support import WAIT_S
from tests.support.notebook import Notebook

SCAN = """
import os, random, numpy as np
step, broken = "mine", ()
def trial(x):
    return 1 / (x not in (13,)) * x, os.getpid(), np.random.rand(), step
def scan(steps, offset=0):
    values = []
    for step in steps:
        rest = step + offset
        values.append(trial(rest))
    return values
"""


def value_of(notebook: Notebook, code: str) -> Any:
    shown = notebook.run(code)
    assert not shown.error, shown.error
    return ast.literal_eval(shown.value or "None")


@pytest.mark.parametrize("option", ["", "--seed 1", "--cache"])
def test_each_call_has_its_line_and_its_random_numbers(notebook: Notebook, option: str) -> None:
    value_of(notebook, SCAN)
    cell = f"%%remote --map {option}\nnp.random.seed(0)\na = scan([1, 2])\nb = scan([1, 2])\na + b"
    shown = notebook.run(cell)
    assert not shown.error and shown.card.count("(scan): ") == 2, shown
    values, pids, draws, steps = zip(*ast.literal_eval(shown.value or ""), strict=True)
    assert values == (1, 2, 1, 2) and set(steps) == {"mine"} and len(set(draws)) == 4
    assert value_of(notebook, "os.getpid()") not in pids
    assert [row[2] for row in value_of(notebook, cell)] == list(draws)


def test_an_error_and_the_debugger_show_the_function(notebook: Notebook) -> None:
    value_of(notebook, SCAN)
    shown = notebook.run("%%remote --map\nout = scan([1, 2, 3], offset=10)")
    assert "values.append(trial(rest))" in shown.error and "step=3" in shown.error, shown.error
    assert "local__" not in shown.error + shown.card
    cell = notebook.start("%debug")
    for line in "up", "p step, rest", "again", "up", "p rest, step", "q":
        notebook.client.get_stdin_msg(timeout=WAIT_S)
        notebook.client.input(line)
    text = notebook.finish(cell).text["stdout"]
    assert "(3, 13)" in text and "(13, 3)" in text, text
    assert value_of(notebook, "step, [name for name in globals() if 'local__' in name]") == ("mine", [])


def test_a_cell_may_define_its_function_and_await(notebook: Notebook) -> None:
    cell = f"%%remote --map\nimport asyncio{SCAN}await asyncio.sleep(0)\nscan([1])[0][1] != os.getpid()"
    assert value_of(notebook, cell) is True
