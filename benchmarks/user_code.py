"""Measures the functions of `everyday.py` in a map: does the user's own code run as fast in our workers?

    python benchmarks/user_code.py rustray code_arrays,code_files 1

The program first handles a table of 24 MB, as most programs do. glibc then keeps freed memory, and so do its forks.
"""

from __future__ import annotations

import contextlib
import math
import os
import sys
import tempfile
import time

import everyday
import numpy as np
from systems import WORKERS, start, wait_until_idle

ELEMENTS = 24


def main(side: str, keys: list[str], size: float) -> None:
    table = np.random.default_rng(0).random((300_000, 10))
    table = table / table.std(0)
    everyday.write_files()
    functions = {key: getattr(everyday, key.removeprefix("code_")) for key in keys}
    expected = {key: function(0) for key, function in functions.items()}
    system = start(side, "code")
    try:
        if side == "rustray":
            wait_until_idle()
        system.tasks(time.sleep, [0.1] * 2 * WORKERS)  # now all workers have started
        for key, function in functions.items():
            system.map(function, range(2 * WORKERS))  # the workers import its libraries
            began = time.perf_counter()
            results = system.map(function, range(math.ceil(size * ELEMENTS)))
            seconds = time.perf_counter() - began
            assert math.isclose(results[0], expected[key]), "wrong result"
            print(key, side, seconds, flush=True)
    finally:
        system.stop()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        os.environ["RUSTRAY_DATA_DIR"] = os.path.join(folder, "data")
        main(sys.argv[1], sys.argv[2].split(","), float(sys.argv[3]))
