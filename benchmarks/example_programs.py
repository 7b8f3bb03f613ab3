"""Measures the programs in `examples/` on two workers and in one process, in turns.

OMP_NUM_THREADS=1 python -m benchmarks.example_programs images --pairs 5
"""

from __future__ import annotations

import argparse
import importlib
import math
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from shapes import started

TILES = 16
"""The default of the example. Each tile also filters a margin, so many small tiles add work."""
SAMPLE_S = 0.5
"""Shorter work is repeated for this long, and the median is one sample."""


class Work(NamedTuple):
    key: str
    one_core: Callable[[], Any]
    rustray: Callable[[], Any]


def _example(name: str) -> Any:
    sys.path.append(str(Path(__file__).resolve().parents[1] / "examples"))
    return importlib.import_module(name)


def matrices(size: float) -> Iterator[Work]:
    example = _example("matrix_multiply")
    for rows in 1000, 2000, 4000:
        factors = example.photograph(round(rows * size)), example.cosines(round(rows * size))
        yield Work(
            f"matrices_{rows}", partial(np.matmul, *factors), partial(example.multiply, *factors, tasks=4)
        )


def images(size: float) -> Iterator[Work]:
    example = _example("image_filter")
    for name, width, height in ("1080p", 1920, 1080), ("2k", 2560, 1440), ("4k", 3840, 2160):
        photo = example.photograph(round(width * size))[: round(height * size)].copy()
        yield Work(
            f"image_{name}", partial(example.remove_grain, photo), partial(example.filter_image, photo, TILES)
        )


def primes(size: float) -> Iterator[Work]:
    example = _example("prime_finder")
    length = 2 * round(10_000_000 * size)
    starts = range(10**9 + 1, 10**9 + 16 * length, length)
    base = example.primes_below(math.isqrt(starts.stop) + 1)

    def in_tasks() -> Any:
        refs = [example.count_remote.remote(low, low + length, base) for low in starts]
        return sum(example.rustray.get(refs))

    yield Work("primes", partial(example.count_primes, starts.start, starts.stop, base), in_tasks)


GROUPS = {"matrices": matrices, "images": images, "primes": primes}


def sample(work: Callable[[], object], least_s: float) -> float:
    seconds: list[float] = []
    while sum(seconds) < least_s:
        began = time.perf_counter()
        work()
        seconds.append(time.perf_counter() - began)
    return statistics.median(seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("group", choices=GROUPS)
    parser.add_argument("--pairs", type=int, default=5)
    parser.add_argument("--size", type=float, default=1.0, help="a factor for the size of the data")
    arguments = parser.parse_args()
    sides = ["rustray", "one_core"]
    with started("rustray"):
        for work in GROUPS[arguments.group](arguments.size):
            # This also lets the workers import their libraries.
            assert np.allclose(work.rustray(), work.one_core(), atol=1e-3), "wrong result"
            for _pair in range(arguments.pairs):
                for side in sides:
                    print(work.key, side, sample(getattr(work, side), SAMPLE_S * arguments.size), flush=True)
                sides.reverse()


if __name__ == "__main__":
    main()
