"""Compares maps on Dask and Ray with the engine's own calls on the same cluster, and maps over a slow SSH link.

    python -m benchmarks.engines dask --pairs 3

"dask" and "ray" count the bytes on the loopback interface, so run them in their own network namespace, with
`unshare --net`. "ssh" needs root for a mount namespace. The two sides run in turns. rows.py explains the printed keys.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import numpy as np
import psutil

import rustray

Run = Callable[[], object]
Map = Callable[..., list[Any]]
"""The engine's own map. Its arguments are a function, the inputs, and references for all calls."""

SSH = """#!/bin/sh
# Stands for ssh. The server is this machine without the laptop's folder, behind a delay in each direction.
for word; do [ "$word" = -O ] && exit 255; done
{top}/delay | unshare --mount sh -c 'mount -t tmpfs tmpfs {top}/laptop; cd {top}/server
    exec env -i HOME={top}/server PATH=/usr/bin:/bin RUSTRAY_RUNTIME_DIR={top}/run sh -c "$0"' "$word" | {top}/delay
"""
DELAY = """#!{python} -S
import sys, time
from concurrent.futures import ThreadPoolExecutor

def deliver(data, due):
    time.sleep(max(0, due - time.monotonic()))
    sys.stdout.buffer.write(data)
    sys.stdout.flush()

with ThreadPoolExecutor(1) as link:
    while data := sys.stdin.buffer.read1(1 << 20):
        link.submit(deliver, data, time.monotonic() + 0.05)
"""


def counters() -> dict[str, float]:
    others = 0.0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            others += sum(process.cpu_times()[:2])
    return {
        "seconds": time.monotonic(),
        "own_cpu": time.process_time(),
        "cpu": time.process_time() + others,
        "traffic": psutil.net_io_counters().bytes_sent / 1e6,
    }


def compare(key: str, rival: str, ours: Run, theirs: Run, pairs: int) -> None:
    for side, run in [("rustray", ours), (rival, theirs)] * pairs:
        before = counters()
        run()
        for figure, value in counters().items():
            print(f"{key}_{figure} {side} {value - before[figure]:.4g}", flush=True)


def large_values(engine: str, put: Callable[[object], object], their_map: Map, pairs: int) -> None:
    table = np.random.default_rng().random(12_500_000)

    def our_maps() -> None:
        table[0] += 1  # each round must upload it
        for _map in range(3):
            rustray.map(lambda at: table[at], range(8), progress=False)

    def their_maps() -> None:
        table[0] += 1
        stored = put(table)
        for _map in range(3):
            their_map(lambda at, table: table[at], range(8), stored)

    def simulate(seed: int) -> object:
        return np.random.default_rng(seed).random(1_250_000)

    rustray.map(simulate, range(4), progress=False)
    their_map(simulate, range(4))
    compare(f"{engine}_reads", engine, our_maps, their_maps, pairs)
    compare(
        f"{engine}_results",
        engine,
        lambda: rustray.map(simulate, range(20), progress=False),
        lambda: their_map(simulate, range(20)),
        pairs,
    )


@contextlib.contextmanager
def started(*module: str) -> Any:
    command = [sys.executable, "-m", *module]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


def on_dask(pairs: int, threads: int) -> None:
    import distributed

    address = "tcp://127.0.0.1:8790"
    local = ["--host=127.0.0.1", "--no-dashboard"]
    worker = ["distributed.cli.dask_worker", address, f"--nthreads={threads}", "--no-nanny", *local]
    with (
        started("distributed.cli.dask_scheduler", "--port=8790", *local),
        started(*worker),
        started(*worker),
        distributed.Client(address, timeout=120) as client,
    ):
        client.wait_for_workers(2)

        def their_map(function: Callable[..., object], inputs: Any, *stored: object) -> Any:
            columns = [[future] * len(inputs) for future in stored]
            return client.gather(client.map(function, inputs, *columns, pure=False))

        with rustray.init(client):
            if threads == 1:
                large_values("dask", lambda value: client.scatter(value, hash=False), their_map, pairs)
                return
            rustray.map(time.sleep, [0.2] * 64, progress=False)
            compare(
                "dask_threads",
                "dask",
                lambda: rustray.map(time.sleep, [0.2] * 256, progress=False),
                lambda: their_map(time.sleep, [0.2] * 256),
                pairs,
            )


def on_ray(pairs: int) -> None:
    os.environ["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # otherwise Ray does not stay on 127.0.0.1
    os.environ.update(RAY_AUTH_MODE="token", RAY_AUTH_TOKEN=secrets.token_hex())
    import ray  # it reads these variables

    options = [
        "--head",
        "--block",
        "--num-cpus=2",
        "--node-ip-address=127.0.0.1",
        "--include-dashboard=false",
    ]
    with started("ray.scripts.scripts", "start", *options, "--ray-client-server-port=20090"):
        while not any(row.laddr.port == 20090 for row in psutil.net_connections()):
            time.sleep(0.5)

        def their_map(function: Callable[..., object], inputs: Any, *stored: object) -> Any:
            task = ray.remote(function)
            return ray.get([task.remote(value, *stored) for value in inputs])

        with ray.init("ray://127.0.0.1:20090"), rustray.init("ray"):
            large_values("ray", ray.put, their_map, pairs)


def over_ssh(pairs: int) -> None:
    def mapping(function: Callable[[Any], object], inputs: Iterable[object]) -> Run:
        def element(value: object) -> object:
            time.sleep(0.3)
            return function(value)

        return lambda: rustray.map(element, inputs, progress=False)

    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as top:
        for name, text in {"ssh": SSH, "delay": DELAY}.items():
            Path(top, name).write_text(text.format(top=top, python=sys.executable))
            Path(top, name).chmod(0o755)
        for folder in ("laptop/project", "server/data"):
            Path(top, folder).mkdir(parents=True)
        paths = [Path(top, f"server/data/{number}.txt") for number in range(150)]
        for path in paths:
            path.write_text("1")
        os.environ.update(PATH=f"{top}:{os.environ['PATH']}", HOME=f"{top}/laptop")
        address = f"ssh://server?python={sys.executable}&idle=1m"
        numbers = mapping(abs, range(150))
        try:
            with contextlib.chdir(f"{top}/laptop/project"), rustray.init(f"{address}&num_cpus=16"):
                numbers()
                compare("ssh_paths", "numbers", mapping(Path.read_text, paths), numbers, pairs)
                compare("ssh_results", "numbers", mapping(os.urandom, [200_000] * 150), numbers, pairs)
        finally:
            subprocess.run([sys.executable, "-m", "rustray", "stop", address], capture_output=True)


def main() -> None:
    parts: dict[str, Callable[[int], None]] = {
        "dask": lambda pairs: on_dask(pairs, threads=1),
        "threads": lambda pairs: on_dask(pairs, threads=32),
        "ray": on_ray,
        "ssh": over_ssh,
    }
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--pairs", type=int, default=3)
    options = parser.parse_args()
    parts[options.part](options.pairs)


if __name__ == "__main__":
    main()
