"""A plain loop is refused if its iterations need their order in a file."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import sqlite3
from array import array
from pathlib import Path

import pytest

from rustray._maps.job import events
from rustray._maps.job.core import MapCore, Phase
from rustray._maps.kinds import MAP
from rustray._maps.loops.kind import LoopKind
from rustray._maps.plan import Plan
from rustray._maps.records import Chunk, Outcome, Status
from rustray._runtime.fingerprints.files.events import observe_tables
from rustray._runtime.fingerprints.files.observer import BatchFiles, Observer

SCRATCH = "write('in.txt'); read('in.txt')"


def write(path: str, mode: str = "w") -> None:
    Path(path).parent.mkdir(exist_ok=True)
    with open(path, mode) as file:
        file.write("row")


def sql(script: str, file: str = "db") -> None:
    with contextlib.closing(sqlite3.connect(file)) as connection:
        connection.executescript(script)


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def outcome_of(body: str, index: int) -> Outcome:
    names = {"write": write, "read": lambda path: Path(path).read_text(), "os": os, "logging": logging}
    files = BatchFiles(Observer(is_copy=False, waits=False))
    with files.element(lambda: 0):
        exec(body, {"i": index, "sql": sql, **names})
    return Outcome([None], array("d", [1.0]), reads=files.report([0])._replace(worker=str(index % 2)))


def run(
    body: str, *, is_loop: bool = True, concurrency: int | None = None, stop_at: int = -1
) -> tuple[Status, str]:
    """Run eight iterations as if two workers took turns. Return the status and the notes."""
    kind = LoopKind("for") if is_loop else MAP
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
        ("write('t.csv', 'w' if i == 7 else 'a')", "t.csv anew"),
        (SCRATCH, "in.txt and then read"),
        (f"{SCRATCH}; os.remove('in.txt')", "in.txt and then read"),
        ("write('in.txt'); os.system('test -f in.txt')", "in.txt and then read"),
        (f"if i > 2: {SCRATCH}", "in.txt and then read"),
    ],
)
def test_a_shared_file_refuses_only_a_plain_loop(body: str, reason: str) -> None:
    status, notes = run(body)
    assert status is Status.REFUSED
    assert notes.count(reason) == 1
    assert run(body, is_loop=False)[0] is Status.DONE


def test_a_stop_does_not_keep_the_values_from_a_scratch_file() -> None:
    assert run(SCRATCH, stop_at=3)[0] is Status.REFUSED


def test_each_worker_may_have_its_own_scratch_file() -> None:
    assert run("write(f'{i % 2}.tmp'); read(f'{i % 2}.tmp')", stop_at=3)[0] is Status.STOPPED


def test_a_missing_download_is_no_scratch_file() -> None:
    outcome = outcome_of("if not os.path.exists('data'): write('data')\nread('data')", 0)
    assert outcome.reads is not None and outcome.reads.writes[0].read_back == []


def test_iterations_that_never_overlap_may_share_a_scratch_file() -> None:
    assert run(SCRATCH, concurrency=1)[0] is Status.DONE


@pytest.mark.parametrize(
    ("body", "note"),
    [
        ("write('t.csv', 'a')", "another order"),
        ("write('progress.txt')", "have replaced"),
        ("if i < 2: write('download')\nread('download')", "have replaced"),
        ("write('model_cache/a'); read('model_cache/a')", "have replaced"),
        ("write(f'{i}.txt'); write(f'{i}.txt', 'a'); read(f'{i}.txt')", ""),
        ("write('.tool/a'); write('.tool/a', 'a'); read('.tool/a')", ""),
        ("logging.FileHandler('messages.txt').close()", ""),
        ("if i == 3: write('failures.txt', 'a')", ""),
        ("write(f'out/{i}'); os.close(os.open('out', os.O_RDONLY))", ""),
    ],
)
def test_other_uses_of_files_get_at_most_a_note(body: str, note: str) -> None:
    status, notes = run(body)
    assert status is Status.DONE
    assert note in notes
    assert bool(notes) == bool(note)


@pytest.mark.parametrize(
    ("body", "status", "note"),
    [
        ("sql('insert into t values (1)')", Status.DONE, "appended to the table `t` of db"),
        (
            "sql('insert into t values (1)' if i else 'drop table t; create table t (x)')",
            Status.REFUSED,
            "dropped",
        ),
        ("sql('select * from t')", Status.DONE, ""),
        ("sql(f'update t set x = {i} where x = 0')", Status.DONE, ""),
        ("sql(f'create table t{i} (x); insert into t{i} values (1); drop table t{i}')", Status.DONE, ""),
        ("sql('create temp table s (x); insert into s values (1); drop table s')", Status.DONE, ""),
        ("sql('create table t (x); insert into t values (1); drop table t', ':memory:')", Status.DONE, ""),
        ("sql('create table t (x); insert into t values (1); drop table t', '.hidden')", Status.DONE, ""),
        ("__name__ = 'optuna.storages'; sql('drop table t; create table t (x)')", Status.DONE, ""),
        ("__name__ = 'mlflow.store'; sql('insert into t values (1)')", Status.DONE, ""),
    ],
)
def test_the_tables_of_sqlite_are_checked_like_files(body: str, status: Status, note: str) -> None:
    observe_tables()
    sql("create table t (x)")
    ended, notes = run(body)
    assert ended is status
    assert note in notes
    assert bool(notes) == bool(note)


@pytest.mark.parametrize(
    ("body", "adds_rows"),
    [
        ("write('t.csv', 'a')", True),
        ("sql('create table t (x); update t set x = 1')", True),
        ("write('t')", False),
    ],
)
def test_after_a_crash_a_loop_that_adds_rows_runs_each_iteration_alone(body: str, adds_rows: bool) -> None:
    observe_tables()
    core = MapCore(Plan(may_batch=True, may_give_up=False), kind=LoopKind("for"))
    inputs = range(1000)
    core.step(events.InputsAdded(Chunk(inputs, [], inputs, inputs, is_plain=True, is_last=True)), 0.0)
    first, *_others = core.step(events.Tick(workers=2), 0.0)
    assert isinstance(first, events.Submit)
    outcome = dataclasses.replace(outcome_of(body, 0), seconds=array("d", [1e-4]))
    core.step(events.BatchAnswered(first.batch, outcome), 0.0)
    core.step(events.BatchRepeated(1, 3, "1 to 3"), 0.0)
    core.step(events.BatchRepeated(2, 2, "2"), 0.0)
    sizes = {
        action.batch.size for action in core.step(events.Tick(2), 0.0) if isinstance(action, events.Submit)
    }
    assert (sizes == {1}) == adds_rows
    core.step(events.StopRequested(Status.STOPPED), 0.0)
    notes = [
        action.text for action in core.step(events.TasksStopped(), 0.0) if isinstance(action, events.Note)
    ]
    assert any("rows twice: 1 to 3. " in note for note in notes) == adds_rows
