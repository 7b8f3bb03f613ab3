"""Errors reach logs and shared notebooks, so they neither show nor store keys."""

import os
import pickle
import traceback
from pathlib import Path

import pytest

import rustray
from rustray._base.errors.task_error import plain_error

KEY = "made-up-0123456789"


def ask(*_arguments: object, **_options: object) -> None:
    key = "-".join(["made", "up", "0123456789"])
    raise ConnectionError(len(key))


@pytest.fixture(autouse=True)
def data_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUSTRAY_DATA_DIR", str(tmp_path))


def test_the_error_of_a_task_shows_its_files_and_numbers_but_no_key() -> None:
    options = {
        "headers": {"Authorization": f"Bearer {KEY}"},
        "url": f"postgresql://ann:{KEY}@db/lab?key={KEY}",
    }
    with pytest.raises(ConnectionError) as raised:
        rustray.get(rustray.remote(ask).remote("missing/f17.csv", 0.5, KEY, **options))
    text = "".join(traceback.format_exception(raised.value))
    assert (
        "('missing/f17.csv', 0.5, <str>, headers={'Authorization': <str>}, url='postgresql://db/lab')" in text
    )
    assert KEY not in text
    assert (
        f"key='{KEY}'" in plain_error(raised.value)._trace.sections[0].frames[-1].variables
    )  # for %xmode Verbose
    assert KEY.encode() not in pickle.dumps(raised.value)


def test_a_map_shows_its_input_and_stores_no_local_variable(tmp_path: Path) -> None:
    results = rustray.map(ask, ["a prompt", f"https://service.example/v1?key={KEY}"], errors="keep")
    assert "'a prompt'" in str(results[0]) and "'https://service.example/v1'" in str(results[1])
    assert KEY not in repr(rustray.runs("ask")[0].errors)
    results = rustray.map(ask, ["a prompt"], errors="keep", name="plain")
    assert KEY.encode() not in pickle.dumps([results, results.failed])
    (folder,) = tmp_path.glob(f"runs/*/*-{rustray.runs('plain')[0].id}")
    for file in folder.iterdir():
        assert os.fsencode(KEY) not in file.read_bytes(), file
