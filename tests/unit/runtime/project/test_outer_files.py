"""The root of a project, and which files outside the working directory are sent."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from rustray._base.system.watch import FolderWatch
from rustray._runtime.project import folders, git_index, outer_files
from rustray._runtime.project.files import File
from rustray._runtime.project.named_inputs import first_unsent, possible_paths
from rustray._runtime.project.outer_files import ProjectScanner


class Project:
    def __init__(self, top: Path, watch: FolderWatch) -> None:
        self.top = top
        self.working = top / "notebooks"
        self.working.mkdir(parents=True)
        self._scanner = ProjectScanner(watch)

    def create(self, *names: str, text: str = "1") -> None:
        for name in names:
            (self.top / name).parent.mkdir(parents=True, exist_ok=True)
            (self.top / name).write_text(text)

    def git(self, *words: str) -> None:
        subprocess.run(["git", *words], cwd=self.top, check=True, capture_output=True)

    def track(self, *names: str) -> None:
        self.create(*names)
        self.git("init")
        self.git("add", *names)

    def scan(self) -> folders.Listing:
        return self._scanner.scan(folders.data_roots(str(self.working)))

    def sent(self) -> set[str]:
        return {
            os.path.relpath(path, self.top)
            for path, (stamp, note) in self.scan().items()
            if stamp and not note
        }

    def note(self, name: str) -> str:
        return self.scan()[f"{self.top}/{name}"][1]


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    with contextlib.closing(FolderWatch()) as watch:
        yield Project(tmp_path / "project", watch)


@pytest.mark.parametrize(
    ("marks", "root"),
    [
        ([], ""),
        (["home/a/.git"], "home/a"),
        (["home/a/.git", "home/a/b/.git"], "home/a/b"),
        (["home/a/.git", "home/a/b/c/.git"], ""),
        (["home/a/.git", "home/a/b/.rustrayignore"], "home/a"),
        (["home/.git", "home/a/b/.rustrayignore"], "home/a/b"),
        ([".git", ".rustrayignore", "home/.git", "home/.rustrayignore"], ""),
    ],
)
def test_the_root(project: Project, monkeypatch: pytest.MonkeyPatch, marks: list[str], root: str) -> None:
    monkeypatch.setenv("HOME", str(project.top / "home"))
    project.create(*marks)
    (working,) = folders.data_roots(str(project.top / "home/a/b/c"))
    assert working.project.removeprefix(f"{project.top}/") == root


def test_only_tracked_files_that_are_not_private_are_sent(project: Project) -> None:
    project.track("data/a b.csv", "data/kaggle.json", ".github/ci.yml", "other.ipynb", "data/run.log")
    project.create("data/a", "private/table.csv", "notebooks/untracked.csv")
    project.create(".gitignore", text="*.log")
    (project.top / "data/settings.json").symlink_to("kaggle.json")
    (project.top / "data/cycle").symlink_to("..")
    project.git("add", "data/settings.json", "data/cycle")
    assert project.sent() == {"data/a b.csv", "notebooks/untracked.csv"}


@pytest.mark.parametrize("name", ["data/raw/a [1].csv", "data/a.log", "notebooks/out/a.log"])
@pytest.mark.parametrize("choice", [0, 1], ids=["file", "folder"])
def test_the_line_of_the_note_includes_the_file(project: Project, name: str, choice: int) -> None:
    project.git("init")
    project.create(name, "other.csv")
    project.create(".gitignore", text="*.log\nraw/\nout/")
    note = project.note(name)
    Path(re.findall(r"/\S+\.rustrayignore", note)[0]).write_text(re.findall("'(.*?)'", note)[choice])
    assert project.sent() == {name}


def test_without_git_only_included_files_are_sent(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    project.create("data/a", "data/token.txt", "private/a")
    project.create(".rustrayignore", text="!data/")
    assert project.sent() == {"data/a"}
    project.track("private/a")
    monkeypatch.setenv("PATH", "")
    assert "Git cannot list the files" in project.note("private/a")


def test_near_and_small_folders_get_what_the_working_directory_leaves(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    project.working = project.top / "study/notebooks"
    project.track("a/1", "study/data/1", "study/data/2", *(f"study/big/{number}" for number in range(3)))
    project.create("study/notebooks/own", text="large")
    monkeypatch.setattr(folders, "MAX_ENTRIES", 11)
    assert project.sent() == {"study/notebooks/own", "study/data/1", "study/data/2"}
    assert project.note("a/") == project.note("study/big/") == folders.NO_ROOM
    monkeypatch.setattr(folders, "MAX_ENTRIES", 100)
    monkeypatch.setattr(folders, "MAX_FOLDER_BYTES", 5)
    assert project.sent() == {"study/notebooks/own"}
    assert project.note("a/1") == folders.TOO_LARGE
    monkeypatch.setattr(folders, "MAX_ENTRIES", 1)
    assert project.sent() == {"study/notebooks/own"}
    assert project.note("study/") == folders.NO_ROOM


def test_a_later_scan_sees_each_change_but_repeats_no_work(
    project: Project, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (outer_files, git_index):
        # No file counts as very new, so that this test need not wait.
        monkeypatch.setattr(
            module, "stamp_of", lambda status: (status.st_size, status.st_mtime_ns, 0, status.st_ino)
        )
    project.track("data/a", "data/b")
    project.create(".gitignore", text="")
    os.utime(project.top / "data", (0, 0))
    first = project.scan()
    with monkeypatch.context() as patch:
        patch.delattr(subprocess, "run")
        patch.delattr(outer_files.OuterFiles, "_read")
        assert project.scan() == first
        project.create("data/a", text="longer")
        assert project.scan() != first
    project.create("data/c")
    assert "Git does not track it" in project.note("data/c")
    project.git("add", "data/c")
    assert project.sent() == {"data/a", "data/b", "data/c"}
    project.create(".gitignore", text="b")
    assert project.sent() == {"data/a", "data/c"}


def test_which_inputs_name_unsent_files(project: Project, tmp_path: Path) -> None:
    project.track("data/sent.csv")
    project.create("data/raw.csv", "data/result.csv", "../elsewhere.csv", "notebooks/token")
    listing = project.scan()
    on_server = {f"{project.top}/data/result.csv": File("digest", is_written=True)}

    def note(*inputs: object) -> str:
        unsent = first_unsent(possible_paths(inputs), str(project.working), listing, on_server)
        return unsent.note if unsent else ""

    assert not note(
        "../data/sent.csv", "../data/result.csv", "../figures/new.png", "/scratch/a.csv", "../data"
    )
    assert not note(1.5, "token", ".", "/", "A sentence.", "https://example.org/a", "a.\0", "a." * 300)
    for value in (
        "../data/raw.csv",
        (0, (Path("../data/raw.csv"), 1)),
        {"path": project.top / "data/raw.csv"},
    ):
        assert "'!/data/raw.csv'" in note("../data/sent.csv", value)
    assert note(tmp_path / "elsewhere.csv") == folders.OUTSIDE
