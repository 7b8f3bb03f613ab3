"""Measures resume and the cache for a map of eight quick elements that read a long list of dicts.

    python -m benchmarks.cached_records --pairs 3

joblib is tuned by hand: each worker gets one batch, and `Memory` hashes the records once for the whole map.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import joblib

import rustray

WORKERS = 2
INDICES = range(8)
Records = list[dict[str, Any]]


def names(records: Records, indices: range) -> list[str]:
    return [records[index]["name"] for index in indices]


def with_rustray(records: Records, **options: Any) -> Sequence[str]:
    return rustray.map(lambda index: records[index]["name"], INDICES, progress=False, **options)


def with_joblib(records: Records) -> Sequence[str]:
    calls = [joblib.delayed(names)(records, half) for half in (INDICES[:4], INDICES[4:])]
    return [name for half in joblib.Parallel(WORKERS)(calls) for name in half]


def measure(key: str, side: str, way: Callable[[Records], Sequence[str]], records: Records) -> None:
    time.sleep(1)  # the workers clean up
    began = time.perf_counter()
    assert list(way(records)) == names(records, INDICES), "wrong result"
    print(key, side, time.perf_counter() - began, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=3)
    pairs = parser.parse_args().pairs
    records = [{"id": n, "name": f"n{n}", "tags": ["a", f"t{n}"], "x": n / 3} for n in range(200_000)]
    with tempfile.TemporaryDirectory() as folder:
        os.environ["RUSTRAY_DATA_DIR"] = folder
        rustray.init("local", num_cpus=WORKERS)
        with_cache = partial(with_rustray, cache=True)
        with_memory = joblib.Memory(folder, verbose=0).cache(with_joblib)
        with_cache(records)
        with_memory(records)
        for _ in range(pairs):
            measure("records_resume", "rustray", partial(with_rustray, resume=True), records)
            measure("records_resume", "loky", with_joblib, records)
            measure("records_hit", "rustray", with_cache, records)
            measure("records_hit", "memory", with_memory, records)
        rustray.shutdown()


if __name__ == "__main__":
    main()
