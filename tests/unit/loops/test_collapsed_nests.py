"""A nest with two names gives the variables of plain Python: as one pool, or else with its outer loop in parallel."""

import collections
import textwrap
import time

import pytest

from rustray._base.errors import OptionError
from rustray._loops.kernel.collapse import run
from tests.support import hostile_nests
from tests.support.loops import assert_equal_variables, described
from tests.support.loops_in_process import LocalNotebook

SETUP = """
import os, random, time
from collections import defaultdict
from sklearn.linear_model import Ridge
X, history, buffer = np.arange(6.0).reshape(3, 2), [], np.zeros(2)
def load(a): return X * (a + 1)
def with_scale(b): return solve(scale * b)
def record(row): history.append(row)
def propose(): return len(history)
def refill(a):
    buffer[:] = a
    return buffer
def count_in(options):
    options["n"] += 1
    return solve(options["n"])
def scan(a, folds=3):
    if a == 1:
        return []
    rows = []
    for b in range(folds):
        rows.append(solve(a + b))
    return rows
"""


def nest(above="", body="row.append(solve(a + b))", below="out.append(row)", top="", inner="range(3)"):
    lines = f"{above}\nrow = []\nfor b in {inner}:\n{textwrap.indent(body, '    ')}\n{below}"
    return f"out = []\n{top}\nfor a in range(3):\n{textwrap.indent(lines, '    ')}"


def around(block, other=""):
    lines = f"row = []\n{block}\n    for b in range(2):\n        row.append(solve(a + b))\n    row.append(a)\n{other}"
    return f"out = []\nfor a in range(3):\n{textwrap.indent(lines, '    ')}\n    out.append(row)"


POOLED = {
    "data of a round": nest("data = load(a)", "row.append(solve(data.sum() + b))", "out.append((row, data))"),
    "the best of a round": nest("best = -9", "y = solve(a - b)\nif y > best: best = y", "out.append(best)"),
    "continue": nest("if a == 1: continue", "if b == 2: continue\nrow.append(solve(b))"),
    "empty loops": nest(inner="range(a)"),
    "a counter": nest(top="k = 0", body="row.append(solve(k))\nk += 1", below="out.append((row, k))"),
    "a counter of a round": nest("k = a", "row.append(solve(k))\nk += 1", "out.append((row, k))"),
    "a counter of the rounds": nest("k += 2", "row.append(solve(k + b))", top="k = 0"),
    "a global variable": nest("scale = a + 1", "row.append(with_scale(b))"),
    "a common dict": nest("params['a'] = a", "row.append(solve(params['a'] + b))", top="params = {'a': 0}"),
    "a refilled array": nest("w[:] = a", "row.append(solve(w.sum() + b))", top="w = np.zeros(2)"),
    "a dict of a round": nest(
        "params = {'a': a}",
        "params['b'] = b\nrow.append(solve(sum(params.values())))",
        "out.append((row, params))",
    ),
    "a model of a round": nest(
        "model = Ridge(a + 1)", "model.fit(X * b, [1, 2, 4])\nrow.append(model.score(X, [1, 2, 3]))"
    )
    + "\nmodel = model.coef_",
    "a seed for the data": nest(
        "np.random.seed(a)\ndata = np.random.rand(2)", "row.append(solve(data[0] + b))"
    ),
    "the variable again": nest(below="for b in range(2): out.append(row[b])"),
    "if": around("if a != 1:", "else:\n    row.append('none')"),
    "else": around("if a == 1:\n    row.append('none')\nelse:"),
    "a mode": around("with np.errstate(all='ignore'):"),
    "a function": "out = []\nfor a in range(3):\n    out.append(scan(a))",
    "a comprehension": "out = []\nfor a in range(3):\n    out.append({b: solve(a + b) for b in range(3) if b != a})",
    "two comprehensions": "out = [[solve(a + b) for b in range(3)] for a in range(3)]\nfor row in out: pass",
    "three levels": "out = {}\nfor a in range(2):\n    for c in 'xy':\n        for b in range(2):\n"
    "            out[a, c, b] = solve(a + b)\n        out[c] = a",
}
NOT_POOLED = {
    "ends the inner loop with `break`": nest(body="row.append(solve(b))\nif b == 1: break"),
    "has `try` around": around("try:", "finally:\n    pass"),
    "has changed `options`": nest("options = {'n': a}", "row.append(count_in(options))"),
    "or keep this object": nest(
        "params = {'a': a}", "params['b'] = b\nrow.append((params, solve(len(params))))"
    ),
    "each other's changes of `options`": nest(
        "options = {'n': a}", "options['b'] = b\nrow.append(count_in(options))"
    ),
    "after a seed": nest("np.random.seed(a)", below="out.append((row, np.random.rand()))"),
    "changes `model` for each round": nest(
        "fitted = model.fit(X, X[:, 0] * a)",
        "row.append(solve(int(model.predict(X)[b])))",
        top="model = Ridge()",
    ),
    "a loop with `else`": nest(below="else:\n    out.append(row)"),
    "which later lines change": nest(body="a = solve(a + b)\nrow.append(a)"),
}
REFUSED = [
    nest("s = solve(s)", "row.append(solve(s + b))", "s = max(row)", top="s = 0"),
    nest("n = propose()", "row.append(solve(n + b))", "record(row)\nout.append(row)"),
    nest("data = refill(a)", "row.append(solve(data.sum() + b))"),
    nest("v = stack.pop()", "row.append(solve(v + len(stack)))", top="stack = [1, 2, 3]"),
    nest("s = os.path.exists(f'{a - 1}.txt')", "row.append(solve(s + b))", "open(f'{a}.txt', 'w').close()"),
]


def new_notebook():
    notebook = LocalNotebook()
    notebook.define(SETUP)
    return notebook


def like_plain(cell, options=""):
    plain = new_notebook()
    plain.run_plain(cell)
    expected = described(plain.space)
    notebook = new_notebook()
    notebook.run_loop(cell, f"a b {options}")
    assert_equal_variables(described(notebook.space), expected, cell)
    assert not [name for name in notebook.space if name.startswith(("local__", "__cell"))]
    return notebook


@pytest.mark.parametrize("name", POOLED)
def test_a_nest_is_one_loop(name):
    notebook = like_plain(POOLED[name])
    assert [bool(execution.ahead) for execution in notebook.executions] == [True], notebook.notes


@pytest.mark.parametrize("name", POOLED)
def test_large_rounds_form_several_loops(name, monkeypatch):
    monkeypatch.setattr(run, "AHEAD_BYTES", 700)
    identities = [execution.identity for execution in like_plain(POOLED[name]).executions]
    assert len(set(identities)) == len(identities) > 1 and all(identities)


@pytest.mark.parametrize("reason", NOT_POOLED)
def test_otherwise_the_outer_loop_runs_in_parallel(reason):
    notebook = like_plain(NOT_POOLED[reason])
    assert "only the outer one runs in parallel" in notebook.notes[0] and reason in notebook.notes[0]


def test_an_option_for_one_loop_keeps_the_outer_loop():
    assert "--keep-errors needs a single loop" in like_plain(nest(), "--keep-errors").notes[0]


@pytest.mark.parametrize("cell", REFUSED)
def test_a_round_that_needs_an_earlier_one_is_refused(cell, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    notebook = new_notebook()
    with pytest.raises(OptionError):
        notebook.run_loop(cell, "a b")
    assert not notebook.space.get("out")


def test_a_nest_that_has_left_a_file_is_not_run_a_second_time(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    notebook = new_notebook()
    notebook.define(
        "def is_new(name):\n    if os.path.exists(name): return False\n    with open(name, 'w'): return True"
    )
    cell = nest("new = is_new(f'{a}.txt')\noptions = {'n': a}", "row.append((new, count_in(options)))")
    with pytest.raises(OptionError):
        notebook.run_loop(cell, "a b")


def test_a_round_may_look_for_its_own_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "0.txt").touch()
    notebook = new_notebook()
    cell = nest(
        "if os.path.exists(f'{a}.txt'): continue", below="open(f'{a}.txt', 'w').close()\nout.append(a)"
    )
    notebook.run_loop(cell, "a b")
    assert notebook.space["out"] == [1, 2] and notebook.executions[0].ahead


def test_a_timer_of_a_round_has_the_time_of_its_lines():
    notebook = new_notebook()
    notebook.define("def wait(seconds): return time.sleep(seconds)")
    cell = nest(
        "began = time.time()\nnothing = wait(0.02)",
        "row.append(wait(0.01 * a))",
        "out.append(time.time() - began)",
    )
    began = time.time()
    notebook.run_loop(cell, "a b")
    seconds = notebook.space["out"]
    assert notebook.executions[0].ahead and sum(seconds) <= time.time() - began
    assert all(round_s >= 0.02 + 0.03 * a - 1e-4 for a, round_s in enumerate(seconds))


@pytest.mark.parametrize("names", [2, 3])
def test_random_nests_are_equal_or_refused(names):
    seeds = range(20 * names, 20 * names + 16)
    assert collections.Counter(hostile_nests.outcome(seed, names) for seed in seeds)["pooled"] >= 3
