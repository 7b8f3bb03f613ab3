"""The data folders of all releases stay readable. tests/data_folders/write.py has written them."""

from __future__ import annotations

import shutil
from pathlib import Path

import pandas as pd
import pytest

import rustray
from tests.support import ROOT

ARCHIVES = sorted((ROOT / "tests/data_folders").glob("*.zip"))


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
