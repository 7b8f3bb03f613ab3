"""Written files wait on the disk for the next keeper."""

from __future__ import annotations

from pathlib import Path

import pytest

from rustray.project import keeper
from rustray.project.files import File, Written
from rustray.project.keeper import ProjectKeeper, Version

WRITTEN = Written("/project/result.csv", File("digest", 3, is_written=True), (None,), "server")


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of a keeper that has ended with an undelivered file."""
    monkeypatch.setattr(keeper, "projects_folder", lambda: str(tmp_path))
    monkeypatch.setattr(ProjectKeeper, "_end_when_idle", lambda _self: None)
    first = ProjectKeeper("project")
    first.add_written([WRITTEN], {"digest": b"1,2"})
    first.__ray_shutdown__()
    first._claim.close()
    return tmp_path / "project-0"


def test_the_next_keeper_delivers_the_file(folder: Path) -> None:
    second = ProjectKeeper("project")
    second._claim.close()
    assert second.collect(1, [], Version())[:2] == ([WRITTEN], {"digest": b"1,2"})


def test_a_folder_with_a_damaged_index_stays_as_it_is(folder: Path) -> None:
    (folder / "index").write_bytes((folder / "index").read_bytes()[:40])
    with pytest.warns(UserWarning, match=f"Copy what you need from {folder},"):
        second = ProjectKeeper("project")
    second._claim.close()
    assert second.collect(1, [], Version()).writes == []
    assert (folder / "contents" / "digest").read_bytes() == b"1,2"
