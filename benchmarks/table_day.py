"""Measures ten cells on one table of 0.5 GB, in a plain kernel and with `%%remote`.

    python -m benchmarks.table_day --pairs 3

It prints the CPU seconds of all processes, and the most memory between two cells. That memory is the private memory of
the processes and the object store, above the idle state. It needs Linux.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import time
from pathlib import Path

import psutil
from jupyter_client.blocking.client import BlockingKernelClient
from jupyter_client.manager import start_new_kernel

SIDES = ("kernel", "rustray")
PREPARE = """%load_ext rustray
import numpy as np, pandas as pd
rustray.init("local")
def load(rows=5_000_000):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({name: rng.random(rows) for name in "abcdefghijkl"})
    table["site"] = rng.integers(0, 8, rows)
    return table
"""
MAP = "%%remote --map -o parts\nfor site in range(8):\n    "
CELLS = [
    ("%%remote\n", "df = load()"),
    ("%%remote\n", "df['x'] = df.a * df.b"),
    ("%%remote\n", "means = df.groupby('site').x.mean()"),
    ("", "seen = df.x.head().tolist()"),
    ("%%remote\n", "df['y'] = np.log1p(df.x)"),
    ("%%remote\n", "top = df.y.max()"),
    (MAP, "df.a[df.site == site].mean()"),
    ("%%remote\n", "few = df.sample(1000, random_state=0)"),
    ("%%remote\n", "df['z'] = df.y - df.c"),
    ("", "last = df.z.tail().tolist()"),
]
CHECK = """assert np.allclose(list(parts), df.groupby("site").a.mean())
assert np.allclose(last, (np.log1p(df.a * df.b) - df.c).tail())
"""
SETTLE_S = 5.0
"""Warm workers import the notebook's packages in the background."""


def run(client: BlockingKernelClient, cell: str) -> float:
    """Run a cell, and return its seconds."""
    began = time.perf_counter()
    reply = client.execute_interactive(cell, output_hook=lambda _message: None)["content"]
    assert reply["status"] == "ok", reply
    return time.perf_counter() - began


def usage() -> tuple[float, float]:
    """Return the CPU seconds and the MiB of all processes below this one."""
    seconds = 0.0
    private = 0
    segments = {}
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error, OSError, IndexError):  # it has just ended
            seconds += sum(process.cpu_times()[:4])
            rollup = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
            private += 1024 * int(rollup.partition("Pss_Anon:")[2].split()[0])
            for descriptor in Path(f"/proc/{process.pid}/fd").iterdir():
                if "memfd:" in os.readlink(descriptor):
                    status = descriptor.stat()
                    segments[status.st_ino] = 512 * status.st_blocks
    return seconds, (private + sum(segments.values())) / 2**20


def source_of(side: str, magic: str, code: str) -> str:
    if side == "rustray":
        return magic + code
    if magic == MAP:
        return f"parts = [{code} for site in range(8)]"
    return code


def measure_day(side: str) -> tuple[float, float, float]:
    """Return the seconds, the CPU seconds and the MiB."""
    manager, client = start_new_kernel()
    try:
        run(client, PREPARE)
        for magic in ("%%remote\n", MAP):
            run(client, f"{magic}load(10).shape")
        time.sleep(SETTLE_S)
        cpu_before, idle = usage()
        seconds = most = 0.0
        for magic, code in CELLS:
            seconds += run(client, source_of(side, magic, code))
            cpu, memory = usage()
            most = max(most, memory - idle)
        run(client, CHECK)
        return seconds, cpu - cpu_before, most
    finally:
        client.stop_channels()
        manager.shutdown_kernel()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    arguments = parser.parse_args()
    for _pair in range(arguments.pairs):
        for side in arguments.sides:
            for row, figure in zip(
                ("table_day", "table_day_cpu", "table_day_memory"), measure_day(side), strict=True
            ):
                print(row, side, figure, flush=True)


if __name__ == "__main__":
    main()
