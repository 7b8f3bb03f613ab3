"""A nest with two names in a real kernel: its table, resume, the cache, random numbers and the debugger."""

import uuid

import pytest

from tests.support import WAIT_S
from tests.support.notebook import RESET, value_of
from tests.support.ssh_server import also_over_ssh

WORK = """
import os, time, uuid, weakref, numpy as np, rustray
def work(data, trial):
    return int(data.sum()) * 10 + trial + 0 // int(data.sum() + trial - 14), uuid.uuid4().hex
"""
REPAIRED = WORK.replace("int(data.sum() + trial - 14)", "1")
NEST = """out = []
for size in {}:
    data = np.array([size])
    row = []
    for trial in range(3):
        row.append(work(data, trial))
    out.append(row)
"""


@pytest.fixture
def run(notebook):
    value_of(notebook, RESET + "\n" + WORK)
    name = f"pool_{uuid.uuid4().hex}"

    def run_cell(cell, options="", names="size trial"):
        return notebook.run(f"%%remote --map {names} --name {name} {options}\n{cell}")

    run_cell.name = name
    return run_cell


def numbers(notebook):
    return value_of(notebook, "[[number for number, _token in row] for row in out]")


def test_iterations_of_two_rounds_overlap_in_one_run_with_one_table(notebook, run, tmp_path):
    value_of(
        notebook,
        f"def meet(size):\n    os.mkdir(f'{tmp_path}/.{{size}}')\n"
        f"    while not os.path.exists(f'{tmp_path}/.{{3 - size}}'): time.sleep(0.01)\n    return size",
    )
    shown = run(
        "out = []\nfor size in [1, 2]:\n    for trial in [7]:\n        out.append(meet(size))", "--resume"
    )
    assert len(shown.cards) == 1 and "for size in [1, 2]: for trial in [7]" in shown.card, shown
    table = value_of(notebook, f"rustray.runs({run.name!r})[0].to_pandas().iloc[:, :3].to_dict('list')")
    assert table == {"size": [1, 2], "trial": [7, 7], "out": [1, 2]}


@also_over_ssh("notebook")
def test_resume_keeps_single_iterations_after_an_edit_of_the_outer_list(notebook, run):
    failed = run(NEST.format([1, 13]))
    assert "size=13 trial=1" in failed.card and "5 of 6 done" in failed.card, failed
    assert numbers(notebook) == [[10, 11, 12]]  # the lines of the first round have run
    first = value_of(notebook, "out[0]")
    value_of(notebook, REPAIRED)
    resumed = run(NEST.format([2, 1, 13]), "--resume")
    assert "4 computed" in resumed.card and not resumed.error, resumed
    assert numbers(notebook) == [[20, 21, 22], [10, 11, 12], [130, 131, 132]]
    assert value_of(notebook, "out[1]") == first


def test_the_cache_knows_the_values_of_a_round(notebook, run):
    run(NEST.format([1, 2]), "--cache")
    assert "6 from the cache" in run(NEST.format([3, 2, 1]), "--cache").card
    run(NEST.format([1]).replace("[size]", "[size + 4]"), "--cache")
    assert numbers(notebook) == [[50, 51, 52]]


def test_a_run_of_the_outer_loop_is_resumed_as_such(notebook, run):
    assert run(NEST.format([1, 13]), names="size").error
    first = value_of(notebook, "out[0]")
    value_of(notebook, REPAIRED)
    resumed = run(NEST.format([1, 13]), "--resume")
    assert "only the outer one" in resumed.card and "1 computed" in resumed.card, resumed
    assert value_of(notebook, "out[0]") == first


def test_a_changed_variable_is_not_resumed(notebook, run):
    cell = NEST.format([1, 13]).replace("trial))", "trial + shift))")
    value_of(notebook, "shift = 0")
    assert run(cell).error
    value_of(notebook, "shift = 5")
    assert "`shift`" in run(cell, "--resume").error


def test_random_numbers_follow_the_seeds_of_the_rounds_and_not_the_workers(notebook, run):
    cell = (
        "out = []\nfor size in 'ab':\n    np.random.seed(7)\n    data = np.random.rand()\n"
        "    rng = np.random.default_rng(8)\n    for trial in range(2):\n"
        "        out.append((data, np.random.rand(), rng.random()))"
    )
    assert "4 of 4 done" in run(cell).card
    rows = value_of(notebook, "out")
    assert rows[:2] == rows[2:] and rows[0][1] != rows[1][1] and rows[0][2] != rows[1][2]
    assert rows[0][0] == value_of(notebook, "np.random.RandomState(7).rand()")
    run(cell, "--concurrency 1")
    assert value_of(notebook, "out") == rows


def test_the_debugger_repeats_a_failed_iteration(notebook, run):
    assert run(NEST.format([1, 13])).error
    debugger = notebook.start("%debug")
    for line in "again", "p data + 100 + trial", "q":
        notebook.client.get_stdin_msg(timeout=WAIT_S)
        notebook.client.input(line)
    assert "114" in notebook.finish(debugger).text["stdout"]


def test_large_rounds_do_not_all_stay_in_memory(notebook, run):
    value_of(
        notebook,
        "import sys\nfrom rustray._loops.kernel.collapse import run as pools\nlimit = pools.AHEAD_BYTES\n"
        "pools.AHEAD_BYTES, sys.alive, sys.most = 1 << 20, weakref.WeakValueDictionary(), 0\n"
        "def load(size):\n    sys.alive[size] = data = np.zeros(1 << 17)\n"
        "    sys.most = max(sys.most, len(sys.alive))\n    data[0] = size + 20\n    return data",
    )
    shown = run(NEST.format("range(10)").replace("np.array([size])", "load(size)"))
    value_of(notebook, "pools.AHEAD_BYTES = limit")
    assert not shown.error and len(shown.cards) == 1, shown
    assert numbers(notebook) == [[(size + 20) * 10 + trial for trial in range(3)] for size in range(10)]
    assert value_of(notebook, "sys.most") <= 4


def test_a_setting_of_each_round_reaches_its_iterations(notebook, run):
    value_of(
        notebook, "import calendar\ndef begin_at(day):\n    calendar.setfirstweekday(day)\n    return day"
    )
    shown = run(
        "out = []\nfor size in [1, 2]:\n    day = begin_at(size)\n"
        "    for trial in range(2):\n        out.append((day, work(np.ones(1), 0)[0], calendar.firstweekday()))"
    )
    value_of(notebook, "calendar.setfirstweekday(0)")
    assert value_of(notebook, "[(day, first) for day, _number, first in out]") == [
        (1, 1),
        (1, 1),
        (2, 2),
        (2, 2),
    ], shown


def test_iterations_that_have_written_files_do_not_run_a_second_time(notebook, run, tmp_path):
    value_of(
        notebook,
        f"def once(walker, name):\n    walker['steps'] += 1\n    if os.path.exists(path := f'{tmp_path}/{{name}}'):\n"
        "        return 'skipped'\n    open(path, 'w').close()\n    return walker['steps']\nout = None",
    )
    shown = run(
        "out = []\nfor size in [1, 2]:\n    walker = {'steps': 0}\n    for trial in range(2):\n"
        "        out.append(once(walker, f'{size}-{trial}'))"
    )
    assert "name only the outer loop" in shown.text["stderr"] and not value_of(notebook, "out"), shown
    assert "has changed `walker` in" in shown.text["stderr"] and "--private" not in shown.text["stderr"]


LATE_CHANGE = """
def advance(walker, trial):
    time.sleep(0.3 * trial)  # so the first row arrives by itself
    walker["x"] += trial
    return walker["x"]
"""


def test_a_change_within_the_first_round_leads_to_the_outer_loop(notebook, run):
    value_of(notebook, LATE_CHANGE)
    shown = run(
        "out = []\nfor size in [1, 2]:\n    walker = dict(x=size)\n"
        "    for trial in range(3):\n        out.append(advance(walker, trial))"
    )
    assert value_of(notebook, "globals().get('out')") == [1, 2, 4, 2, 3, 5], shown
