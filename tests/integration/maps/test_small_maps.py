"""Maps in the loop of an optimiser, and the habits that users bring from joblib."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest

import rustray
from rustray._maps.job import tasks
from rustray.errors import OptionError
from tests.support import eventually, tick, ticks


@pytest.fixture
def classes(monkeypatch):
    """The scheduling class of each map. Maps with the same class use the same leases."""
    found = []
    create = tasks.scheduling_class

    def record(*args, **options):
        found.append(create(*args, **options))
        return found[-1]

    monkeypatch.setattr(tasks, "scheduling_class", record)
    return found


def test_a_new_parameter_needs_no_new_leases(classes):
    for base in range(3):
        assert rustray.map(partial(pow, base), [1, 2]) == [base, base**2]
    assert len(set(classes)) == 1


@pytest.mark.parametrize("size", [1_000, 20_000, 200_000])
def test_an_unchanged_array_needs_no_new_leases(classes, size):
    array = np.zeros(size)

    def read(index):
        return array[index]

    for _ in range(3):
        assert rustray.map(read, [5]) == [0]
    assert len(set(classes)) == 1
    array[5] = 1
    assert rustray.map(read, [5]) == [1]


def test_n_jobs_names_our_option():
    with pytest.raises(OptionError, match="use max_concurrency"):
        rustray.map(abs, [1], n_jobs=2)


def output_of_two_workers(write, tmp_path, capsys):
    def element(number):
        tick(tmp_path / "arrived")
        eventually(lambda: ticks(tmp_path / "arrived") == 2)
        write(number)

    rustray.map(element, range(2), progress=False)
    return "".join(capsys.readouterr())


@pytest.mark.parametrize(("name", "mode", "notes"), [("all", "w", 1), ("all", "a", 0), ("part-{}", "w", 0)])
def test_a_note_names_a_file_that_two_workers_replace(name, mode, notes, tmp_path, capsys):
    def write(number):
        (tmp_path / "out").mkdir(exist_ok=True)
        with open(tmp_path / "out" / name.format(number), mode) as file:
            file.write("row")

    assert output_of_two_workers(write, tmp_path, capsys).count("have replaced the file") == notes


@pytest.mark.slow
@pytest.mark.parametrize(("rows_of_chunk", "notes"), [(2, 1), (1, 0)])
def test_rows_in_one_chunk_of_a_zarr_array(rows_of_chunk, notes, tmp_path, capsys):
    zarr = pytest.importorskip("zarr")
    out = zarr.create_array(tmp_path / "out.zarr", shape=(2, 3), chunks=(rows_of_chunk, 3), dtype="int32")

    def write(row):
        out[row] = 1

    assert output_of_two_workers(write, tmp_path, capsys).count("have replaced the file") == notes
