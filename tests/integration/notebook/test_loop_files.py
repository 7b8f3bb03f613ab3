"""Iterations that share files and databases get the results of a plain loop, an error, or a note."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.notebook import Notebook

SETUP = """
import contextlib, ctypes, os, shutil, signal, sqlite3, time
import numpy as np
from pathlib import Path

def hang_once():
    # The time limit cannot interrupt this, so the node kills the worker.
    if not os.path.exists("has_hung"):
        os.mkdir("has_hung")
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        ctypes.PyDLL(None).sleep(600)

def simulate(path, hangs):
    with open(path, "w") as file:
        print("first", file=file, flush=True)
        if hangs:
            hang_once()
        print("second", file=file)

def wait_for(path):
    # With `os.path.exists`, the iteration would depend on a missing file, and `--resume` would repeat it.
    while ctypes.CDLL(None).access(path.encode(), os.F_OK) != 0:
        time.sleep(0.01)

def execute(*statement):
    with contextlib.closing(sqlite3.connect("rows.db", timeout=600, isolation_level=None)) as connection:
        connection.execute("pragma synchronous=off")
        return connection.execute(*statement).fetchall()

def crash_at(x, *inputs):
    if x in inputs:
        os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.fixture
def line(notebook: Notebook, tmp_path: Path) -> Iterator[str]:
    """The first line of a test's loops. The notebook has `SETUP`, and works in an empty folder."""
    before = notebook.run(f"{SETUP}\nos.getcwd()").value
    notebook.run(f"os.chdir({str(tmp_path)!r})")
    yield f"%%remote --map --name {tmp_path.name}"
    notebook.run(f"os.chdir({before})")


def kill_iteration(notebook: Notebook, line: str, loop: str) -> None:
    shown = notebook.run(f"{line} --timeout 2\n{loop}")
    assert "timed out" in shown.card, shown


SKIPPING = """
sizes = []
for x in range(2):
    if not os.path.exists(f"{x}.txt"):
        simulate(f"{x}.txt", x == 1)
    sizes.append(%s)
"""


@pytest.mark.parametrize("use", ['len(Path(f"{x}.txt").read_text())', "13"])
def test_the_file_of_a_killed_iteration_must_be_deleted(notebook: Notebook, line: str, use: str) -> None:
    loop = SKIPPING % use
    kill_iteration(notebook, line, loop)
    for option in "--resume force", "":
        shown = notebook.run(f"{line} {option}{loop}")
        assert "1.txt is incomplete" in shown.card and "Delete the file" in shown.card, shown
    notebook.run("os.remove('1.txt')")
    assert not notebook.run(f"{line} --resume force{loop}").error
    assert notebook.run("sizes").value == "[13, 13]"


def test_an_interrupt_abandons_only_the_open_files(notebook: Notebook, line: str) -> None:
    loop = """
for x in range(1):
    if not os.path.exists("closed"):
        simulate("closed", False)
        with open("open", "w") as file:
            file.write("first")
            time.sleep(600)
    texts = [Path(name).read_text() for name in ("closed", "open")]
"""
    kill_iteration(notebook, line, loop)
    assert "open is incomplete" in notebook.run(f"{line}{loop}").card


def test_the_iterations_may_share_a_memory_of_joblib(notebook: Notebook, line: str) -> None:
    loop = """
for x in range(2):
    os.makedirs("results/joblib/f", exist_ok=True)
    Path("results/joblib/f/func_code.py").write_text(str(x))
    Path(f".began{x}").touch()
    wait_for(f".began{1 - x}")
"""
    shown = notebook.run(f"{line}{loop}")
    assert not shown.error and "func_code" not in shown.card, shown


@pytest.mark.parametrize(
    "body",
    [
        "simulate('out', True)",
        "os.path.exists('out'); simulate('out', True)",
        "if not os.path.exists('out'): simulate('part', True); os.replace('part', 'out')",
        "if not os.path.exists('out'): simulate('out', False)\n    hang_once()",
        "try: Path('out').read_text().split()[1]\n    except Exception: simulate('out', True)",
        "if not os.path.exists('out'): simulate('out', False)\n    with open('out', 'a'): hang_once()",
    ],
)
def test_ordinary_loops_survive_a_killed_iteration(notebook: Notebook, line: str, body: str) -> None:
    loop = f"texts = []\nfor x in range(1):\n    {body}\n    texts.append(Path('out').read_text().split())"
    kill_iteration(notebook, line, loop)
    assert not notebook.run(f"{line}\n{loop}").error
    assert notebook.run("texts").value == "[['first', 'second']]"


SHARING = """
def share(x):
    if x == 0:
        with {writer}:
            os.makedirs(".begun", exist_ok=True)
            wait_for(".read")
    else:
        wait_for(".begun")
        try:
            {reader}
        finally:
            os.makedirs(".read", exist_ok=True)
"""


def share(notebook: Notebook, line: str, writer: str, reader: str) -> str:
    """One iteration runs `reader` while another one is in the block of `writer`. Return the card."""
    assert not notebook.run(SHARING.format(writer=writer, reader=reader)).error
    return notebook.run(f"{line}\nfor x in range(2):\n    share(x)").card


@pytest.mark.parametrize(
    "reader",
    [
        "Path('data').read_text()",
        "with contextlib.suppress(Exception): Path('data').read_text()",
        "os.system('cat data')",
    ],
)
def test_an_iteration_fails_if_it_reads_an_unfinished_file(
    notebook: Notebook, line: str, reader: str
) -> None:
    assert "while another iteration was still writing it" in share(
        notebook, line, "open('data', 'w')", reader
    )
    assert "2 of 2 done" in notebook.run(f"{line} --resume\nfor x in range(2):\n    share(x)").card


@pytest.mark.parametrize(
    ("writer", "reader"),
    [
        ("open('journal', 'a')", "Path('journal').read_text()"),
        ("open('data.lock', 'w')", "Path('data.lock').read_text()"),
        (
            "contextlib.nullcontext(np.memmap('map', mode='w+', shape=8)) as kept",
            "np.memmap('map', mode='r')",
        ),
        ("open('part', 'w'), open('old', 'w') as old, old.close() or open('old')", "Path('old').read_text()"),
        ("open('part', 'w') as file, os.rename('part', 'data') or file", "Path('data').read_text()"),
        ("os.mkdir('cache') or open('cache/data', 'w')", "Path('cache/data').read_text()"),
        ("open('progress', 'w')", "os.path.exists('progress'); Path('progress').write_text('1')"),
    ],
)
def test_ordinary_loops_may_share_a_file(notebook: Notebook, line: str, writer: str, reader: str) -> None:
    assert "2 of 2 done" in share(notebook, line, writer, reader)


def test_a_crash_names_the_inputs_that_may_have_added_rows_twice(notebook: Notebook, line: str) -> None:
    notebook.run("execute('create table rows (x)')")
    body = "crash_at(x, 150); execute('insert into rows values (?)', [x])"
    shown = notebook.run(f"{line} --keep-errors\nfor x in range(200):\n    {body}")
    named = shown.card.partition("rows twice: ")[2].partition(". Check")[0]
    ranges = [list(map(int, inputs.split(" to "))) for inputs in named.split("; ")]
    twice = notebook.run("[x for x, in execute('select x from rows group by x having count(*) > 1')]").value
    for x in [150, *eval(str(twice))]:
        assert any(ends[0] <= x <= ends[-1] for ends in ranges), (x, named)


def test_a_crash_in_a_loop_without_rows_gets_no_note(notebook: Notebook, line: str) -> None:
    body = "crash_at(x, 15); Path(f'{x}.txt').write_text('text')"
    assert "twice" not in notebook.run(f"{line} --keep-errors\nfor x in range(20):\n    {body}").card


def test_a_table_is_dropped_only_with_one_connection_above_the_loop(notebook: Notebook, line: str) -> None:
    notebook.run("""
import pandas as pd
def clean(x):
    if x == 0:
        wait_for(".second")
    return pd.DataFrame({"x": [x]})
""")
    write = "clean(x).to_sql('rows', connection, if_exists='append' if x else 'replace', index=False)"
    opening = "connection = sqlite3.connect('rows.db', timeout=600)"
    shown = notebook.run(
        f"{line}\nfor x in range(2):\n    {opening}\n    {write}\n    Path('.second').touch()"
    )
    refusal = shown.text["stderr"]
    assert "dropped the table `rows` of rows.db" in refusal and "connection above the loop" in refusal
    assert not notebook.run(f"{line}\n{opening}\nfor x in range(6):\n    {write}").error
    assert notebook.run("connection.close(); [x for x, in execute('select * from rows')]").value == str(
        [*range(6)]
    )
