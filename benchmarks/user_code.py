"""Measures the functions of `everyday.py` in a map: does the user's own code run as fast in our workers?

    python -m benchmarks.user_code --pairs 5 [code_files ...]

The program first handles a table of 24 MB, as most programs do. glibc then keeps freed memory, and so do its forks.

All systems run in one program, and map each function in turns. With a process for each system, the two values of a pair
were many seconds apart. The speed of a virtual machine changes within this time, and so did the ratios.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import os
import tempfile
import time

import everyday
import numpy as np
from rows import ROWS
from systems import WORKERS, System, start, wait_until_idle

ELEMENTS = 24
SIDES = "pool", "rustray", "loky"
"""`Pool` starts first, so that its forks inherit nothing of the others."""


def measure(key: str, systems: dict[str, System], pairs: int, expected: float) -> None:
    function = getattr(everyday, key.removeprefix("code_"))
    for system in systems.values():
        system.map(function, range(2 * WORKERS))  # the workers import its libraries
    sides = list(systems)
    for _pair in range(pairs):
        for side in sides:
            began = time.perf_counter()
            results = systems[side].map(function, range(ELEMENTS))
            seconds = time.perf_counter() - began
            assert math.isclose(results[0], expected), "wrong result"
            print(key, side, seconds, flush=True)
        sides.reverse()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("keys", nargs="*", default=[row.key for row in ROWS if row.group == "code"])
    parser.add_argument("--pairs", type=int, default=5)
    arguments = parser.parse_args()
    table = np.random.default_rng(0).random((300_000, 10))
    table = table / table.std(0)
    everyday.write_files()
    expected = {key: getattr(everyday, key.removeprefix("code_"))(0) for key in arguments.keys}
    systems = {}
    with contextlib.ExitStack() as stack:
        for side in SIDES:
            systems[side] = start(side, "code")
            stack.callback(systems[side].stop)
        wait_until_idle()
        for system in systems.values():
            system.tasks(time.sleep, [0.1] * 2 * WORKERS)  # now all workers have started
        for key in arguments.keys:
            measure(key, systems, arguments.pairs, expected[key])


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        os.environ["RUSTRAY_DATA_DIR"] = os.path.join(folder, "data")
        main()
