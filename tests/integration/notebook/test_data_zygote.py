"""The workers of a loop inherit its large containers from one process, and their guards stay exact."""

import contextlib
from collections.abc import Iterator

import psutil
import pytest

from tests.support import eventually
from tests.support.notebook import OPEN, Notebook

pytestmark = pytest.mark.linux
SETUP = """
import math, os, sys, time
class Graph:
    def __init__(self):
        self.edges = {i: {i + 1: {"weight": 1}} for i in range(10_000)}
def place(_variable):
    module = sys.modules["rustray._maps.worker.kept_variables"]
    time.sleep(0.05)
    return os.getpid(), module._kept is module._inherited is not None
def call(function): return function()
records = {f"id{i}": {"age": i, "tags": ["a", str(i)], "text": "x" * 40 + str(i)} for i in range(40_000)}
records["id0"]["text"] = str(time.time())  # so no test gets the workers of another one
graph, first = Graph(), records["id900"]
"""


@pytest.fixture(scope="module")
def kernel() -> Iterator[Notebook]:
    with contextlib.closing(Notebook()) as notebook:
        assert not notebook.run(OPEN.replace("--num-cpus 4", "--num-cpus 2")).error
        yield notebook


@pytest.fixture
def notebook(kernel: Notebook) -> Notebook:
    assert not kernel.run(SETUP).error
    return kernel


def run_loop(notebook: Notebook, expression: str = "first is records['id900']") -> tuple[str, set[int]]:
    """Return the value of an expression, and the workers. These must have inherited the containers."""
    loop = f"out = []\nfor x in range(6):\n    out.append((str({expression}), *place([records, graph])))"
    shown = notebook.run(f"%%remote --map\n{loop}")
    assert shown.error + shown.text["stderr"] == ""
    values, pids, are_inherited = zip(*eval(notebook.run("print(out)").text["stdout"]), strict=True)
    assert all(are_inherited) and len(set(values)) == 1
    return values[0], set(pids)


def test_workers_stay_until_the_notebook_changes_the_data(notebook: Notebook) -> None:
    value, first = run_loop(notebook)
    assert value == "True" and run_loop(notebook, "first['age']")[1] & first
    notebook.run("first['age'] = math.nan")
    value, second = run_loop(notebook, "records['id900']['age'] is math.nan")
    assert value == "True" and not first & second
    eventually(lambda: not any(map(psutil.pid_exists, first)))
    notebook.run("del records")
    eventually(lambda: not any(map(psutil.pid_exists, second)))


@pytest.mark.parametrize(
    ("place", "name"),
    [
        ("records['id7']['age']", "records"),
        ("records['id7']['tags'][1]", "records"),
        ("graph.edges[7][8]", "graph"),
    ],
)
def test_a_change_is_refused_and_does_not_reach_the_next_loop(
    notebook: Notebook, place: str, name: str
) -> None:
    notebook.run(f"def change(): {place} = -1\ndef peek(): return {place}")
    before, _pids = run_loop(notebook, "peek()")
    body = "out.append([place([records, graph]), x == 4 and call(change)])"
    shown = notebook.run(f"%%remote --map\nout = []\nfor x in range(6):\n    {body}")
    assert f"The loop has changed `{name}`" in shown.text["stderr"]
    notebook.run(
        "%%remote --map\nout = []\nfor x in range(6):\n    out.append([peek(), place([records, graph])])"
    )
    assert notebook.run("print(*{str(row[0]) for row in out})").text["stdout"].strip() == before


def test_results_are_the_notebooks_objects(notebook: Notebook) -> None:
    notebook.run("%%remote --map\nout = []\nfor i in range(900, 906):\n    out.append(records.get(f'id{i}'))")
    assert notebook.run("out[0] is first").value == "True"


def test_other_objects_at_the_end_of_a_container(notebook: Notebook) -> None:
    notebook.run("records['last'] = range(3)")
    notebook.run("%%remote --map\nout = []\nfor i in range(3):\n    out.append(records.get('last')[i])")
    assert notebook.run("out").value == "[0, 1, 2]"


@pytest.mark.parametrize("changing", [0, 17, 39])
def test_no_row_that_may_have_seen_a_change_is_written(notebook: Notebook, changing: int) -> None:
    notebook.run("def change(): records['id31234']['age'] = -1\ndef peek(): return records['id31234']['age']")
    notebook.run("rows = []")
    body = f"rows.append([x == {changing} and call(change), peek(), place(records)])"
    shown = notebook.run(f"%%remote --map\nfor x in range(40):\n    {body}")
    assert "The loop has changed `records`" in shown.text["stderr"]
    assert notebook.run("all(row[1] == 31234 for row in rows)").value == "True"
    assert notebook.run("peek()").value == "31234"


def test_a_copy_in_place_of_another_variable_is_refused(notebook: Notebook) -> None:
    notebook.run("def change(): records['id900'] = dict(first)")
    shown = notebook.run("%%remote --map\nout = []\nfor x in range(2):\n    out.append(call(change))")
    assert "The loop has changed `records`" in shown.text["stderr"]


def test_only_the_unshared_memory_shows_the_pages_that_a_worker_has_copied(notebook: Notebook) -> None:
    notebook.run(
        "from rustray._base.system.processes import private_memory, unshared_memory\n"
        "def growth(records):\n"
        "    before = private_memory(os.getpid()), unshared_memory(os.getpid())\n"
        "    sum(len(record['text']) + len(record['tags']) for record in records.values())\n"
        "    return private_memory(os.getpid()) - before[0], unshared_memory(os.getpid()) - before[1]"
    )
    notebook.run("%%remote --map\nout = []\nfor x in range(1):\n    out.append(growth(records))")
    resident, unshared = eval(notebook.run("out[0]").value)
    assert resident < 2e6 < 5e6 < unshared


@pytest.mark.parametrize("place", ["records", "records['id7']", "records['id7']['tags']"])
def test_a_small_result_of_a_plain_cell_has_the_notebooks_own_records(notebook: Notebook, place: str) -> None:
    assert not notebook.run(f"%%remote\nresult = {{'best': [{place}], 'count': len(records)}}").error
    assert notebook.run(f"result['best'][0] is {place}").value == "True"


def test_the_cell_server_starts_with_the_cluster() -> None:
    with contextlib.closing(Notebook()) as notebook:
        assert not notebook.run("%load_ext rustray\n%rustray init --num-cpus 1").error
        notebook.run("from rustray._cells.cell_client import known_clients")
        shown = notebook.run(
            "[client.cells() for client in known_clients(rustray._client.session.current())]"
        )
        assert shown.value == "[[]]"
