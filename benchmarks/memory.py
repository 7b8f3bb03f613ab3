"""Measures sixteen tasks that each need 40 % of a real memory limit: without options, and with hand-made settings.

    sudo python benchmarks/memory.py --limit 2GiB                                      # control groups version 1
    systemd-run --user --scope -p MemoryMax=2G -p MemorySwapMax=0 python benchmarks/memory.py    # version 2

Each run has a new cluster with 16 slots, so RustRay knows nothing about the function. A task fills its memory and then
waits for `--seconds`. The hand-made settings use `num_cpus=` so that one or two tasks run at a time.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import rustray
from rustray.model.option_checks import byte_count
from rustray.system.limits import memory, oom_kills

TASKS = SLOTS = 16


def load(size: int, seconds: float, starts: str) -> int:
    with open(starts, "a") as file:
        file.write(".")
    data = b"x" * size
    time.sleep(seconds)
    return len(data)


def measure(size: int, seconds: float, cpus: int) -> tuple[float, int]:
    """Return the seconds for all tasks, and how many tasks were started."""
    rustray.init(num_cpus=SLOTS)
    try:
        with tempfile.NamedTemporaryFile() as starts:
            task, start = rustray.remote(num_cpus=cpus)(load), time.perf_counter()
            assert (
                rustray.get([task.remote(size, seconds, starts.name) for _ in range(TASKS)]) == [size] * TASKS
            )
            return time.perf_counter() - start, len(starts.read())
    finally:
        rustray.shutdown()


@contextlib.contextmanager
def limited(limit: int) -> Iterator[None]:
    """Move this process to a new control group of version 1, inside its present one."""
    groups = dict(line.split(":")[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    group = Path(f"/sys/fs/cgroup/memory{groups['memory']}/rustray-benchmark-{os.getpid()}")
    group.mkdir()
    try:
        (group / "memory.limit_in_bytes").write_text(str(limit))
        (group / "memory.swappiness").write_text("0")
        (group / "cgroup.procs").write_text(str(os.getpid()))
        yield
    finally:
        for pid in (group / "cgroup.procs").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                (group.parent / "cgroup.procs").write_text(pid)
        group.rmdir()


def compare(seconds: float, repeats: int) -> None:
    limit = memory()[1]
    print(f"{TASKS} tasks of {0.4 * limit / 2**20:.0f} MiB and {seconds:g} s in {limit / 2**20:.0f} MiB\n")
    times = {}
    for title, cpus in (("no option", 1), ("two at a time", SLOTS // 2), ("one at a time", SLOTS)):
        kills = oom_kills()
        runs = [measure(int(0.4 * limit), seconds, cpus) for _ in range(repeats)]
        times[cpus] = statistics.median(spent for spent, _starts in runs)
        starts = [starts for _spent, starts in runs]
        print(
            f"{title:15}{times[cpus]:7.2f} s   starts: {starts}   killed by Linux: {oom_kills() - kills}",
            flush=True,
        )
    print(f"\nno option / best setting: {times.pop(1) / min(times.values()):.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--limit", help="create a control group with this limit, such as 2GiB; needs root")
    parser.add_argument("--seconds", type=float, default=1.0, help="how long a task keeps its memory")
    parser.add_argument("--repeats", type=int, default=3)
    options = parser.parse_args()
    with limited(byte_count("--limit", options.limit)) if options.limit else contextlib.nullcontext():
        compare(options.seconds, options.repeats)


if __name__ == "__main__":
    main()
