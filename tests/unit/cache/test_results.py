"""Saved results: what is saved, the size limit, and the command."""

from __future__ import annotations

import os
import pickle
from pathlib import Path

import pytest

from rustray.cache.fingerprints import Fingerprint
from rustray.cache.results import Result
from rustray.cli import main
from rustray.durable import store_folder
from rustray.durable.results import FILE_NAME, LIMIT_VARIABLE, ResultTable
from rustray.durable.store import DurableStore
from rustray.errors import DurableStoreError
from rustray.model.options import TaskOptions
from rustray.serialization import deserialize, serialize
from tests.unit.cache.programs import describe, key_of, run, write


def save(values: dict[int, object], name: str = "f", seconds: float = 1.0) -> list[str]:
    fingerprint = Fingerprint(name, abs, TaskOptions())
    results = [(key_of(fingerprint, x), Result(serialize(value), seconds)) for x, value in values.items()]
    return fingerprint.cache.save(results)


def load(*inputs: int, name: str = "f") -> list[object]:
    fingerprint = Fingerprint(name, abs, TaskOptions())
    cache = pickle.loads(pickle.dumps(fingerprint.cache))
    hits = cache.load([key_of(fingerprint, x) for x in inputs])
    return [hit and deserialize(hit.value.pickle, hit.value.buffers) for hit in hits]


def table_files() -> list[Path]:
    ResultTable(store_folder()).flush()
    return list(Path(store_folder(), FILE_NAME).iterdir())


def test_values_come_back_from_a_private_file() -> None:
    assert save({1: "one", 2: b"x" * 100_000}) == []
    assert load(2, 3, 1) == [b"x" * 100_000, None, "one"]
    assert {file.stat().st_mode & 0o777 for file in table_files()} == {0o600}
    assert DurableStore(store_folder()).changes() == []


def test_a_result_has_the_present_classes_and_markers() -> None:
    program = "class A: pass\nclass B: pass\nNONE = object()\nx = B()\ndef f(x): return A(), x, NONE"
    for is_first in (True, False):
        names = run(program)
        fingerprint = Fingerprint("f", names["f"], TaskOptions())
        key = key_of(fingerprint, names["x"])
        if is_first:
            fingerprint.cache.save([(key, Result(serialize(names["f"](names["x"])), 2.5))])
    (hit,) = fingerprint.cache.load([key])
    assert hit is not None and hit.seconds == 2.5
    a, b, marker = deserialize(hit.value.pickle)
    assert (type(a), type(b), marker) == (names["A"], names["B"], names["NONE"])


@pytest.mark.parametrize(
    ("program", "changed"),
    [
        ("f = abs\nx = 'a.txt'", "a.txt"),
        ("f = abs\nx = 'output.txt'", "output.txt"),
        ("f = lambda x: open('a.txt')", "a.txt"),
        ("from m import f", "m.py"),
    ],
)
def test_a_file_that_changes_during_the_run(program: str, changed: str) -> None:
    write({"a.txt": "1", "m.py": "def f(x): pass"})
    fingerprint, key = describe(program)
    write({changed: "2"})
    reasons = fingerprint.cache.save([(key, Result(serialize(0), 1.0))])
    assert reasons == [f"{os.path.abspath(changed)} has changed during the run"]
    assert fingerprint.cache.load([key]) == [None]


def test_a_folder_that_cannot_be_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUSTRAY_DATA_DIR", os.devnull)
    with pytest.raises(DurableStoreError, match="RUSTRAY_DATA_DIR"):
        load(1)


def test_the_least_recently_used_results_are_evicted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(LIMIT_VARIABLE, str(1 / 1024))
    for x in range(6):
        save({x: bytes(250_000)})
        assert load(0) != [None]
        assert sum(file.stat().st_size for file in table_files()) <= 1 << 20
    assert [value is not None for value in load(0, 1, 2, 5)] == [True, False, False, True]
    assert save({9: bytes(600_000)}) == ["the result is larger than 512 KiB"]


def test_the_command_lists_and_clears(capsys: pytest.CaptureFixture[str]) -> None:
    def lines(*words: str) -> list[str]:
        assert main(["cache", *words]) == 0
        return [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]

    save({1: 1, 2: 2}, "fit", 7500)
    save({1: 1}, "load")
    load(1, 2, name="fit")
    heading, first, second = lines()
    assert heading == "function entries size time saved last use"
    assert first.startswith("fit 2 ") and " 4 h 10 min " in first and second.startswith("load 1 ")
    assert lines("clear", "fit") == ["Removed 2 results."]
    assert load(1, name="fit") == [None] and load(1, name="load") == [1]
    assert lines("clear") == ["Removed 1 result."]
    assert lines() == ["There are no cached results."]
