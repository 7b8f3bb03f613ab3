"""Measures the loops of `wide_cells.py` with 16 workers on a small machine, and estimates them for 16 and 64 cores.

    python -m benchmarks.wide_loops --pairs 3 [ordered table_grid ...]

Each iteration makes its real calls on real data, and then sleeps for the rest of its length. So 16 real workers fit on
two cores, and get the batches of a large machine. All values are speed-ups over the plain loop, which runs once.
RustRay has a new kernel in each round, so it has seen no loop before. The order of the sides alternates.
"""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import math
import os
import re
import shutil
import statistics
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil
import wide_probe
from jupyter_client.manager import start_new_kernel
from remote_cell import run
from systems import wait_until_idle
from wide_cells import EVERYDAY, IMPORTS, LOOPS, USUAL, WORKERS, Loop, indented
from wide_probe import EARLY_ITERATIONS, Records, cpu_s

SIDES = "rustray", "loky", "pool"
BEGUN_S = 0.03
"""A worker has begun to load the variables when it has used this much CPU time."""
WORKER_TITLE = re.compile("rustray::(?!.*CellServer)|rustray-worker|Loky")
FORGET = """
for _name in set(globals()) - of_all - {"_name"}:
    del globals()[_name]
gc.collect()
"""


class Worker(NamedTuple):
    iterations: int
    slept_s: float
    cpu_s: float
    early_cpu_s: float


class Measurement(NamedTuple):
    """One run of a loop. All times but `wall_s` are CPU times.

    Attributes
    ----------
    before_s, during_s, after_s
        The kernel before the first worker begins, while the workers run, and after the last iteration.
    server_s
        The busiest one of the cell server, the node and the head.
    forks_s
        The part of the kernel's time in which `Pool` starts its workers.
    """

    wall_s: float
    before_s: float
    during_s: float
    after_s: float
    server_s: float
    forks_s: float
    workers: list[Worker]
    result: Any


def estimate_s(measured: Measurement, plain: Worker, cores: int) -> float:
    """Return the time with a core for each worker, and free cores for the central processes."""
    plain_iteration_s = (plain.cpu_s - plain.early_cpu_s) / (plain.iterations - EARLY_ITERATIONS)
    # Each worker first pays for its imports, its copies of the variables, and its first checks.
    loads = [
        max(0.0, worker.early_cpu_s - min(EARLY_ITERATIONS, worker.iterations) * plain_iteration_s)
        for worker in measured.workers
    ]
    work_s = sum(worker.slept_s + worker.cpu_s for worker in measured.workers) - sum(loads)
    worker_s = statistics.median(loads) + work_s / plain.iterations * math.ceil(plain.iterations / cores)
    slowest_s = max(worker_s, measured.during_s, measured.server_s)
    further_forks_s = measured.forks_s * (cores / WORKERS - 1)
    return measured.before_s + further_forks_s + slowest_s + measured.after_s


class Notebook:
    """The kernel of one side. Its workers have done the imports of the `loops`. It ends with `stack`."""

    def __init__(self, stack: contextlib.ExitStack, side: str, loops: list[Loop]) -> None:
        self._side = side
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        self._results = top / "results.npz"
        project = top / "project"
        project.mkdir()
        # As a local module, the probe would be one of the variables that RustRay sends and compares.
        packages = top / "site-packages"
        packages.mkdir()
        shutil.copy(wide_probe.__file__, packages)
        records = top / "records"
        records.write_bytes(bytes(ctypes.sizeof(Records)))
        self._records = wide_probe.open_records(str(records))
        variables = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
        variables |= {
            "OPENBLAS_NUM_THREADS": "1",
            "PYTHONPATH": str(packages),
            "RUSTRAY_DATA_DIR": str(top / "data"),
            wide_probe.FILE_VARIABLE: str(records),
        }
        manager, self._client = start_new_kernel(env=variables, cwd=str(project))
        stack.callback(manager.shutdown_kernel)
        stack.callback(self._client.stop_channels)
        self._pid: int = vars(manager.provisioner)["pid"]
        self._warm_up("\n".join([IMPORTS, *(loop.imports for loop in loops)]))

    def _warm_up(self, imports: str) -> None:
        if self._side == "rustray":
            run(self._client, f"%load_ext rustray\nrustray.init('local', num_cpus={WORKERS})")
        run(self._client, f"{imports}\nforks_s = 0.0\ndef f(x):\n{indented(imports)}\n    time.sleep(0.5)")
        if self._side == "rustray":
            wait_until_idle()
        if self._side in ("rustray", "loky"):
            run(self._client, Loop(f"range({WORKERS})", body="").cell(self._side))
        run(self._client, "of_all = {*globals(), 'of_all'}")

    def _titles(self) -> dict[int, str]:
        titles = {}
        for process in psutil.Process(self._pid).children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                titles[process.pid] = " ".join(process.cmdline())
        return titles

    @contextlib.contextmanager
    def _noting_first_worker(self, workers: dict[int, float]) -> Iterator[None]:
        """A worker may load the variables for long before it reaches the probe. `workers` has their CPU times."""
        has_ended = threading.Event()

        def watch() -> None:
            while not (has_ended.wait(0.005) or self._records.first_s):
                if any(cpu_s(pid) > start + BEGUN_S for pid, start in workers.items()):
                    self._records.first_s = cpu_s(self._pid)

        threading.Thread(target=watch, daemon=True).start()
        try:
            yield
        finally:
            has_ended.set()

    def measure(self, loop: Loop) -> Measurement:
        run(self._client, loop.definitions())
        records = self._records
        ctypes.memset(ctypes.byref(records), 0, ctypes.sizeof(records))
        records.kernel = self._pid
        titles = self._titles()
        start = {pid: cpu_s(pid) for pid in [self._pid, *titles]}
        of_workers = {pid: start[pid] for pid, title in titles.items() if WORKER_TITLE.search(title)}
        with self._noting_first_worker(of_workers):
            wall_s = run(self._client, loop.cell(self._side))
        end = {pid: cpu_s(pid) for pid in start}
        workers = []
        for record in records.processes:
            if record.iterations:
                zero = start.get(record.pid, 0.0)
                used_s = max(record.cpu_s, end.get(record.pid, 0.0)) - zero
                workers.append(Worker(record.iterations, record.slept_s, used_s, record.early_cpu_s - zero))
        servers = [pid for pid, title in titles.items() if pid not in of_workers and "zygote" not in title]
        run(
            self._client, f"np.savez({str(self._results)!r}, result={loop.result}, forks_s=forks_s)\n{FORGET}"
        )
        if self._side == "rustray" and loop.setup:  # the next loop must not pay for freeing these variables
            run(self._client, f"%%remote --map\nfor x in range({WORKERS}): time.sleep(0.2)")
        with np.load(self._results) as saved:
            return Measurement(
                wall_s=wall_s,
                before_s=records.first_s - start[self._pid],
                during_s=max(0.0, records.last_s - records.first_s),
                after_s=end[self._pid] - max(records.first_s, records.last_s),
                server_s=max((end[pid] - start[pid] for pid in servers), default=0.0),
                forks_s=float(saved["forks_s"]),
                workers=workers,
                result=saved["result"],
            )


def print_samples(name: str, side: str, measured: Measurement, plain: Measurement) -> None:
    np.testing.assert_allclose(measured.result, plain.result, rtol=1e-9)
    (kernel,) = plain.workers
    plain_s = kernel.slept_s + kernel.cpu_s
    print(f"wide_{name}", side, plain_s / measured.wall_s, flush=True)
    if name in EVERYDAY:
        for cores in 16, 64:
            print(f"wide_{name}_at_{cores}", side, plain_s / estimate_s(measured, kernel, cores), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(USUAL), help=" ".join(LOOPS))
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    arguments = parser.parse_args()
    loops = {name: LOOPS[name] for name in arguments.names}
    with contextlib.ExitStack() as stack:
        notebook = Notebook(stack, "plain", list(loops.values()))
        plain = {name: notebook.measure(loop) for name, loop in loops.items()}
    notebooks: dict[str, Notebook] = {}
    with contextlib.ExitStack() as of_rivals:
        for number in range(arguments.pairs):
            for side in arguments.sides:
                runs_all = side == "rustray" or (side == "pool" and number == 0)
                due = {name: loop for name, loop in loops.items() if runs_all or loop.paired == side}
                with contextlib.ExitStack() as of_round:
                    if side == "rustray":
                        notebooks[side] = Notebook(of_round, side, list(due.values()))
                    elif due and side not in notebooks:
                        notebooks[side] = Notebook(of_rivals, side, list(due.values()))
                    for name, loop in due.items():
                        print_samples(name, side, notebooks[side].measure(loop), plain[name])
            arguments.sides.reverse()


if __name__ == "__main__":
    main()
