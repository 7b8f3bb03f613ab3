"""Which loop of a cell runs in parallel, and that the spelling of its code does not refuse it."""

from __future__ import annotations

import pytest

from rustray._base.errors import OptionError
from tests.support.loops_in_process import LocalNotebook, assert_like_plain
from tests.support.placed_calls import assert_from_workers

SETUP = "out, grid, tqdm = [], np.zeros((3, 3)), list"
QUICK = "for k in range(3): grid[k, k] = k\n"
SLOW = "for t in range(3): out.append(work(t + grid.sum()))\n"


@pytest.mark.parametrize(
    "cell",
    [
        QUICK + SLOW,
        QUICK + "out = [work(t + grid.sum()) for t in range(3)]",
        QUICK + "for k in range(3): solve(k)\nfor t in tqdm(range(3)): out.append(work(t))",
        QUICK + "n, sums = 0, np.zeros(4)\nfor t in range(3):\n    n += 1\n    sums[n] = work(n)\nout = sums",
        "ts = [2 * k for k in range(3)]\nout = [work(t) for t in ts]",
        "ts = [solve(k) for k in range(3)]\n" + SLOW,
        SLOW + "for k in tqdm(range(3)): solve(k)",
    ],
)
def test_the_slow_loop_is_chosen(cell: str) -> None:
    assert_from_workers(cell, setup=SETUP)


@pytest.mark.parametrize(
    ("first", "options"),
    [
        ("for k in range(3): out.append(grid @ grid)", ""),
        ("for k in range(3):\n    for j in range(3): grid[k, j] = k * j", ""),
        ("for k in range(3): out.append(sum(j * j for j in range(k)))", ""),
        ("for k in range(3): out.append(np.linalg.det(grid))", ""),
        ("for k in range(3): y = k", "-o y"),
        (QUICK, "--private grid"),
    ],
)
def test_another_first_loop_is_not_skipped(first: str, options: str) -> None:
    notebook = LocalNotebook(f"{SETUP}\nlog = []\ndef in_kernel(t): log.append(t)")
    notebook.run_loop(f"{first}\nfor t in range(2): in_kernel(t)", options)
    assert notebook.space["log"] == [0, 1]


@pytest.mark.parametrize(
    ("second", "reason"),
    [
        ("for t in range(3):\n    if solve(t): break", "`break`"),
        ("u = 1\nfor t in range(3): u = solve(u)", "changes of `u`"),
        ("path = np.ones(4)\nfor t in range(3): path[t + 1] = solve(path[t])", "changes of `path`"),
    ],
)
def test_a_refused_second_loop_stays_in_the_kernel(
    second: str, reason: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert_like_plain(QUICK + second, setup=SETUP)
    assert reason in capsys.readouterr().err


def test_a_comprehension_does_not_replace_a_refused_loop() -> None:
    with pytest.raises(OptionError, match="changes of `u`"):
        LocalNotebook("u = 1").run_loop("ys = [solve(x) for x in range(3)]\nfor y in ys: u = solve(u)")


@pytest.mark.parametrize(
    "start",
    ["if year == 2000: base = y", "if not year % 2000: base = y", "if year > 2000: pass\n    else: base = y"],
)
def test_any_condition_may_give_the_start_value(start: str) -> None:
    cell = f"for year in range(2000, 2004):\n    y = work(year)\n    {start}\n    out.append(y - base)"
    assert_from_workers(cell, setup=SETUP)


@pytest.mark.parametrize(
    "body",
    [
        "try: y = work(x)\nexcept ValueError: continue\nout.append(y)",
        "if x: y = work(x)\nelse: continue\nout.append(y)",
        "if x < 1: y = work(x)\nelif x < 9: y = 2\nout.append(y)",
        "for j in range(2): y = work(x + j)\nout.append(y)",
        "if x:\n    for j in range(2): y = work(x + j)\n    out.append(y)",
        "if len(grid): y = work(x)\nif len(grid): out.append(y)",
        "if x: y = x\nif x: out.append(work(y))",
    ],
)
def test_a_temporary_is_not_ordered(body: str) -> None:
    cell = f"for x in range(3):\n{body}".replace("\n", "\n    ")
    assert assert_from_workers(cell, setup=SETUP).notes == []


@pytest.mark.parametrize("name", ["plots", "hist", "draws"])
def test_the_name_of_a_table_does_not_draw(name: str) -> None:
    cell = f"for n in 1, 2:\n    part = {name}.head(n)\n    out.append(work(part.mass.sum()))"
    assert_from_workers(cell, setup=f"{SETUP}\n{name} = pd.DataFrame({{'mass': [1.0, 2]}})")


METER = """
class Meter:
    total = 0
    def update(self, value): self.total += value
    fit = update
meter, roots, out = Meter(), [], []
def percent(x): return round(100 * x)
"""
ROOTS = "for i in range(3):\n    root = np.linalg.det(np.eye(2) * i)\n    roots.append(root)\n    "


@pytest.mark.parametrize("line", ["meter.update(root)", "out.append(percent(roots[i]))"])
def test_a_helper_may_collect_what_a_library_has_computed(line: str) -> None:
    (note,) = assert_like_plain(ROOTS + line, setup=METER).notes
    assert note.endswith("line 5.")


def test_an_ordered_fit_beside_a_call_of_a_library_is_refused() -> None:
    with pytest.raises(OptionError, match="add --private meter"):
        LocalNotebook(METER).run_loop(ROOTS + "meter.fit(root)")
