"""The rule for repairs is the table in docs/map.md."""

from __future__ import annotations

import shutil
from itertools import product
from pathlib import Path

import pytest

from rustray._maps.saved.writing.repairs import Attempt, can_be_repair
from rustray._maps.saved.writing.resume import attempt_of
from rustray._runtime.fingerprints.files.appended import lost_rows
from rustray._runtime.fingerprints.files.stamps import IGNORED, Use
from rustray._storage.durable.runs import RunStore, read_all
from tests.support import ROOT

EITHER = [False, True]
YES_OR_UNKNOWN = [True, None]


@pytest.mark.parametrize(
    ("row", "resumes", "keeps_errors", "has_failed_element"),
    [
        ("had no `resume`, and did not succeed", [False], EITHER, EITHER),
        ("had a failed element, however it ended", YES_OR_UNKNOWN, [False], [True]),
        ('had a failed element, and `errors="keep"`', YES_OR_UNKNOWN, [True], [True]),
        ("was stopped or killed, without a failed element", YES_OR_UNKNOWN, EITHER, [False]),
    ],
)
def test_the_table(row, resumes, keeps_errors, has_failed_element):
    lines = (ROOT / "docs/map.md").read_text().splitlines()
    for facts in product(resumes, keeps_errors, has_failed_element):
        after_edit = "kept" if can_be_repair(Attempt(*facts)) else "`ResumeError`"
        assert f"| {row} | kept | {after_edit} |" in lines


def test_an_old_run_does_not_say_whether_it_had_resume(tmp_path: Path) -> None:
    shutil.unpack_archive(ROOT / "tests/data_folders/0.4.0.zip", tmp_path)
    runs = read_all(RunStore(str(tmp_path / "runs"), limit=0).folders())
    assert set(map(attempt_of, runs)) == {Attempt(resumes=None, keeps_errors=True, has_failed_element=True)}


@pytest.mark.parametrize(("path", "is_refused"), [("table.csv", True), ("run.log", False)])
def test_an_old_run_has_no_sizes_of_appended_files(path: str, is_refused: bool) -> None:
    entry = Use.APPENDED, path
    assert bool(lost_rows({entry: IGNORED}, present={entry: b"100"})) == is_refused
