"""Measures how long short tasks wait while all workers run long tasks, on RustRay and on Ray.

    python benchmarks/interactive.py
    python benchmarks/interactive.py --long 20 --tasks 50 --series 2000 --only rustray

For each system, a driver keeps two workers busy with tasks that compute for `--long` seconds. The same driver submits
short tasks one after another: first some empty tasks with pauses of 0.2 s, then a series of tasks of 10 ms with pauses
of 30 ms. The waiting time is the time from submission to result, without the time that the task itself takes.
The last row shows whole `%%remote` cells in an IPython shell. Each cell has a new source.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import time

from systems import environment, system

WORKERS = 2


def compute(seconds: float) -> None:
    """Use this processor time, in seconds."""
    end = time.process_time() + seconds
    while time.process_time() < end:
        pass


def short_task(seconds: float) -> None:
    if seconds:
        time.sleep(seconds)


def measure(name: str, long: float, count: int, timeout: float, task: float, pause: float) -> list[float]:
    """Return the waiting times of `count` short tasks, in seconds. Each short task takes `task` seconds."""
    api = system(name)
    api.start(WORKERS)
    try:
        submit = api.submitter(short_task)
        api.get(submit(task))
        # There are enough long tasks to keep both workers busy until the last short task.
        long_tasks = api.submit_many(compute, [(long,)] * int(2 * WORKERS + WORKERS * timeout / long))
        time.sleep(min(1.0, long / 4))
        waits: list[float] = []
        end = time.perf_counter() + timeout
        while len(waits) < count and (start := time.perf_counter()) < end:
            api.get(submit(task))
            waits.append(time.perf_counter() - start - task)
            time.sleep(pause)
        del long_tasks
        return waits
    finally:
        api.stop()


def measure_cells(long: float, count: int) -> list[float]:
    """Return the times of `count` quick cells beside a background cell that uses all workers."""
    from IPython.core.interactiveshell import InteractiveShell

    shell, times = InteractiveShell.instance(), []
    shell.run_cell(f"%load_ext rustray\n%rustray init --num-cpus {WORKERS}\nimport time").raise_error()
    body = f"end = time.process_time() + {long}\nwhile time.process_time() < end: pass"
    shell.run_cell(f"%%remote -b --map 'x in range(1000)'\n{body}").raise_error()
    time.sleep(2.0)
    for number in range(count):
        start = time.perf_counter()
        shell.run_cell(f"%%remote\n{number} + 1").raise_error()
        times.append(time.perf_counter() - start)
        time.sleep(0.2)
    shell.run_cell("%rustray shutdown").raise_error()
    return times


def print_row(title: str, waits: list[float]) -> None:
    waits = sorted(waits)
    values = statistics.median(waits), waits[int(0.95 * len(waits))], waits[-1]
    print(f"{title:18}{''.join(f'{value:10.4f}' for value in values)}{len(waits):8}", flush=True)


def measure_in_new_process(*arguments: object) -> list[float]:
    command = [sys.executable, __file__, "--measure", json.dumps(arguments)]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=900)
    if done.returncode:
        raise SystemExit(done.stderr[-2000:])
    waits: list[float] = json.loads(done.stdout.splitlines()[-1])
    return waits


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--long", type=float, default=5.0, help="processor time of a long task, in seconds")
    parser.add_argument("--tasks", type=int, default=20, help="number of empty tasks")
    parser.add_argument("--series", type=int, default=500, help="number of tasks of 10 ms; 0 for none")
    parser.add_argument("--timeout", type=float, default=60.0, help="time limit for each row, in seconds")
    parser.add_argument("--only", default="rustray,ray", help="systems, separated by commas")
    parser.add_argument("--measure", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.measure:
        name, *arguments = json.loads(options.measure)
        print(json.dumps(measure_cells(*arguments) if name == "cells" else measure(name, *arguments)))
        return
    print(f"Waiting times beside tasks of {options.long:g} s on all {WORKERS} workers, in seconds\n")
    print(f"{'':18}{'median':>10}{'95 %':>10}{'longest':>10}{'tasks':>8}")
    for kind, count, task, pause in (("", options.tasks, 0.0, 0.2), (", series", options.series, 0.01, 0.03)):
        for name in options.only.split(",") if count else ():
            waits = measure_in_new_process(name, options.long, count, options.timeout, task, pause)
            print_row(name + kind, waits)
    if "rustray" in options.only.split(","):
        print_row("rustray, cells", measure_in_new_process("cells", options.long, options.tasks))


if __name__ == "__main__":
    main()
