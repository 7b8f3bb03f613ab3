"""The shortcuts of maps give each element what a loop gives it: rows, groups, simple values and large results."""

import dataclasses
import math
import operator
import os
import pickle
import random
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pandas as pd
import pytest

import rustray
from rustray._maps.driver import inputs
from rustray._pickling import classes
from rustray.errors import OptionError
from tests.support import Gate, eventually, tick, ticks
from tests.support.ssh_server import also_over_ssh

pytestmark = also_over_ssh("cluster")


def same(value: object) -> object:
    return value


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inputs, "CHUNK_BYTES", 4000)


@pytest.mark.usefixtures("small_chunks")
def test_rows_arrive_as_in_a_loop() -> None:
    numbers = np.arange(3000.0).reshape(100, 10, 3)
    arrays = [numbers, numbers.T, numbers.astype(">i2")[::-2], numbers[:9].astype(str), np.zeros((3, 0))]
    for array in (*arrays, np.broadcast_to(1, (4, 2)), np.array([[None, [1]]] * 2, dtype=object)):
        described = rustray.map(lambda row: (row.dtype, row.shape, row.tolist(), row.flags.writeable), array)
        assert described == [(row.dtype, row.shape, row.tolist(), row.flags.writeable) for row in array]


def test_rows_keep_the_order_of_their_axes_and_take_assignments() -> None:
    turned = np.arange(12).reshape(2, 2, 3).transpose(0, 2, 1)
    assert rustray.map(lambda row: list(row.ravel("K")), turned) == [list(row.ravel("K")) for row in turned]

    def assign(row: Any) -> object:
        row["a"] = 5
        return type(row), row["a"]

    records = np.zeros(2, [("a", "i8"), ("b", "f8")])
    assert rustray.map(assign, [records[0], records.view(np.recarray)[0]]) == [(np.void, 5), (np.record, 5)]


def test_tables_keep_large_integers_and_repeated_labels() -> None:
    large = 2**60 + 1
    assert rustray.map(lambda x: large // x, [1, 0], errors="keep").to_pandas()["value"][0] == large
    rows = rustray.map(lambda xs: pd.DataFrame({"id": xs, "p": 0.5}), [large, 2], batch_size=2)
    assert rows.to_pandas()["id"].tolist() == [large, 2]
    assert list(rustray.map(lambda x: pd.Series([1, 2], ["p", "p"]), [0]).to_pandas()["value"][0]) == [1, 2]


def test_a_note_names_the_column_that_the_key_hides(capsys: pytest.CaptureFixture[str]) -> None:
    assert rustray.map(lambda group: group.name, pd.DataFrame({"k": [1], "name": ["a"]}).groupby("k")) == [1]
    assert 'group["name"]' in capsys.readouterr().err


def test_a_row_is_private_to_each_attempt_and_a_failure_names_it(tmp_path: Path) -> None:
    def add_one(row: Any) -> float:
        row += 1
        tick(tmp_path / str(row[1] - row[0]))
        if ticks(tmp_path / str(row[1] - row[0])) == 1 or row[1] > 2:
            raise ValueError
        return float(row[0])

    rows = np.zeros((3, 20_000))
    rows[:, 1] = range(3)
    results = rustray.map(add_one, rows, retry_exceptions=True, max_retries=1, errors="keep", block=False)
    rows[0] = 7
    assert results[:2] == [1, 1] and [row[1] for row, _error in results.failed] == [2]
    assert rows[1, 0] == 0


@pytest.mark.usefixtures("small_chunks")
def test_groups_arrive_as_in_a_loop_and_have_their_key_as_name() -> None:
    days = pd.date_range("2024-01-01", periods=240, name="day")
    table = pd.DataFrame({"id": np.arange(240) % 40, "x": np.arange(240.0), "text": ["a", None, "c"] * 80})
    table["kind"] = pd.Categorical(["p", "q"] * 120, categories=["q", "p", "unused"])
    table.attrs["unit"] = "m"
    for groups in (
        table.groupby("id"),
        table.groupby(["kind", "id"], sort=False, observed=True)[["x"]],
        table.groupby("text", dropna=False)["x"],
        table.groupby("kind", observed=False),
        table.astype({"text": object}).assign(parts=[[1]] * 240).groupby("id"),
        table.set_index(["id", "kind"]).groupby("id"),
        table.set_index(days).groupby(pd.Grouper(freq="W")),
    ):
        results = rustray.map(lambda group: (repr(group.name), group.attrs, group), groups)
        for (name, attrs, arrived), (key, group) in zip(results, groups, strict=True):
            assert (name, attrs) == (repr(key), group.attrs)
            assert_equal = (
                pd.testing.assert_frame_equal if group.ndim == 2 else pd.testing.assert_series_equal
            )
            assert_equal(arrived, group if group.ndim == 2 else group.rename(key), check_index_type=True)


def test_the_cache_tells_equal_groups_by_their_keys() -> None:
    groups = pd.Series([1, 1], index=[0, 0]).groupby(["a", "b"])
    assert rustray.map(lambda group: group.name, groups, cache=True) == ["a", "b"]
    groups = pd.Series([1, 1], index=[0, 0]).groupby(["c", "b"])
    assert rustray.map(lambda group: group.name, groups, cache=True) == ["b", "c"]


def test_simple_values_keep_their_types_and_share_nothing() -> None:
    values: list[object] = [np.float64(0.1), np.float32(0.1), np.int64(-(2**63)), np.True_, np.uint8(3)]
    values += [["float64", 1.0], {1: None, "a": "b"}, {"a": np.float32(1)}, {}, (1, "a"), b"x"]
    assert repr(rustray.map(same, values)) == repr(values)

    shared = {"x": 0}

    def refilled(x: int) -> dict[str, int]:
        shared["x"] = x
        return shared

    assert rustray.map(refilled, range(500)) == [{"x": x} for x in range(500)]
    assert rustray.map(same, map(refilled, range(9))).items() == [({"x": x}, {"x": x}) for x in range(9)]


def test_dataclasses_share_nothing_fail_alone_and_see_an_edit_of_their_class() -> None:
    @dataclasses.dataclass
    class Config:
        rate: float
        seen: list[object]

    def run(config: Any) -> object:
        config.seen.append(config.rate * config.factor)
        return (rate for rate in config.seen) if config.rate == 150 else config

    shared: list[object] = []
    configs = [Config(rate, shared) for rate in range(200)]
    for Config.factor in 2, 3:
        results = rustray.map(run, configs, errors="keep")
        assert [failed.input.rate for failed in results.failed] == [150]
        assert results[:150] == [Config(rate, [rate * Config.factor]) for rate in range(150)]

    def edited_in_between() -> Iterator[Config]:
        for Config.factor in range(5):
            yield Config(1, [])

    assert rustray.map(operator.attrgetter("factor"), edited_in_between())[-1] == 4


def test_the_class_of_many_inputs_is_compared_once_for_each_chunk(monkeypatch: pytest.MonkeyPatch) -> None:
    @dataclasses.dataclass
    class Config:
        rate: float

    monkeypatch.setattr(inputs, "READ_S", math.inf)
    with mock.patch.object(classes, "take_snapshot", wraps=classes.take_snapshot) as take_snapshot:
        assert rustray.map(operator.attrgetter("rate"), list(map(Config, range(100)))) == list(range(100))
    assert take_snapshot.call_count == 1


def test_tables_have_the_fields_of_inputs_the_index_of_a_series_and_the_failed_rows() -> None:
    frame = pd.DataFrame({"a": [1, 2], "b": [3, 4]}, index=["p", "q"])
    with pytest.raises(OptionError, match="itertuples"):
        rustray.map(same, frame)
    records = rustray.map(lambda row: {"a": -row["a"]}, frame.to_dict("records")).to_pandas()
    assert records.to_dict("list") == {"a": [1, 2], "b": [3, 4], "a (value)": [-1, -2]}
    assert list(rustray.map(lambda row: row.a, frame.itertuples()).to_pandas()) == [
        "Index",
        "a",
        "b",
        "value",
    ]
    for results in (rustray.map(abs, frame["a"]), rustray.map(min, [5, 6], frame["a"])):
        assert pickle.loads(pickle.dumps(results)).to_pandas()["value"].to_dict() == {"p": 1, "q": 2}
    html = rustray.map(lambda x: 1 / (x - 47), range(100), errors="keep")._repr_html_() or ""
    assert ">47<" in html and "ZeroDivisionError" in html and ">48<" not in html


def test_an_unknown_keyword_names_partial() -> None:
    with pytest.raises(OptionError, match=r"functools.partial\(pow, exp=\.\.\.\)"):
        rustray.map(pow, [1], exp=2)
    with pytest.raises(OptionError, match="timeout"):
        rustray.map(abs, [1], timout=2)


def test_a_refilled_array_of_a_batch_keeps_each_value() -> None:
    buffer = np.zeros(30_000)
    assert [one[0] for one in rustray.map(lambda x: buffer.fill(x) or buffer, range(99))] == list(range(99))


def test_large_values_of_a_background_map_stay_in_the_store() -> None:
    results = rustray.map(lambda x: np.full(30_000 * x, x), range(12), block=False)
    seen = [weakref.ref(array) for x, array in results.as_completed() if x and array[0] == x]
    assert len(seen) == 11 and not any(one() is not None for one in seen)
    results[3][0] = -1
    expected = [30_000 * x * x for x in range(12)]
    for arrays in (results, results[:], pickle.loads(pickle.dumps(results)), results.to_pandas()["value"]):
        assert [array.sum() for array in arrays] == expected


def test_maps_in_a_row_share_no_state_and_progress_can_be_hidden(capsys: pytest.CaptureFixture[str]) -> None:
    state: list[int] = []

    def count(x: int) -> tuple[int, bool]:
        was_set = "LEFT" in os.environ and not state
        os.environ["LEFT"] = "1"
        state.append(x)
        return min(state), was_set

    for step in range(0, 50, 10):
        assert all(
            least >= step and not was_set for least, was_set in rustray.map(count, range(step, step + 10))
        )
    assert "has changed `state`" in capsys.readouterr().err
    rustray.map(time.sleep, [0.6], progress=False)
    assert capsys.readouterr().err == ""


def test_an_inner_map_gets_a_seed_and_shows_its_error() -> None:
    def draws(_subject: int) -> list[float]:
        return [number for _ in range(2) for number in rustray.map(lambda _run: random.random(), range(2))]

    first, second = rustray.map(draws, range(2), seed=0)
    assert len({*first, *second}) == 8 and rustray.map(draws, range(2), seed=0) == [first, second]
    with pytest.raises(rustray.MapError, match="an inner map has failed for run=0: ZeroDivisionError"):
        rustray.map(lambda _subject: rustray.map(lambda run: 1 / run, range(2)), [1])


def test_small_results_stay_in_the_store_when_there_are_many(monkeypatch: pytest.MonkeyPatch) -> None:
    for module in "_values.encoding", "_maps.job.tasks":
        monkeypatch.setattr(f"rustray.{module}.KEPT_RESULT_BYTES", 0)
    results = rustray.map(lambda n: np.full(1000, n), range(100), block=False)
    assert sum(array[0] for _n, array in results.as_completed()) == 4950
    for array in results:
        array[0] = -1  # each access gives a copy
    assert [array[0] for array in results[::-1]] == list(range(100))[::-1]


def test_max_rate_also_limits_plain_functions() -> None:
    began = time.monotonic()
    assert max(rustray.map(lambda _n: time.monotonic(), range(12), max_rate=20)) > began + 0.5


def test_a_running_map_has_a_table_of_its_ended_elements(tmp_path: Path) -> None:
    gate = Gate(tmp_path / "gate")

    def simulate(size: int) -> dict[str, int]:
        if size == 3:
            gate.wait()
        return {"total": 12 // size}

    sizes = pd.Series([2, 0, 3], index=["a", "b", "c"])
    running = rustray.map(simulate, sizes, block=False, errors="keep", max_retries=0)
    try:
        eventually(lambda: len(running.to_pandas(wait=False)) == 2)
        table = running.to_pandas(wait=False, error=True)
    finally:
        gate.open()
    assert (
        list(table.index) == ["a", "b"] and table.total["a"] == 6 and "ZeroDivisionError" in table.error["b"]
    )
    assert running.wait().to_pandas(wait=False).equals(running.to_pandas())
