"""The work of the rows about maps. Each function starts its own workers, and gets the side's name.

The global data exists before the workers start, so `Pool` inherits it. RustRay sends it, and that time counts.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Callable, Iterator
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from systems import WORKERS, Pool, RayApi, System, wait_until_idle

size = 1.0
data: Any = None
"""The global variable that the mapped function reads."""


def scaled(count: int) -> int:
    return max(2, round(count * size))


@contextlib.contextmanager
def started(side: str, workers: int = WORKERS) -> Iterator[System]:
    system = Pool(workers) if side == "pool" else RayApi("rustray", workers)
    try:
        system.map(norm, [np.ones(2)] * workers)
        if side == "rustray":
            wait_until_idle()  # its zygote imports NumPy and pandas
        nap_s = size * min(0.2, 0.015 * workers)
        for _ in range(3):
            system.map(time.sleep, [nap_s] * 3 * workers)  # now all workers have started
        yield system
    finally:
        system.stop()


def timed(side: str, work: Callable[[System], object], expected: object, workers: int = WORKERS) -> float:
    with started(side, workers) as system:
        began = time.perf_counter()
        result = work(system)
        seconds = time.perf_counter() - began
    assert np.array_equal(result, expected), "wrong result"  # type: ignore[arg-type, unused-ignore]
    return seconds


def norm(row: Any) -> Any:
    return np.sqrt(row @ row)


def array_rows(side: str) -> float:
    rows: Any = np.random.default_rng(0).random((scaled(200_000), 50))
    return timed(side, lambda system: system.map(norm, rows), [norm(row) for row in rows])


def spread(group: pd.DataFrame) -> float:
    return float((group["x"] * group["y"]).std())


def table_groups(side: str) -> float:
    rng = np.random.default_rng(0)
    count = scaled(5000)
    rows = 200 * count
    table = pd.DataFrame({"id": rng.integers(count, size=rows), "x": rng.random(rows), "y": rng.random(rows)})

    def work(system: System) -> object:
        groups = table.groupby("id")
        return system.map(spread, [group for _id, group in groups] if side == "pool" else groups)

    return timed(side, work, [spread(group) for _id, group in table.groupby("id")])


def picture(number: int) -> Any:
    return np.full(25_000, float(number))


def large_results(side: str) -> float:
    count = scaled(2000)
    return timed(side, lambda system: np.stack(system.map(picture, range(count)))[:, -1], range(count))


def record(number: int) -> dict[str, object]:
    return {"number": number, "half": number / 2, "is_even": number % 2 == 0}


def dict_results(side: str) -> float:
    count = scaled(200_000)

    def work(system: System) -> object:
        if side == "pool":
            return pd.DataFrame(system.map(record, range(count)))["half"]
        return system.api.map(record, range(count)).to_pandas()["half"]

    return timed(side, work, np.arange(count) / 2)


def compute(seconds: float) -> None:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass


def look_up(number: int) -> int:
    compute(0.01)
    return int(data[f"key {number}"])


def large_dict(side: str) -> float:
    global data
    data = {f"key {number}": number for number in range(scaled(1_000_000))}
    return timed(side, lambda system: system.map(look_up, range(scaled(200))), range(scaled(200)))


def read_cell(number: int) -> int:
    compute(0.01)
    return int(data["a"].iloc[number])


def large_table(side: str) -> float:
    global data
    column = np.arange(scaled(5_000_000))
    data = pd.DataFrame({"a": column, "b": column / 2, "c": column / 3})
    return timed(side, lambda system: system.map(read_cell, range(scaled(400))), range(scaled(400)))


def uneven_sleeps(side: str) -> float:
    chance = random.Random(0)
    lengths = [min(1.0, chance.lognormvariate(-4.2, 1.5)) for _ in range(scaled(2000))]
    options = {"chunksize": 1} if side == "pool" else {}
    return timed(
        side,
        work=lambda system: system.api.map(time.sleep, lengths, **options),
        expected=[None] * len(lengths),
        workers=scaled(16),
    )


class _Cost(NamedTuple):
    seconds: float
    element_cpu_s: float


@cache
def _many_sleeps(side: str) -> _Cost:
    count = scaled(20_000)
    with started(side, scaled(64)) as system:
        began = time.perf_counter()
        used = time.process_time()
        assert system.map(time.sleep, [0.01] * count) == [None] * count, "wrong result"
        return _Cost(time.perf_counter() - began, (time.process_time() - used) / count)


def many_workers(side: str) -> float:
    return _many_sleeps(side).seconds


def program_cpu(side: str) -> float:
    return _many_sleeps(side).element_cpu_s * 1e6
