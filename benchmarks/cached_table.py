"""Measures the cache on a table with e-mail addresses against `joblib.Memory`: the first run, and the hit.

    python -m benchmarks.cached_table --pairs 3 --rows 200000

The table is the only input of a map. The values are the CPU seconds of all processes. joblib calls the function in this
process. It watches no files, so it need not search the strings for paths.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable

import joblib
import pandas
import psutil

import rustray

TEXT_TYPES = {"arrow": "string[pyarrow]", "object": "object"}


def mean_price(table: pandas.DataFrame) -> tuple[float, bytes]:
    """The random bytes show whether a result comes from the cache."""
    return table.groupby("town").price.mean()["Rome"], os.urandom(8)


def with_rustray(table: pandas.DataFrame) -> object:
    return rustray.map(mean_price, [table], cache=True)[0]


def new_table(rows: int, text_type: str, price: float) -> pandas.DataFrame:
    texts = {
        "user": [f"user{row}@example.org" for row in range(rows)],
        "town": ["Rome", "Oslo"] * (rows // 2),
    }
    return pandas.DataFrame(texts, dtype=text_type).assign(price=price)


def cpu_seconds() -> float:
    children = psutil.Process().children(recursive=True)
    return time.process_time() + sum(sum(child.cpu_times()[:4]) for child in children)


def measure(
    key: str, side: str, cached: Callable[[pandas.DataFrame], object], table: pandas.DataFrame
) -> None:
    results = []
    for run in "first", "hit":
        before = cpu_seconds()
        results.append(cached(table))
        print(f"{key}_{run}", side, cpu_seconds() - before, flush=True)
    assert results[0] == results[1], "the second run is not a hit"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--rows", type=int, default=200_000)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        os.environ["RUSTRAY_DATA_DIR"] = folder
        rustray.init("local", num_cpus=1)
        sides = {"rustray": with_rustray, "memory": joblib.Memory(folder, verbose=0).cache(mean_price)}
        for name, text_type in TEXT_TYPES.items():
            for cached in sides.values():
                cached(new_table(2, text_type, price=0))
            for pair in range(arguments.pairs):
                for side, cached in sides.items():
                    measure(f"text_{name}", side, cached, new_table(arguments.rows, text_type, price=pair))
        rustray.shutdown()


if __name__ == "__main__":
    main()
