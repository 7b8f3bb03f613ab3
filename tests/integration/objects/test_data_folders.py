"""Durable values stay readable since 0.8, and saved runs since 0.10. tests/data_folders/write.py wrote them."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest

import rustray
from tests.support import ROOT

ARCHIVES = sorted(ROOT.glob("tests/data_folders/*.zip"))
WITH_OLD_RUNS = "0.8.0", "0.9.0"


def test_this_version_has_a_data_folder() -> None:
    assert rustray.__version__ in [archive.stem for archive in ARCHIVES]


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda archive: archive.stem)
def test_durable_values(archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.unpack_archive(archive, tmp_path)
    (tmp_path / "durable-values").chmod(0o700)
    monkeypatch.setenv("RUSTRAY_DATA_DIR", str(tmp_path))
    with rustray.init("local", num_cpus=1, namespace="stored"):
        assert rustray.get("table").iloc[2].tolist() == [2, "x", pd.Timestamp("2020-01-02")]
        assert rustray.get("masked").tolist() == [1, None]
        assert rustray.get("broadcast").sum() == 300_000
        sample = rustray.get("sample")
        assert (sample.unit, sample.phase.name) == ("kg", "SOLID")
        assert rustray.get(rustray.get("refs")) == [7]
        results = rustray.get("results")
        assert results.items()[0] == ("a", 1)
        ((key, error),) = results.failed
        assert key == "b" and isinstance(error, ValueError)


READ_RUN = """
import sys
sys.modules["IPython"] = None  # a script needs no Jupyter
import rustray
(run,) = rustray.runs("fit")
assert (run.state, run.errors[0].source) == ("failed", "n=0") and "fitting 2" in run.output
point, table = run.results.items()[1]
assert point == {"n": 2} and table.share[0] == 3
assert isinstance(run.results[2], ZeroDivisionError)
"""


@pytest.mark.parametrize("archive", ARCHIVES, ids=lambda archive: archive.stem)
def test_a_failed_run(archive: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.unpack_archive(archive, tmp_path)  # the files get the present time, so the run has not expired
    assert not any(b"rustray._" in file.read_bytes() for file in tmp_path.glob("runs/*/*/values"))
    monkeypatch.setenv("RUSTRAY_DATA_DIR", str(tmp_path))
    before = {file: file.read_bytes() for file in tmp_path.glob("runs/*/*/*")}
    reading = subprocess.run([sys.executable, "-c", READ_RUN], capture_output=True, text=True, check=False)
    if archive.stem in WITH_OLD_RUNS:
        assert "Use RustRay 0.10.0" in reading.stderr
        assert {file: file.read_bytes() for file in before} == before
    else:
        assert reading.returncode == 0, reading.stderr
