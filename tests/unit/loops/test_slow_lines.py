"""The notes that say where the time of a cell goes."""

import ast
import functools
import sys

import pytest

from rustray._base.model.runs import RunUsage
from rustray._cells.options import RemoteOptions
from rustray._loops.compiler.locate import find_candidates, read_loop
from rustray._loops.compiler.names import Names
from rustray._loops.compiler.scope import Variables
from rustray._loops.compiler.sites import CellSites, Site
from rustray._loops.kernel.notes.missing_map import ADVICE, MissingMap
from rustray._loops.kernel.notes.slow_lines import (
    UNKNOWN,
    LineTimes,
    ordered_lines,
    other_lines,
    running_line,
    watching,
)

OPTIONS = RemoteOptions.from_parsed({})
CELL = "data = load()\nfor x in xs: f(x)\nfor t in ts:\n    g(t)\nys = [g(y) for y in data]\ndf.apply(g)"


def notes_for(portions: list[tuple[int, float]], parallel_s: float = 0) -> list[str]:
    """Each portion has a line and its seconds. Much time passes between them."""
    statements = ast.parse(CELL).body
    site = Site(read_loop(statements, find_candidates(statements)[0], OPTIONS))
    name_for = functools.partial(Names(statements, OPTIONS, Variables({}, {})).guess, kept=[site.option])
    times = other_lines(statements, CellSites([site]), {}, name_for)
    notes = []
    for position, (line, seconds) in enumerate(portions):
        times.begin(1000 * position)
        notes.append(times.sample(1000 * position + seconds, line, parallel_s))
    return list(filter(None, notes))


@pytest.mark.parametrize(
    ("portions", "text"),
    [
        ([(3, 1), (4, 2)] * 9, "line 3. To run each loop over `t` in parallel, write `%%remote --map x t`"),
        ([(6, 6)], "line 6 calls `apply`"),
        ([(5, 6)], "`%%remote --map x y`"),
        ([(1, 4.9), (4, 0.2)], "begins in line 1."),
    ],
)
def test_the_slowest_part_is_named_once(portions: list[tuple[int, float]], text: str) -> None:
    (note,) = notes_for(portions)
    assert text in note


@pytest.mark.parametrize(
    ("portions", "parallel_s"),
    [([(1, 4)], 0), ([(4, 4)], 1), ([(4, 50)], 60), ([(4, 0.01)] * 99, 0), ([(1, 4), (5, 4)], 9)],
)
def test_lines_that_take_a_small_share_get_no_note(
    portions: list[tuple[int, float]], parallel_s: float
) -> None:
    assert notes_for(portions, parallel_s) == []


@pytest.mark.parametrize(("body", "is_advised"), [("f(data.sum() + fold)", True), ("f(data.step())", False)])
def test_a_loop_in_a_function_is_advised_unless_it_ignores_its_inputs(body: str, is_advised: bool) -> None:
    loop = f"    for fold in range(9):\n        out.append({body})\n"
    function = f"def compare(data):\n    out = []\n{loop}    return out"
    statements = ast.parse(f"{function}\nfor name in names:\n    print(compare(load(name)))").body
    assert bool(Names(statements, OPTIONS, Variables({}, {})).line_with(["fold"])) == is_advised


@pytest.mark.parametrize(
    ("end", "is_advised"),
    [("return np.mean(out), np.std(out)", True), ("np.seterr('raise')", False), ("return np.seed(1)", False)],
)
def test_a_returned_call_of_a_library_is_no_setting(end: str, is_advised: bool) -> None:
    loop = "    for fold in range(9):\n        out.append(f(data, fold))\n"
    function = f"def compare(data):\n    out = []\n{loop}    {end}"
    cell = f"import numpy as np\n{function}\nfor name in names:\n    print(compare(load(name)))"
    assert bool(Names(ast.parse(cell).body, OPTIONS, Variables({}, {})).line_with(["fold"])) == is_advised


@pytest.mark.parametrize(("module", "counts"), [("matplotlib.figure", False), ("pandas.core.frame", True)])
def test_the_time_of_drawing_does_not_count(module: str, counts: bool) -> None:
    times = LineTimes("Other lines", lambda _line: "", counts_drawing=False)
    space = {"__name__": module, "watching": watching, "times": times}
    exec("with watching(times, 'cell', 0.0): pass", space)  # the end of the block takes a sample
    assert (times.total_s > 0) == counts


@pytest.mark.parametrize(
    ("source", "late_s", "line"),
    [
        ("x = 0\nframe = getframe()\nlook(frame)", 0.0, 3),
        ("x = 0\nframe = getframe()\nlook(frame)", 0.005, UNKNOWN),
        ("def slow():\n    look(getframe())\nslow()", 0.005, 3),
    ],
)
def test_a_sample_that_has_waited_for_the_gil_at_a_call_names_no_line(
    source: str, late_s: float, line: int
) -> None:
    lines = []
    space = {
        "getframe": sys._getframe,
        "look": lambda frame: lines.append(running_line(frame, "cell", late_s)),
    }
    exec(compile(source, "cell", "exec"), space)
    assert lines == [line]


def test_the_note_for_an_unknown_line_has_only_advice_that_holds_for_each_line() -> None:
    for advice, end in ({5: "Do this.", 6: "Do this."}, " Do this."), ({5: "Do this.", 6: "Do that."}, ""):
        note = ordered_lines(advice).sample(6.0, UNKNOWN, 0.0)
        assert note.endswith(f"and not in parallel.{end}")


@pytest.fixture(autouse=True)
def new_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MissingMap, "has_advised", False)


def map_advice(cell: str, seconds: float = 20, cores: float | None = 1) -> list[str]:
    usage = None if cores is None else RunUsage(cpu_seconds=cores * seconds)
    return MissingMap(ast.parse(cell).body, OPTIONS, {}).notes(seconds, usage)


LOOP = "for x in xs: ys.append(f(x))"


def test_map_is_mentioned_once_in_a_kernel() -> None:
    assert [map_advice(LOOP), map_advice(LOOP)] == [[ADVICE], []]


@pytest.mark.parametrize(("seconds", "cores"), [(9, 1), (20, 1.9), (20, None)])
def test_map_is_mentioned_only_after_a_long_time_on_one_core(seconds: float, cores: float | None) -> None:
    assert map_advice(LOOP, seconds, cores) == []


@pytest.mark.parametrize(
    "cell",
    [
        "fit(data)",
        "while f(): pass",
        "for x in xs:\n    if f(x): break",
        "for t in ts: u = advance(u)",
        "for t in ts: u[t + 1] = advance(u[t])",
        "for k in ks: u[k] = k\nfor t in ts: u = advance(u)",
        "for x in xs:\n    model.fit(x)\n    ys.append(model.score(x))",
        "for x in xs:\n    optimizer.zero_grad()\n    loss = model(x)\n    loss.backward()\n    optimizer.step()",
    ],
)
def test_map_is_not_mentioned_if_it_would_be_refused(cell: str) -> None:
    assert map_advice(cell) == []
