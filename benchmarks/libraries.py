"""Measures joblib, Dask and executors with their own workers, on RustRay and on Ray.

    python benchmarks/libraries.py
    python benchmarks/libraries.py --rounds 5 --only joblib

All systems use two workers. Each system runs in a new process. In each round, the systems run one after another. The
values are medians of all rounds. The first call of each system is not measured, because it starts the workers.
"""

from __future__ import annotations

import argparse
import concurrent.futures
import importlib
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from report import number, table
from systems import environment

WORKERS = 2
GROUPS = {
    "joblib": {"loky": "loky", "threading": "joblib threads", "rustray": "RustRay", "ray": "Ray"},
    "dask": {
        "threads": "Dask threads",
        "processes": "Dask processes",
        "distributed": "Dask cluster",
        "rustray": "RustRay",
        "ray": "Ray",
    },
    "executor": {"processes": "process pool", "loky": "loky", "rustray": "RustRay", "ray": "Ray's pool"},
}
"""The systems of each library, with their titles."""


def increment(x: int) -> int:
    return x + 1


def row_sum(array: Any, row: int) -> float:
    return float(array[row].sum())


def compute(steps: int) -> int:
    """Use the processor without releasing Python's lock."""
    total = 0
    for step in range(steps):
        total += step
    return total


def joblib_measurements(system: str) -> dict[str, Callable[[], object]]:
    import joblib
    import numpy as np

    if system == "rustray":
        importlib.import_module("rustray.util.joblib")
    elif system == "ray":
        importlib.import_module("ray.util.joblib").register_ray()
    array = np.ones((100, 125_000))

    def run(function: Callable[..., Any], *arguments: tuple[Any, ...]) -> None:
        with joblib.parallel_config(system, n_jobs=WORKERS):
            joblib.Parallel()(joblib.delayed(function)(*each) for each in arguments)

    return {
        "5,000 short calls": lambda: run(increment, *((x,) for x in range(5_000))),
        "100 calls with an array of 100 MB": lambda: run(row_sum, *((array, row) for row in range(100))),
        "20 calls that compute for 50 ms": lambda: run(compute, *[(1_000_000,)] * 20),
    }


def dask_measurements(system: str) -> dict[str, Callable[[], object]]:
    import dask
    import dask.array
    import dask.bag

    if system == "rustray":
        dask.config.set(scheduler=importlib.import_module("rustray.util.dask").get)
    elif system == "ray":
        dask.config.set(scheduler=importlib.import_module("ray.util.dask").ray_dask_get)
    elif system == "distributed":
        client = importlib.import_module("distributed").Client(
            n_workers=WORKERS, threads_per_worker=1, processes=True, dashboard_address=None
        )
        dask.config.set(scheduler=client)
    else:
        dask.config.set(scheduler=system, num_workers=WORKERS)
    calls = [dask.delayed(increment)(x) for x in range(2_000)]
    x = dask.array.random.default_rng(1).random((5_000, 5_000), chunks=(1_000, 1_000))
    bag = dask.bag.from_sequence(range(20), npartitions=20).map(lambda _: compute(1_000_000))
    return {
        "2,000 short calls": lambda: dask.compute(*calls),
        "(x + x.T).mean() of 200 MB": lambda: (x + x.T).mean().compute(),
        "20 calls that compute for 50 ms": lambda: bag.sum().compute(),
    }


def executor_measurements(system: str) -> dict[str, Callable[[], object]]:
    if system == "rustray":
        run = importlib.import_module("rustray.util.executor").Executor().map
    elif system == "ray":  # Ray has no executor
        run = importlib.import_module("ray.util.multiprocessing").Pool(WORKERS).imap
    elif system == "loky":
        run = importlib.import_module("joblib.externals.loky").get_reusable_executor(WORKERS).map
    else:
        run = concurrent.futures.ProcessPoolExecutor(WORKERS).map
    return {
        "5,000 short calls": lambda: list(run(increment, range(5_000))),
        "20 calls that compute for 50 ms": lambda: list(run(compute, [1_000_000] * 20)),
    }


def cluster(system: str) -> AbstractContextManager[Any]:
    if system == "rustray":
        return importlib.import_module("rustray").init(num_cpus=WORKERS)  # type: ignore[no-any-return]
    if system == "ray":
        return importlib.import_module("ray").init(  # type: ignore[no-any-return]
            num_cpus=WORKERS, include_dashboard=False, log_to_driver=False
        )
    return nullcontext()


def measure(library: str, system: str) -> dict[str, float]:
    """Return the seconds of each measurement."""
    measurements = {
        "joblib": joblib_measurements,
        "dask": dask_measurements,
        "executor": executor_measurements,
    }[library]
    seconds = {}
    with cluster(system):
        for name, run in measurements(system).items():
            run()
            start = time.perf_counter()
            run()
            seconds[name] = time.perf_counter() - start
    return seconds


def measure_in_new_process(library: str, system: str) -> dict[str, float]:
    with tempfile.NamedTemporaryFile() as results:
        command = [sys.executable, __file__, "--measure", library, system, results.name]
        done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=120)
        if done.returncode:
            raise SystemExit(done.stderr[-2000:])
        return dict(json.load(results))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", default=",".join(GROUPS), help="libraries, separated by commas")
    parser.add_argument("--measure", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        library, system, path = options.measure
        with open(path, "w") as file:
            json.dump(measure(library, system), file)
        return
    for library in options.only.split(","):
        systems = GROUPS[library]
        results: dict[str, list[dict[str, float]]] = {system: [] for system in systems}
        for _round in range(options.rounds):
            for system, rows in results.items():
                rows.append(measure_in_new_process(library, system))
        names = next(iter(results.values()))[0]
        lines = [[library, "unit", *systems.values()]]
        for name in names:
            medians = (statistics.median(row[name] for row in rows) for rows in results.values())
            lines.append([name, "s", *map(number, medians)])
        print(table(lines) + "\n", flush=True)


if __name__ == "__main__":
    main()
