"""The large values of a background map behave like the items of a list, and leave the memory after their use."""

import pickle
import threading
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any

import numpy as np
import pandas as pd
import pytest

import rustray
from rustray._maps import read_values
from rustray._values import encoding

pytestmark = pytest.mark.usefixtures("cluster")

COUNT = 8
LARGE = 20_000


@pytest.fixture(autouse=True)
def release_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(read_values, "KEPT_BYTES", 1)


def array_of(number: int) -> Any:
    return np.full(LARGE, float(number))


def mapped_array_of(number: int) -> Any:
    return np.full(10 * LARGE, float(number))


def table_of(number: int) -> Any:
    groups = pd.Categorical(["a", "b"] * (LARGE // 2))
    days = pd.date_range("2020-01-01", periods=LARGE, freq="h")
    return pd.DataFrame({"x": array_of(number), "name": "n", "group": groups, "day": days})


def cells_of(number: int) -> Any:
    return pd.DataFrame({"x": array_of(number), "cell": [[number], *[None] * (LARGE - 1)]})


def records_of(number: int) -> Any:
    return [{"text": f"{row:1000}", "tags": [number]} for row in range(200)]


def report_of(number: int) -> Any:
    return {"data": array_of(number), "fit": ({"loss": [number]}, table_of(number))}


def aliases_of(number: int) -> Any:
    inner = {"log": [number], "data": array_of(number)}
    return {"first": inner, "second": inner, "data": inner["data"]}


def object_of(number: int) -> Any:
    log = [number]
    value = SimpleNamespace(data=array_of(number), add=lambda item: log.append(item) or list(log))
    value.itself = value
    return value


@dataclass
class Simulation:
    data: Any
    log: list[int]


def simulation_of(number: int) -> Simulation:
    return Simulation(array_of(number), [number])


def dataset_of(number: int) -> Any:
    xarray = pytest.importorskip("xarray")
    coordinates = {"time": np.arange(100), "x": np.arange(200), "height": ("x", np.arange(200.0))}
    variables = {"heat": (("time", "x"), array_of(number).reshape(100, 200))}
    return xarray.Dataset(variables, coordinates, attrs={"history": [number]})


def results_of(make: Callable[[int], Any]) -> Any:
    make(0)  # a missing library must skip the test here, and not in a worker
    return rustray.map(make, range(COUNT), block=False).wait()


def in_memory(results: Any) -> int:
    return sum(() in entry.parts for entry in results._state.read_values._entries.values())


def read_all(results: Any) -> None:
    for _value in results:
        pass


@dataclass
class Change:
    """The program keeps what `take` returns for each value, and later calls `change` with it."""

    make: Callable[[int], Any]
    take: Callable[[Any], Any]
    change: Callable[[Any], object]
    show: Callable[[Any], object]


def whole(value: Any) -> Any:
    return value


CHANGES = {
    "array": Change(array_of, whole, lambda a: a.fill(-1), lambda a: a[-1]),
    "one number": Change(mapped_array_of, whole, lambda a: a.put(5, -1), lambda a: a[4:6].tolist()),
    "view": Change(mapped_array_of, lambda a: a[::2], lambda a: a.fill(-1), lambda a: a[:2].tolist()),
    "buffer": Change(array_of, lambda a: a.data, lambda data: data.__setitem__(0, -1.0), lambda a: a[0]),
    "column": Change(table_of, whole, lambda t: t.__setitem__("x", t.x + 1), lambda t: t.x.sum()),
    "rows": Change(table_of, whole, lambda t: t.loc.__setitem__((LARGE, "x"), 1), len),
    "attrs": Change(table_of, lambda t: t.attrs, lambda attrs: attrs.update(a=1), lambda t: t.attrs),
    "cell": Change(cells_of, lambda t: t.cell[0], lambda cell: cell.append(1), lambda t: t.cell[0]),
    "record": Change(records_of, lambda r: r[7]["tags"], list.clear, lambda r: r[6:8]),
    "part": Change(report_of, lambda r: r["fit"][0]["loss"], list.clear, lambda r: r["fit"][0]),
    "all parts": Change(report_of, whole, dict.clear, list),
    "alias": Change(
        aliases_of,
        lambda r: r["first"]["log"],
        list.clear,
        lambda r: (r["second"]["log"], r["first"] is r["second"], r["data"] is r["first"]["data"]),
    ),
    "attribute": Change(simulation_of, lambda s: s.log, list.clear, lambda s: (s.log, s.data[0])),
    "all attributes": Change(simulation_of, vars, lambda names: names.update(log=1), lambda s: s.log),
    "variable": Change(
        dataset_of, lambda d: d.heat, lambda h: h.values.fill(-1), lambda d: float(d.heat.sum())
    ),
    "closure": Change(object_of, lambda o: o.add, lambda add: add(1), lambda o: o.add(2)[:2]),
}


@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("name", CHANGES)
def test_a_change_is_kept_as_in_a_list(name: str, is_late: bool) -> None:
    case = CHANGES[name]

    def program(values: Any) -> list[object]:
        parts = map(case.take, values)
        if is_late:
            parts = iter(list(parts))
            read_all(values)
        for part in parts:
            case.change(part)
        del parts, part
        read_all(values)
        return [*rustray.map(case.show, values), *map(case.show, values)]

    results = results_of(case.make)
    assert program(results) == program(list(map(case.make, range(COUNT))))
    read_all(results)
    assert in_memory(results) <= 2


def test_each_way_of_reading_gives_the_same_object() -> None:
    arrays = results_of(array_of)
    first = arrays[0]
    first += 10
    read_all(arrays)
    assert first is arrays[0] is arrays[:1][0] is next(iter(arrays)) is arrays.items()[0][1]
    assert first is arrays.to_pandas()["value"][0] is dict(arrays.as_completed())[0] is rustray.get(arrays)[0]
    assert pickle.loads(pickle.dumps(arrays))[0][0] == 10


READS: dict[str, tuple[Callable[[int], Any], Callable[[Any], object]]] = {
    "array": (array_of, np.mean),
    "mapped array": (mapped_array_of, np.mean),
    "bytes": (lambda number: bytes([number]) * 10 * LARGE, len),
    "means": (table_of, lambda table: table.mean(numeric_only=True)),
    "columns": (table_of, lambda table: (table.columns, table.dtypes, table.shape)),
    "groups": (table_of, lambda table: table.groupby("group", observed=True).x.sum()),
    "summary": (table_of, lambda table: (table.describe(), table.name.str.len().sum(), table.loc[5, "x"])),
    "records": (records_of, len),
    "small part": (report_of, lambda report: report["fit"][0]),
    "small attribute": (simulation_of, lambda simulation: simulation.log),
    "means with coordinates": (dataset_of, lambda dataset: (dataset.heat.mean("time"), dataset.mean())),
}


@pytest.mark.parametrize("name", READS)
def test_a_loop_that_only_reads_keeps_few_values_and_stores_none(name: str) -> None:
    make, read = READS[name]
    results = results_of(make)
    stored = list(results._state.values)
    kept = [read(value) for value in results]
    assert len(kept) == COUNT and in_memory(results) <= 2
    assert results._state.values == stored


def test_a_large_part_leaves_the_memory_when_only_a_small_one_is_held() -> None:
    reports = results_of(report_of)
    fits = []
    for report in reports:
        data = report["data"]
        data += 1
        fits.append(report["fit"][0])
        del report
    entries = reports._state.read_values._entries
    assert [list(entries[index].parts) for index in range(3)] == [[("fit", 0)]] * 3
    assert all(report["fit"][0] is fit for report, fit in zip(reports, fits, strict=True))
    assert [report["data"][0] for report in reports] == list(range(1, COUNT + 1))


def test_the_rest_of_an_object_leaves_the_memory_with_its_changes() -> None:
    datasets = results_of(dataset_of)
    means = []
    for dataset in datasets:
        dataset["twice"] = 2 * dataset.heat
        means.append(dataset.twice.mean("time"))
    assert in_memory(datasets) <= 2
    means[0].height.values[0] = -1
    assert [float(dataset.twice.sel(time=3, x=4)) for dataset in datasets] == list(range(0, 2 * COUNT, 2))
    assert rustray.map(lambda dataset: float(dataset.height[0]), datasets) == [-1] + [0] * (COUNT - 1)


def test_an_attribute_that_the_pickle_lacks_is_kept() -> None:
    tables = results_of(table_of)
    for number, table in enumerate(tables):
        table.source = number
    read_all(tables)
    assert [table.source for table in tables] == list(range(COUNT))


def test_a_view_inside_a_value_stays_a_view() -> None:
    reports = results_of(report_of)
    for report in reports:
        report["head"] = report["data"][:2]
    for report in reports:
        report["data"] += 1
    assert [report["head"][0] for report in reports] == list(range(1, COUNT + 1))


def test_a_function_inside_a_value_reads_the_present_globals(monkeypatch: pytest.MonkeyPatch) -> None:
    reports = results_of(report_of)
    for report in reports:
        report["size"] = lambda: LARGE
    read_all(reports)
    monkeypatch.setitem(globals(), "LARGE", 1)
    assert [report["size"]() for report in reports] == [1] * COUNT
    assert in_memory(reports) <= 2


def test_a_value_without_a_pickle_stays_in_memory() -> None:
    reports = results_of(report_of)
    reports[0]["lock"] = threading.Lock()
    read_all(reports)
    assert not reports[0]["lock"].locked()
    with pytest.raises(rustray.errors.SerializationError, match="lock"):
        rustray.map(len, reports)


def test_the_small_values_of_a_large_map_keep_their_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(encoding, "KEPT_RESULT_BYTES", 0)
    lists = rustray.map(partial(np.full, 3000), range(200), block=False)
    for array in lists:
        array += 1
    assert [array[0] for array in lists] == rustray.map(np.max, lists) == list(range(1, 201))


@pytest.mark.slow
def test_the_view_of_a_tensor_holds_it() -> None:
    torch = pytest.importorskip("torch")
    tensors = results_of(lambda number: torch.full((10 * LARGE,), number))
    assert [int(tensor.max()) for tensor in tensors] == list(range(COUNT)) and in_memory(tensors) <= 2
    views = [tensor.numpy() if index % 2 else tensor[:5].detach() for index, tensor in enumerate(tensors)]
    read_all(tensors)
    for view in views:
        view += 1
    assert [int(tensor[0]) for tensor in tensors] == list(range(1, COUNT + 1))
