"""The workers get the settings that the notebook has made inside libraries."""

from pathlib import Path

import pytest

from tests.support.notebook import Notebook
from tests.support.ssh_server import also_over_ssh


def value(notebook: Notebook, cell: str) -> str | None:
    shown = notebook.run(cell)
    assert shown.error + shown.text["stderr"] == ""
    return shown.value


@also_over_ssh("notebook")
def test_each_kind_of_remote_cell_gets_the_present_value(notebook: Notebook) -> None:
    value(notebook, "import msgspec\ndef configure(size): msgspec.size = size\nconfigure(1)")
    assert value(notebook, "%%remote\nmsgspec.size") == "1"
    value(notebook, "setattr(msgspec, 'size', 2)")
    loop = "%%remote --map\nmsgspec.above = 3\nout = [abs(msgspec.size * msgspec.above) for x in [1]]\nout"
    assert value(notebook, loop) == "[6]"


EVERYWHERE = """
class Looker:
    def look(self): return look(0)
actor = rustray.remote(Looker).remote()
found = rustray.map(look, [0])[0], rustray.get(task.remote(0)), rustray.get(actor.look.remote())
rustray.kill(actor)
print(*found, sep="\\n")"""


def assert_like_here(notebook: Notebook) -> str | None:
    """Check that all kinds of work get what the notebook's function `look` gives here. `task` calls it."""
    here = value(notebook, "look(0)")
    assert value(notebook, "%%remote\nlook(0)") == here
    assert value(notebook, "%%remote --map\nout = [look(k) for k in range(2)]\nout[1]") == here
    value(notebook, EVERYWHERE)
    assert value(notebook, "found == 3 * (look(0),)") == "True"
    return here


@also_over_ssh("notebook")
def test_the_calls_that_have_run_reach_all_work(notebook: Notebook) -> None:
    value(
        notebook,
        """
import calendar, csv
def configure(day): calendar.setfirstweekday(day)
def look(_): return calendar.firstweekday(), [csv.get_dialect(name).delimiter for name in ("semi", "bar")]
task = rustray.remote(look)
for name, mark in ("semi", ";"), ("bar", "|"):
    csv.register_dialect(name, delimiter=mark)
name = mark = None
configure(6)
if name:
    calendar.setfirstweekday(1)
try:
    calendar.setfirstweekday(99)
except ValueError:
    pass""",
    )
    assert assert_like_here(notebook) == "(6, [';', '|'])"
    value(notebook, "%time calendar.setfirstweekday(3)")
    assert assert_like_here(notebook) == "(3, [';', '|'])"
    value(notebook, "%%remote --setup\ncalendar.setfirstweekday(0)")
    assert assert_like_here(notebook) == "(0, [';', '|'])"


def test_the_start_method_reaches_all_work(notebook: Notebook) -> None:
    value(notebook, "import multiprocessing as mp\nmp.set_start_method('spawn', force=True)")
    value(notebook, "look = lambda _: mp.get_start_method()\ntask = rustray.remote(look)")
    try:
        assert assert_like_here(notebook) == "'spawn'"
    finally:
        value(notebook, "mp.set_start_method(None, force=True)")


def test_a_worker_makes_a_setting_only_when_it_imports_the_library(notebook: Notebook) -> None:
    value(
        notebook,
        """
import networkx, sys
networkx.favorite = networkx.path_graph(3)
def look(_):
    before = "networkx" in sys.modules
    return before, len(__import__("network" + "x").favorite)
cold = rustray.remote(runtime_env={"env_vars": {"COLD": "1"}})(look)""",
    )
    assert value(notebook, "rustray.get(cold.remote(0))") == "(False, 3)"


def test_only_work_with_the_library_fails_for_a_setting_that_cannot_be_sent(notebook: Notebook) -> None:
    value(
        notebook,
        """
import networkx, socket
def work(k):
    connection = socket.socket(); networkx.connection = connection; connection.close()
    return k
size = lambda k: len(__import__("network" + "x").path_graph(k))
work(0);""",
    )
    assert value(notebook, "rustray.map(abs, [-1])[0], rustray.map(work, [2])[0]") == "(1, 2)"
    assert value(notebook, "%%remote\nwork(3)") == "3"
    for cell in "rustray.map(size, [2])", "rustray.get(rustray.remote(size).remote(2))", "%%remote\nsize(2)":
        assert "cannot get the setting `networkx.connection`" in notebook.run(cell).error
    assert "%%remote --setup" in notebook.run("%%remote\nnetworkx.path_graph(2)").text["stderr"]


def test_a_local_module_makes_settings_but_blocks_no_work(notebook: Notebook, tmp_path: Path) -> None:
    (tmp_path / "configuring.py").write_text(
        "import msgspec, threading\n"
        "def configure():\n    msgspec.of_module = 7\n    msgspec.lock_of_module = threading.Lock()\n"
    )
    value(notebook, f"import msgspec, sys\nsys.path.append({str(tmp_path)!r})\nimport configuring")
    value(notebook, "configuring.configure()")
    value(notebook, "def look(_): return msgspec.of_module\ntask = rustray.remote(look)")
    assert assert_like_here(notebook) == "7"
    value(notebook, "del msgspec.of_module, msgspec.lock_of_module, sys.modules['configuring'], sys.path[-1]")


def test_the_cache_follows_a_setting_unless_the_work_makes_it(notebook: Notebook) -> None:
    value(
        notebook,
        """
import psutil
def own(k): psutil.own = k; return time.time()
stamp = lambda function: rustray.map(function, [1], cache=True, progress=False)[0]
read = lambda k: (psutil.factor, time.time())
psutil.factor = 1
first = stamp(own), stamp(read)
psutil.factor = 2
second = stamp(read)
psutil.factor = 1
third = stamp(read)
own(5);""",
    )
    assert value(notebook, "second[0], (stamp(own), third) == first") == "(2, True)"


def test_the_cells_before_the_extension_count() -> None:
    notebook = Notebook()
    try:
        value(notebook, "import calendar, csv, psutil\ndef configure(n): psutil.n = n")
        value(notebook, branch := "if not calendar: csv.register_dialect('bar', delimiter='|')")
        notebook.run(
            "calendar.setfirstweekday(6)\n%load_ext rustray\n%rustray init --num-cpus 1\nconfigure(4)"
        )
        assert value(notebook, "%%remote\ncalendar.firstweekday(), psutil.n") == "(6, 4)"
        cell = "%%remote\n'bar' in csv.list_dialects()"
        assert "Run its cell again" in notebook.run(cell).text["stderr"]
        value(notebook, branch)
        assert value(notebook, cell) == "False"
    finally:
        notebook.run("rustray.shutdown()")
        notebook.close()


@also_over_ssh("notebook")
def test_an_assignment_of_a_cell_reaches_the_notebook_and_new_workers(notebook: Notebook) -> None:
    value(notebook, "%%remote\nimport psutil\npsutil.answer = 42")
    assert value(notebook, "psutil.answer") == value(notebook, "%%remote --num-cpus 2\npsutil.answer") == "42"


@also_over_ssh("notebook")
def test_a_secret_stays_on_this_machine(notebook: Notebook, request: pytest.FixtureRequest) -> None:
    value(notebook, "import networkx\nnetworkx.api_key = 'open sesame'")
    shown = notebook.run("%%remote\nlen(networkx.api_key)")
    if "ssh" in request.node.name:
        assert value(notebook, "rustray.map(abs, [-1])[0]") == "1"
        assert "may be a secret" in shown.text["stderr"] and "sesame" not in shown.text["stderr"]
        value(notebook, "%%remote --setup\nnetworkx.api_key = 'open sesame'")
        shown = notebook.run("%%remote\nlen(networkx.api_key)")
    assert shown.value == "11"
