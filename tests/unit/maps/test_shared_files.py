"""A run is refused if its elements lose writes, and a loop also if its iterations need their order in a file."""

import contextlib
import contextvars
import ctypes
import logging
import os
import sqlite3
import time
from array import array
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from pyarrow import parquet

from rustray._fingerprints.files.events import observe_tables
from rustray._fingerprints.files.observer import BatchFiles, Observer
from rustray._fingerprints.files.stamps import FINE_TICK_S
from rustray._maps.job import events
from rustray._maps.job.core import MapCore, Phase
from rustray._maps.job.shared_files import SharedFiles
from rustray._maps.kinds import MAP, MapKind
from rustray._maps.loops.kind import LoopKind
from rustray._maps.plan import Plan
from rustray._maps.records import Chunk, Outcome, Piece, Status

LOOP = LoopKind("for")
SCRATCH = "write('in.txt'); read('in.txt')"


def write(path: str, mode: str = "w") -> None:
    Path(path).parent.mkdir(exist_ok=True)
    with open(path, mode) as file:
        file.write("row")


def sql(script: str, file: str = "db") -> None:
    with contextlib.closing(sqlite3.connect(file)) as connection:
        connection.executescript(script)


def write_table(path: str, value: int) -> None:
    """PyArrow passes the path through Python, and opens it in C++. The pause gives each version its own time."""
    time.sleep(FINE_TICK_S)
    parquet.write_table(pa.table({"x": [value]}), path)


def write_in_c(path: str) -> None:
    """Python sees nothing of this, as for `torch.save`."""
    time.sleep(2 * FINE_TICK_S)
    file = ctypes.CDLL(None).creat(path.encode(), 0o600)
    os.write(file, os.urandom(50).hex().encode())
    os.close(file)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    observe_tables()
    sql("create table t (x)")


def outcome_of(body: str, index: int, on_rows: Any = None, **names: object) -> Outcome:
    names |= {"write": write, "read": lambda path: Path(path).read_text(), "sql": sql, "Path": Path}
    names |= {"write_table": write_table, "read_table": parquet.read_table, "write_in_c": write_in_c}
    files = BatchFiles(Observer(is_copy=False, waits=False), on_rows=on_rows)
    with files.element(lambda: 0):
        exec(body, {"i": index, "os": os, "logging": logging, "time": time, **names})
    return Outcome([None], array("d", [1.0]), reads=files.report([0])._replace(worker=str(index % 2)))


def run(
    body: str, kind: MapKind = LOOP, *, concurrency: int | None = None, stop_at: int = -1
) -> tuple[Status, str]:
    """Run eight iterations as if two workers took turns. Return the status and the notes."""
    core = MapCore(Plan(may_batch=False, may_give_up=False, concurrency=concurrency), kind=kind)
    core.step(events.InputsAdded(Chunk(range(8), [], range(8), range(8), is_plain=True, is_last=True)), 0.0)
    notes = []
    while core.phase is not Phase.ENDED:
        actions = core.step(events.Tick(workers=2), 0.0)
        for action in actions:
            match action:
                case events.Submit(batch) if batch.start == stop_at:
                    actions += core.step(events.StopRequested(Status.STOPPED), 0.0)
                case events.Submit(batch) if core.phase is Phase.RUNNING:
                    actions += core.step(events.BatchAnswered(batch, outcome_of(body, batch.start)), 0.0)
                case events.StopTasks():
                    actions += core.step(events.TasksStopped(), 0.0)
                case events.Note(text):
                    notes.append(text)
    return core.status, " ".join(notes)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("write('t.csv', 'a' if i else 'w')", "t.csv anew"),
        ("write('t.csv', 'a+' if i else 'w')", "t.csv anew"),
        ("write('t.csv', 'w' if i == 1 else 'a')", "t.csv anew"),
        (SCRATCH, "then used the file in.txt"),
        ("write('.in'); read('.in')", "then used the file .in"),
        ("write('.tmp/in'); os.system('cat .tmp/in > /dev/null')", "then used the file .tmp/in"),
        (f"{SCRATCH}; os.remove('in.txt')", "then used the file in.txt"),
        (f"if i > 5: {SCRATCH}", "then used the file in.txt"),
        ("write('in.txt'); os.system('test -f in.txt')", "then used the file in.txt"),
        ("write('cache/a'); read('cache/a')", "then used the file cache/a"),
        ("write('job.log'); read('job.log')", "then used the file job.log"),
        ("os.system('echo 1 > $(echo out)'); read('out')", "then used the file out"),
        (
            "os.system('sleep 0.02; echo 1 > $(echo out)'); os.stat('out'); read('out')",
            "then used the file out",
        ),
        (
            "os.system(f'sleep 0.02; echo {i} > out'); os.system('cksum out > /dev/null')",
            "then used the file out",
        ),
        ("write_table('t', i); read_table('t')", "then used the file t"),
        ("write_table('t', i); read_table('t'); os.remove('t')", "then used the file t"),
        ("write_in_c('t'); read('t')", "then used the file t"),
        ("write('t'); os.rename('t', f'{i}')", "then used the file t"),
        ("sql('insert into t values (1)' if i else 'drop table t; create table t (x)')", "dropped"),
    ],
)
@pytest.mark.parametrize("kind", [LOOP, MAP, LoopKind("for", unordered=(".",))])
def test_lost_writes_refuse_each_kind_of_run(body: str, reason: str, kind: MapKind) -> None:
    status, notes = run(body, kind)
    assert status is Status.REFUSED
    assert notes.count(reason) == 1 and "may be damaged" in notes
    assert run(body, kind, concurrency=1)[0] is Status.DONE


@pytest.mark.parametrize(
    "body",
    ["write('out/t', 'a')", "write('out/t')", "write('out/t', 'r+')", "read('out/t'); write('out/t', 'a')"],
)
def test_only_a_loop_needs_the_order_of_its_writes(body: str) -> None:
    write("out/t")
    status, notes = run(f"time.sleep(0.011); {body}")
    assert status is Status.REFUSED and "without their order" in notes
    for kind in MAP, LoopKind("for", unordered=("out/t",)), LoopKind("for", unordered=("out",)):
        assert run(f"time.sleep(0.011); {body}", kind) == (Status.DONE, "")


SOLVER = "time.sleep(0.011); os.system(f'sh solver.sh {i} > /dev/null')"


@pytest.mark.parametrize(
    "script",
    [
        "echo $1 > work.tmp; cat work.tmp",
        "#!/bin/sh\n# Don't edit\necho $1 >work.tmp  # the input\nwc -c <work.tmp",
        "cat > work.tmp <<END\n$1\nEND\necho $(cat work.tmp)",
    ],
)
@pytest.mark.parametrize("kind", [LOOP, MAP])
def test_the_scratch_file_of_a_shell_script(script: str, kind: MapKind) -> None:
    Path("solver.sh").write_text(script)
    status, notes = run(SOLVER, kind)
    assert status is Status.REFUSED and "the file work.tmp" in notes
    assert run(SOLVER, kind, concurrency=1) == (Status.DONE, "")


@pytest.mark.parametrize(
    "script",
    [
        "mkdir case$1; cd case$1; echo $1 > work.tmp; cat work.tmp",
        "echo $1 > work$1.tmp; cat work$1.tmp",
        "echo start > work.tmp; echo end >> work.tmp; echo see work.tmp",
        "echo $1 2> work.tmp || cat work.tmp",
        "if [ ! -f index ]; then echo 1 > index; fi; cat index",
        "true || flock 9; echo $1 > work.tmp; cat work.tmp",
    ],
)
def test_other_files_of_a_shell_script_are_allowed(script: str) -> None:
    write("work.tmp")
    Path("solver.sh").write_text(script)
    assert run(SOLVER) == (Status.DONE, "")


def test_a_hidden_file_needs_its_order_only_if_an_iteration_reads_it() -> None:
    write(".count")
    assert run("write('.count', 'r+')") == (Status.DONE, "")
    assert run("write('.count', 'r+') if i < 7 else read('.count')")[0] is Status.REFUSED


def test_a_hidden_folder_at_home_belongs_to_a_library(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert run("write('.keras/keras.json'); read('.keras/keras.json')") == (Status.DONE, "")


@pytest.mark.parametrize("lock", ["t.lock", "other.lock"])
def test_a_file_that_is_read_and_appended_under_its_own_lock_is_a_database(lock: str) -> None:
    write("t")
    status, _notes = run(f"read('t'); i == 5 or (write({lock!r}), write('t', 'a'))")
    assert status is (Status.DONE if lock == "t.lock" else Status.REFUSED)


def test_a_map_cannot_say_that_its_program_ignores_a_file() -> None:
    body = "write('progress.txt'); os.system('true')"
    assert run(body, MAP)[0] is Status.REFUSED
    assert run(body, LoopKind("for", unordered=("progress.txt",)))[0] is Status.DONE


def refusal_of(*outcomes: tuple[int, Outcome], kind: MapKind = LOOP) -> str:
    files = SharedFiles(kind.unordered_files(), is_serial=False)
    for index, outcome in outcomes:
        files.add_piece(Piece([index], outcome, 0, {}), outcome)
    return files.refusal


def test_a_loop_can_say_that_another_program_makes_a_file() -> None:
    look = "os.system('test -e flag')"
    missing = 1, outcome_of(look, 1)
    appeared = 0, outcome_of(f"{look}; other()", 0, other=lambda: contextvars.Context().run(write, "flag"))
    refusal = refusal_of(missing, appeared)
    assert "too early or too late" in refusal and "--unordered flag" in refusal
    assert not refusal_of(missing, appeared, kind=LoopKind("for", unordered=("flag",)))


def overlapping(first_half: str, second_half: str) -> list[tuple[int, Outcome]]:
    """Another element runs between the two halves of the first."""
    inner = []

    def other() -> None:
        inner.append(contextvars.Context().run(outcome_of, f"{first_half}\n{second_half}", 1))

    return [(0, outcome_of(f"{first_half}\nother()\n{second_half}", 0, other=other)), (1, inner[0])]


def test_two_changes_of_one_version_lose_a_write_also_in_a_map() -> None:
    write("all.json")
    assert "at the same time" in refusal_of(*overlapping("read('all.json')", "write('all.json')"), kind=MAP)


@pytest.mark.parametrize(("content", "is_refused"), [("'same'", False), ("str(i)", True)])
@pytest.mark.parametrize("kind", [LOOP, MAP])
def test_workers_may_make_a_missing_file_if_they_agree(content: str, is_refused: bool, kind: MapKind) -> None:
    outcomes = overlapping("os.path.exists('grid')", f"Path('grid').write_text({content})")
    assert bool(refusal_of(*outcomes, kind=kind)) == is_refused


@pytest.mark.parametrize(
    ("test", "use"),
    [
        ("os.path.exists('t')", "Path('t').write_text(str(VALUE)); read('t')"),
        ("os.path.exists('t')", "write_table('t', VALUE); read_table('t')"),
    ],
)
@pytest.mark.parametrize("kind", [LOOP, MAP])
def test_reading_a_file_back_does_not_make_it_a_download(test: str, use: str, kind: MapKind) -> None:
    assert refusal_of(*overlapping(test, use.replace("VALUE", "i")), kind=kind)
    os.remove("t")
    assert not refusal_of(*overlapping(test, use.replace("VALUE", "7")), kind=kind)


@pytest.mark.parametrize(
    ("test", "use"),
    [
        ("os.path.exists(os.path.expanduser('t'))", "write_in_c('t')"),  # as pandas does
        ("if os.path.exists('t'): os.remove('t')", "os.system(f'echo {i} > $(echo t)'); read('t')"),
    ],
)
def test_a_scratch_file_is_refused_also_if_all_workers_find_it_missing(test: str, use: str) -> None:
    assert "at the same time" in refusal_of(*overlapping(test, use), kind=MAP)


def test_compiled_code_needs_a_lock_to_change_a_common_file() -> None:
    write_table("t", 9)
    update = "os.path.expanduser('t')", "write_in_c('t')"
    assert "the lock t.lock" in refusal_of(*overlapping(*update), kind=MAP)
    write_table("t", 9)
    assert not refusal_of(*overlapping("read_table('t')", "write('t.lock'); write_table('t', i)"), kind=MAP)


@pytest.mark.parametrize("kind", [LOOP, MAP])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_the_readers_of_a_download_may_write_other_files(kind: MapKind, is_repeated: bool) -> None:
    fills = []

    def download() -> None:
        time.sleep(2 * FINE_TICK_S)
        fill = "os.path.exists('grid'); write('.part'); os.rename('.part', 'grid')"
        fills.append(contextvars.Context().run(outcome_of, fill, 0))

    def download_again() -> None:
        time.sleep(FINE_TICK_S)
        contextvars.Context().run(os.utime, "grid")

    body = f"download(); os.path.exists('grid'); read('grid'); {is_repeated} and again(); write_in_c('own')"
    reader = outcome_of(body, 1, download=download, again=download_again)
    assert not refusal_of((0, fills[0]), (1, reader), kind=kind)
    assert not refusal_of((1, reader), (0, fills[0]), kind=kind)


@pytest.mark.parametrize(("writer", "reader"), [(0, 1), (1, 0)])
@pytest.mark.parametrize("reads_first", [False, True])
def test_a_reader_must_see_the_version_of_a_plain_loop(writer: int, reader: int, reads_first: bool) -> None:
    write("state")
    steps = [(writer, "Path('state').write_text('longer')"), (reader, "read('state')")]
    outcomes = [(index, outcome_of(body, index)) for index, body in (steps[::-1] if reads_first else steps)]
    for arrived in outcomes, outcomes[::-1]:
        assert bool(refusal_of(*arrived)) == (reads_first == (writer < reader))


def test_one_worker_must_append_in_the_order_of_the_inputs() -> None:
    outcomes = [(index, outcome_of("write('t', 'a')", 0)) for index in (0, 2, 1)]
    assert not refusal_of(*outcomes[:2])
    assert refusal_of(*outcomes)


def test_a_stop_does_not_keep_the_values_from_a_scratch_file() -> None:
    assert run(SCRATCH, stop_at=3)[0] is Status.REFUSED


@pytest.mark.parametrize(
    "body",
    [
        "write(f'{i % 2}.tmp'); read(f'{i % 2}.tmp')",
        "write(f'{i}.txt'); write(f'{i}.txt', 'a'); read(f'{i}.txt')",
        "if not os.path.exists('data'): write('data')\nread('data')",
        "write('.cache/a'); write('.cache/a', 'a'); read('.cache/a')",
        "write('.progress'); os.path.exists('.progress')",
        "write('.part'); os.rename('.part', f'{i}.csv')",
        "write(f'.{i}'); read(f'.{i}')",
        "write('.lock'); read('.lock')",
        "write('run.log', 'a'); write('a.lock')",
        "logging.FileHandler('messages.txt').close()",
        "if i == 3: write('failures.txt', 'a')",
        "write(f'out/{i}'); os.close(os.open('out', os.O_RDONLY))",
        "sql('insert into t values (1)')",
        "sql(f'update t set x = {i} where x = 0')",
        "sql(f'create table t{i} (x); insert into t{i} values (1); drop table t{i}')",
        "sql('create temp table s (x); insert into s values (1); drop table s')",
        "sql('create table t (x); insert into t values (1); drop table t', ':memory:')",
        "sql('create table t (x); insert into t values (1); drop table t', '.hidden')",
        "__name__ = 'optuna.storages'; sql('drop table t; create table t (x)')",
    ],
)
def test_other_uses_of_files_pass_without_a_note(body: str) -> None:
    assert run(body) == (Status.DONE, "")


@pytest.mark.parametrize(
    ("body", "places"),
    [
        ("write('t.csv', 'a'); write('u.csv', 'a')", ["the file t.csv"]),
        ("sql('update t set x = 1')", ["the table `t` of db"]),
        ("write('t'); write('t', 'a')", []),
        ("write('run.log', 'a'); logging.FileHandler('messages.txt').close()", []),
    ],
)
def test_a_batch_reports_its_first_rows(body: str, places: list[str]) -> None:
    reported: list[str] = []
    outcome_of(body, 0, on_rows=reported.append)
    assert reported == places


def test_another_iteration_must_not_read_an_appended_file() -> None:
    assert refusal_of((1, outcome_of("write('t', 'a')", 1)), (0, outcome_of("read('t')", 0)))
