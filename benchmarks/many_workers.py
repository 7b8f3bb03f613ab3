"""Measures the CPU time that the central processes need for one element of a notebook's map, in milliseconds.

    python -m benchmarks.many_workers 64 --pairs 3

The elements sleep, so that a small machine can have many workers. RustRay has a login node without CPUs, and nodes with
up to 32 workers. Each worker needs about 15 MB. Dask's workers are threads, in one process for each of these nodes.
"""

from __future__ import annotations

import argparse
import contextlib
import math

import psutil
from jupyter_client.blocking.client import BlockingKernelClient
from jupyter_client.manager import start_new_kernel

from rustray.testing import Cluster

NODE_CPUS = 32
SETUP = """
import os, time
def nap(seconds):
    time.sleep(seconds)
    return os.getpid()
def printing(seconds):
    for step in range(10):
        print("step", step)
        time.sleep(seconds / 10)
    return os.getpid()
"""
CELLS = {
    "rustray": "%%remote --map -o pids\nfor x in inputs:\n    function(x)",
    "dask": "pids = client.gather(client.map(function, inputs, pure=False))",
}
WORK = {"sleep": ("nap", 1.0, 4), "short": ("nap", 0.01, 100), "print": ("printing", 1.0, 3)}
"""The function, the seconds of an element, and the elements for each worker."""


def run(kernel: BlockingKernelClient, cell: str) -> None:
    reply = kernel.execute_interactive(cell, output_hook=lambda _message: None)["content"]
    assert reply["status"] == "ok", reply


def cpu_seconds(processes: list[psutil.Process]) -> float:
    return math.fsum(times.user + times.system for times in map(psutil.Process.cpu_times, processes))


def start_rustray(
    stack: contextlib.ExitStack, kernel: BlockingKernelClient, workers: int
) -> list[psutil.Process]:
    """Start a cluster, and return its central processes."""
    cluster = stack.enter_context(Cluster(num_cpus=0))
    for first in range(0, workers, NODE_CPUS):
        cluster.add_node(min(NODE_CPUS, workers - first))
    run(kernel, f"%load_ext rustray\nrustray.init({cluster.address!r})\nrustray.map(nap, [0])")
    stack.callback(run, kernel, "assert all(node['Alive'] for node in rustray.nodes())\nrustray.shutdown()")
    login = psutil.Process(cluster.nodes[0].pid)
    return [psutil.Process(cluster.heads[0].pid), login, *login.children(recursive=True)]


def start_dask(stack: contextlib.ExitStack, kernel: BlockingKernelClient, workers: int) -> None:
    """Start a cluster whose scheduler runs in the kernel."""
    nodes = math.ceil(workers / NODE_CPUS)
    options = f"n_workers={nodes}, threads_per_worker={workers // nodes}, dashboard_address='127.0.0.1:0'"
    run(kernel, f"from distributed import Client\nclient = Client({options})")
    stack.callback(run, kernel, "client.shutdown()")


def measure(side: str, workers: int, rounds: int) -> None:
    with contextlib.ExitStack() as stack:
        manager, kernel = start_new_kernel()
        stack.callback(manager.shutdown_kernel)
        stack.callback(kernel.stop_channels)
        central = psutil.Process().children()  # the kernel
        run(kernel, SETUP)
        if side == "rustray":
            central += start_rustray(stack, kernel, workers)
        else:
            start_dask(stack, kernel, workers)
        # These elements last until all workers have started.
        run(kernel, f"function = nap\ninputs = [{1 + workers / 16}] * {workers}")
        run(kernel, CELLS[side])
        for key, (function, seconds, per_worker) in list(WORK.items()) * rounds:
            if key == "print" and side == "dask":  # Dask does not show the output of `print`
                continue
            count = per_worker * workers
            run(kernel, f"function = {function}\ninputs = [{seconds}] * {count}")
            before = cpu_seconds(central)
            run(kernel, CELLS[side])
            print(f"{key}_{workers}", side, 1000 * (cpu_seconds(central) - before) / count, flush=True)
            if key == "sleep" and side == "rustray":
                run(kernel, f"assert len(set(pids)) == {workers}, len(set(pids))")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("workers", type=int)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--sides", nargs="+", choices=CELLS, default=list(CELLS))
    arguments = parser.parse_args()
    for side in arguments.sides:  # one after the other, because idle workers also use the CPUs
        measure(side, arguments.workers, arguments.pairs)


if __name__ == "__main__":
    main()
