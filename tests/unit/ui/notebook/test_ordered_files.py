"""The files of ordered lines are compared with the files of the workers."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from rustray._runtime.fingerprints.files.observer import BatchFiles, Observer
from rustray._ui.notebook.loops.files import OrderedFiles


@pytest.fixture(autouse=True)
def in_folder_with_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in "a0123":
        Path(name).write_text("old")


def replayed(in_worker: str, ordered: str) -> OrderedFiles:
    space: dict[str, Any] = {
        "Path": Path,
        "read": lambda name: Path(str(name)).read_text(),
        "write": lambda name: Path(str(name)).write_text("new"),
    }
    workers = BatchFiles(Observer(is_copy=False, waits=False))
    with open("scores", "w") as space["log"]:
        with workers.element(lambda: space["i"]):
            exec(f"for i in range(3): {in_worker}", space)
        files = OrderedFiles(workers.report(range(3)).own)
        with files.observing(space, lambda: space["i"]):
            exec(f"for i in range(3): {ordered}", space)
    return files


@pytest.mark.parametrize(
    ("in_worker", "ordered", "reason"),
    [
        ("read('a')", "write('a')", "written the file a,"),
        ("write('a')", "write('a')", "written the file a,"),
        ("read(i)", "write(i + 1)", "written the file 1,"),
        ("Path('b').exists()", "write('b')", "written the file b,"),
        ("read('scores')", "log.write('1')", "written the file scores,"),
        ("write('a')", "i == 2 and read('a')", "read the file a,"),
        ("write(i)", "read(i + 1)", "read the file 1,"),
    ],
)
def test_a_file_that_needs_the_plain_order(in_worker: str, ordered: str, reason: str) -> None:
    assert reason in replayed(in_worker, ordered).conflict()


@pytest.mark.parametrize(
    ("in_worker", "ordered"),
    [
        ("write(i)", "read(i)"),
        ("write(i + 1)", "read(i)"),
        ("read(i)", "write(i)"),
        ("read('a')", "read('a')"),
        ("read(i)", "write('best'); read('best'); log.write('1')"),
        ("write('.lock')", "write('.lock')"),
        ("Path('out').mkdir(exist_ok=True)", "Path('out').mkdir(exist_ok=True)"),
    ],
)
def test_other_files_are_allowed(in_worker: str, ordered: str) -> None:
    assert replayed(in_worker, ordered).conflict() == ""


def test_the_note_for_ssh_needs_a_written_file() -> None:
    assert "file best on this computer" in replayed("pass", "write('best')").note_for_ssh()
    assert "file scores on this computer" in replayed("pass", "log.write('1')").note_for_ssh()
    assert (
        replayed(
            "write(i)", "read(i); write('.tool'); print(i); Path('b').exists(); log.flush()"
        ).note_for_ssh()
        == ""
    )
