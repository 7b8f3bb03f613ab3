"""Which files follow a program, the proof that a folder is shared, and the removal of old copies."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from rustray.project import files, folders
from rustray.project.copies import Copy
from rustray.project.folders import IGNORED, TOO_LARGE, TOO_MANY, data_roots, is_shared, prove, scan


def create(top: Path, *names: str) -> None:
    for name in names:
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(name)


def notes(top: Path) -> dict[str, str]:
    listing = scan(data_roots(str(top)), lambda _folder: None)
    return {os.path.relpath(path, top): note for path, (stamp, note) in listing.items() if stamp or note}


def test_private_ignored_and_large_files_stay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(folders, "MAX_FILE_BYTES", 20)
    create(tmp_path, ".git/HEAD", "nb/a.csv", "nb/.env", "nb/out/b", "nb/env/pyvenv.cfg", "nb/id_rsa")
    (tmp_path / ".gitignore").write_text("out/")
    (tmp_path / "nb/large").write_bytes(bytes(21))
    assert notes(tmp_path / "nb") == {"a.csv": "", "out/b": IGNORED, "id_rsa": IGNORED, "large": TOO_LARGE}


def test_a_home_is_not_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    create(tmp_path, "a.csv", "data/b.csv", "Documents/tax", ".ssh/config", ".netrc")
    (tmp_path / ".rustrayignore").write_text("!.ssh/")
    assert notes(tmp_path) == {"a.csv": "", "data/b.csv": ""}


def test_a_huge_folder_is_not_listed_to_its_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(folders, "MAX_ENTRIES", 5)
    create(tmp_path, *map(str, range(30)))
    listed = notes(tmp_path)
    assert listed.pop(".") == TOO_MANY and len(listed) <= 6


def test_a_copy_of_a_folder_is_not_shared(tmp_path: Path) -> None:
    create(tmp_path, "one/a")
    proof = prove(str(tmp_path / "one"), "session")
    shutil.copytree(tmp_path / "one", tmp_path / "copy")
    assert [is_shared(str(tmp_path / name), proof) for name in ("one", "copy", "none")] == [
        True,
        False,
        False,
    ]


def test_unused_copies_keep_only_the_files_of_tasks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUSTRAY_DATA_DIR", str(tmp_path))
    copies = {name: Copy(name, SimpleNamespace()) for name in ("old", "written", "recent")}
    for name, copy in copies.items():
        with copy._locked():
            create(Path(copy.top), "p/sent", *["p/result"] * (name == "written"))
            copy.record.files["/p/sent"] = files.read(f"{copy.top}/p/sent")[0], (0, 0, 0, 0)
        if name != "recent":
            os.utime(Path(copy.top).parent, (0, 0))
    copies["recent"].remove_unused_copies()
    left = {str(path.relative_to(files.projects_folder())) for path in tmp_path.resolve().rglob("p/*")}
    assert left == {"recent/files/p/sent", "written/files/p/result"}
    assert not Path(copies["old"].top).parent.exists()


def test_another_name_of_an_installed_module_adds_no_folder(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "alias", sys.modules["_pytest.main"])
    assert not [root for root in folders.module_roots() if "_pytest" in root.folder]
