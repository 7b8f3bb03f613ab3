"""A plain loop is refused if its iterations need their order in a file."""

from __future__ import annotations

import logging
import os
from array import array
from pathlib import Path

import pytest

from rustray._maps.job import events
from rustray._maps.job.core import MapCore, Phase
from rustray._maps.kinds import MAP
from rustray._maps.loops.kind import LoopKind
from rustray._maps.plan import Plan
from rustray._maps.records import Chunk, Outcome, Status
from rustray._runtime.fingerprints.files.observer import BatchFiles, Observer

SCRATCH = "write('in.txt'); read('in.txt')"


def write(path: str, mode: str = "w") -> None:
    Path(path).parent.mkdir(exist_ok=True)
    with open(path, mode) as file:
        file.write("row")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def outcome_of(body: str, index: int) -> Outcome:
    names = {"write": write, "read": lambda path: Path(path).read_text(), "os": os, "logging": logging}
    files = BatchFiles(Observer(is_copy=False, waits=False))
    with files.element(lambda: 0):
        exec(body, {"i": index, **names})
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
