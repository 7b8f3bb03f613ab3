"""Measures a cached map of small results against `joblib.Memory`: the first run, and the run that finds all results.

    python -m benchmarks.cached_map --pairs 5

Both sides have two workers that have started, and new inputs for each pair. joblib runs as a plain loop and with
`Parallel`, and its better time counts.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable, Sequence

import joblib

import rustray

COUNT = 5000
WORKERS = 2


def square(number: int) -> int:
    return number * number


def twice(work: Callable[[range], Sequence[int]], inputs: range) -> list[float]:
    """Return the seconds of the first and of the second run."""
    seconds = []
    for _ in range(2):
        began = time.perf_counter()
        values = work(inputs)
        seconds.append(time.perf_counter() - began)
        assert values == [square(number) for number in inputs], "wrong result"
    return seconds


def with_rustray(inputs: range) -> list[float]:
    return twice(lambda numbers: rustray.map(square, numbers, cache=True), inputs)


def with_joblib(inputs: range, jobs: int) -> list[float]:
    with tempfile.TemporaryDirectory() as folder, joblib.Parallel(n_jobs=jobs) as parallel:
        parallel(joblib.delayed(square)(number) for number in range(100))
        cached = joblib.Memory(folder, verbose=0).cache(square)
        if jobs == 1:
            return twice(lambda numbers: [cached(number) for number in numbers], inputs)
        return twice(lambda numbers: parallel(joblib.delayed(cached)(number) for number in numbers), inputs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=5)
    pairs = parser.parse_args().pairs
    with tempfile.TemporaryDirectory() as folder:
        os.environ["RUSTRAY_DATA_DIR"] = folder
        rustray.init("local", num_cpus=WORKERS)
        rustray.map(square, range(100))
        for pair in range(pairs):
            inputs = range(pair * COUNT, (pair + 1) * COUNT)
            ours = with_rustray(inputs)
            theirs = list(map(min, with_joblib(inputs, jobs=1), with_joblib(inputs, jobs=WORKERS)))
            for side, (first, second) in {"rustray": ours, "loky": theirs}.items():
                print("cached_first", side, first)
                print("cached_second", side, second, flush=True)
        rustray.shutdown()


if __name__ == "__main__":
    main()
