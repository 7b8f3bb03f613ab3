"""Measures what RustRay itself costs while long work runs, as the CPU minutes of a night of eight hours.

    python benchmarks/compare.py --only night
    python benchmarks/night.py rustray cell,hours,seconds    # one side, without saving

A kernel starts work that only sleeps, on a cluster with two workers. So all CPU time is RustRay's own and Jupyter's.
Each row waits until the work is ten seconds old, and then measures all processes. The row `login` has two nodes with
workers, and a node without CPUs. It measures only the head, this last node and its helper processes. This needs Linux.
"""

from __future__ import annotations

import argparse
import contextlib
import queue
import time

import psutil
from jupyter_client.blocking.client import BlockingKernelClient
from jupyter_client.manager import start_new_kernel

from rustray.testing import Cluster

NIGHT_S = 8 * 3600
SETTLE_S = 10.0
MEASURE_S = 10.0
MAP = "%%remote -b --map -o values\nfor n in range(1000):\n    time.sleep({})\n    n"
CELLS = {
    "idle": "pass",
    "cell": "%%remote -b\ntime.sleep(3600)",
    "hours": MAP.format(3600),
    "seconds": MAP.format(1),
    "login": MAP.format(3600),
}
DASK = "futures = client.map(lambda n: time.sleep({}), range(1000))"
DASK_CELLS = {"idle": "pass", "hours": DASK.format(3600), "seconds": DASK.format(1)}


def run(kernel: BlockingKernelClient, cell: str) -> None:
    reply = kernel.execute_interactive(cell, output_hook=lambda _message: None)["content"]
    assert reply["status"] == "ok", reply


def count_messages(kernel: BlockingKernelClient, seconds: float) -> int:
    """Return how many messages a page would get within this time."""
    count = 0
    deadline = time.monotonic() + seconds
    while (left := deadline - time.monotonic()) > 0:
        with contextlib.suppress(queue.Empty):
            kernel.get_iopub_msg(timeout=left)
            count += 1
    return count


def family(pids: list[int]) -> set[int]:
    return {*pids, *(child.pid for pid in pids for child in psutil.Process(pid).children(recursive=True))}


def cpu_seconds(pids: set[int]) -> dict[int, float]:
    """Read the CPU clock of each process. The times of psutil have steps of 10 ms, which is too coarse here."""
    seconds = {}
    for pid in pids:
        with contextlib.suppress(OSError):  # it has ended
            seconds[pid] = time.clock_gettime((~pid << 3) | 2)  # the result of `clock_getcpuclockid`
    return seconds


def start_rustray(stack: contextlib.ExitStack, kernel: BlockingKernelClient, row: str) -> list[int]:
    """Start the work. Return the head and the notebook's node."""
    cluster = stack.enter_context(Cluster(num_cpus=0 if row == "login" else 2))
    if row == "login":
        for _ in range(2):
            cluster.add_node(1)
    run(kernel, f"%load_ext rustray\nrustray.init({cluster.address!r})")
    stack.callback(run, kernel, "%rustray cancel --all\nrustray.shutdown()")
    run(kernel, CELLS[row])
    return [cluster.heads[0].pid, cluster.nodes[0].pid]


def start_dask(stack: contextlib.ExitStack, kernel: BlockingKernelClient, row: str) -> None:
    options = "n_workers=2, threads_per_worker=1, dashboard_address=None"
    run(kernel, f"from distributed import Client\nclient = Client({options})")
    stack.callback(run, kernel, "client.shutdown()")
    run(kernel, DASK_CELLS[row])


def measure(side: str, row: str, seconds: float) -> None:
    with contextlib.ExitStack() as stack:
        manager, kernel = start_new_kernel()
        stack.callback(manager.shutdown_kernel)
        stack.callback(kernel.stop_channels)
        run(kernel, "import time")
        # With Slurm, the kernel is on the user's laptop.
        roots = [] if row == "login" else [manager.provisioner.pid]  # type: ignore[union-attr]
        if side == "rustray":
            roots += start_rustray(stack, kernel, row)
        else:
            start_dask(stack, kernel, row)
        count_messages(kernel, SETTLE_S)
        pids = family(roots)
        before = cpu_seconds(pids)
        messages = count_messages(kernel, seconds)
        used = sum(after - before[pid] for pid, after in cpu_seconds(pids).items())
        print(f"night_{row}", side, used / seconds * NIGHT_S / 60, flush=True)
        if (side, row) == ("rustray", "hours"):
            print("night_messages", side, messages * 60 / seconds, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("side", choices=["rustray", "dask"])
    parser.add_argument("rows", help="keys from rows.py, separated by commas")
    parser.add_argument("size", type=float, nargs="?", default=1.0, help="a factor for the measured time")
    arguments = parser.parse_args()
    rows = [key.removeprefix("night_") for key in arguments.rows.split(",")]
    for row in dict.fromkeys("hours" if row == "messages" else row for row in rows):
        measure(arguments.side, row, MEASURE_S * arguments.size)


if __name__ == "__main__":
    main()
