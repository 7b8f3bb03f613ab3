"""Compares RustRay with Ray, Dask and a process pool.

    python benchmarks/compare.py
    python benchmarks/compare.py --only rustray,ray --metrics sync,async --rounds 1 --quick
    python benchmarks/compare.py --only rustray,earlier,ray --python earlier=/tmp/clone/.venv/bin/python

Each round runs the same work on each system, one after another, and measures the limits of the machine with floor.py.
Each system runs in a new process. The program prints the medians of all rounds as Markdown tables.
`pip install -e .[bench]` installs Ray and Dask. Other systems need their own Python with the option --python: Monarch
(torchmonarch), Dragon (dragonhpc), and "earlier" (a clone of an earlier commit after `./install.sh`).
"""

from __future__ import annotations

import argparse
import compileall
import json
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
import uuid
from collections import defaultdict
from pathlib import Path

import psutil
from measurements import METRICS
from report import Medians, as_markdown
from systems import INSTALLED, NAMES, environment

HERE = Path(__file__).resolve().parent
WORKERS = 2
MARK = "RUSTRAY_BENCHMARK"
"""All processes of a system inherit this environment variable. So daemons are found too."""
SETTLE_S = 2.0
"""Pause between the warm-up and the measurement of the memory."""
IDLE_S = 5.0
"""Seconds for which the processor time of idle processes is measured."""
TIMEOUT_S = 900.0
"""Time limit for one system in one round."""


def compile_everything() -> None:
    """Compile all modules, so that no system compiles its modules while it starts."""
    for folder in (sysconfig.get_path("purelib"), str(HERE.parent / "rustray"), str(HERE)):
        compileall.compile_dir(folder, quiet=2, workers=0)


def processes_of(session: psutil.Process, mark: str) -> list[psutil.Process]:
    """Return the process of a system and all processes that it has started, also daemons."""
    processes = {session, *session.children(recursive=True)} if session.is_running() else set()
    for process in psutil.process_iter():
        try:
            if process.environ().get(MARK) == mark:
                processes.add(process)
        except psutil.Error:  # the process has ended, or it belongs to another user
            continue
    return list(processes)


def unique_memory(processes: list[psutil.Process]) -> float:
    """Return how much memory would be free without these processes, in MiB."""
    total = 0
    for process in processes:
        try:
            total += process.memory_full_info().uss
        except psutil.Error:  # the process has ended
            continue
    return total / 2**20


def processor_time(processes: list[psutil.Process]) -> float:
    """Return how many seconds all threads of these processes have used a processor. See /proc/PID/schedstat."""
    files = [file for process in processes for file in Path(f"/proc/{process.pid}/task").glob("*/schedstat")]
    return sum(int(file.read_text().split()[0]) for file in files) / 1e9


def idle_percent(processes: list[psutil.Process]) -> float:
    before = processor_time(processes)
    time.sleep(IDLE_S)
    return (processor_time(processes) - before) / IDLE_S * 100


def run_session(name: str, python: str, metrics: list[str], quick: bool) -> dict[str, float | None]:
    """Measure a system in a new process. A metric that the system does not support is None."""
    mark = uuid.uuid4().hex
    launcher = [python]
    if name == "dragon":  # its programs need their own launcher
        launcher = [str(Path(python).with_name("dragon")), "--single-node-override"]
    command = [*launcher, str(HERE / "session.py"), name, str(WORKERS), ",".join(metrics)]
    values: dict[str, float | None] = {}
    with tempfile.TemporaryFile("w+") as log:
        session = subprocess.Popen(
            command + ["--quick"] * quick,
            env={**environment(python), MARK: mark},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
        )
        assert session.stdin and session.stdout
        process = psutil.Process(session.pid)
        timer = threading.Timer(TIMEOUT_S, session.kill)
        timer.start()
        for line in session.stdout:
            if not line.startswith("{"):
                continue  # a message of Dragon's launcher
            values.update(json.loads(line))
            if values.get("idle", 0) is None:
                time.sleep(SETTLE_S)
                processes = processes_of(process, mark)
                values["idle"] = unique_memory(processes)
                if "idle_cpu" in metrics:
                    values["idle_cpu"] = idle_percent(processes)
                session.stdin.write("\n")
                session.stdin.flush()
        status = session.wait()
        timer.cancel()
        if status != 0:
            log.seek(0)
            print(f"{name} ended with status {status}:\n{log.read()[-3000:]}", file=sys.stderr)
    end_processes(process, mark, name)
    return values


def end_processes(session: psutil.Process, mark: str, name: str) -> None:
    """Wait until all processes of the system have ended. Otherwise they would disturb the next system."""
    deadline = time.monotonic() + 20
    while (left := processes_of(session, mark)) and time.monotonic() < deadline:
        time.sleep(0.1)
    for process in left:
        print(
            f"killed process {process.pid} ({process.name()}) of {name}, which was still running",
            file=sys.stderr,
        )
        process.kill()


def run_floor(quick: bool) -> dict[str, float | None]:
    command = [sys.executable, str(HERE / "floor.py"), "--json"] + ["--quick"] * quick
    limits: dict[str, float | None] = json.loads(
        subprocess.check_output(command, env=environment(), text=True)
    )
    return limits


def medians(samples: dict[str, dict[str, list[float]]]) -> Medians:
    return {
        name: {metric: statistics.median(values) for metric, values in by_metric.items()}
        for name, by_metric in samples.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare RustRay with Ray, Dask and a process pool.")
    parser.add_argument(
        "--only",
        default=",".join(INSTALLED),
        help=f"systems, separated by commas: {', '.join(NAMES)} (default: {', '.join(INSTALLED)})",
    )
    parser.add_argument(
        "--python",
        action="append",
        default=[],
        metavar="SYSTEM=PATH",
        help="the Python of a system (default: the Python that runs this program)",
    )
    parser.add_argument(
        "--metrics",
        default=",".join(METRICS),
        help=f"metrics, separated by commas: {', '.join(METRICS)}, million",
    )
    parser.add_argument("--rounds", type=int, default=3, help="runs of each system (default: 3)")
    parser.add_argument("--quick", action="store_true", help="shorter and less exact measurements")
    args = parser.parse_args()
    names, metrics = args.only.split(","), args.metrics.split(",")
    if unknown := {*names} - {*NAMES} | {*metrics} - {*METRICS, "million"}:
        parser.error(f"unknown system or metric: {', '.join(sorted(unknown))}")
    pythons = dict(option.split("=", 1) for option in args.python)
    complete = names == [*INSTALLED] and metrics == [*METRICS] and not args.quick

    compile_everything()
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(1, args.rounds + 1):
        for name in ["floor", *names]:
            print(f"round {number} of {args.rounds}: {name}", file=sys.stderr, flush=True)
            if name == "floor":
                values = run_floor(args.quick)
            else:
                values = run_session(name, pythons.get(name, sys.executable), metrics, args.quick)
            for metric, value in values.items():
                if value is not None:
                    samples[name][metric].append(value)
                    print(f"    {metric}: {value:,.4g}", file=sys.stderr, flush=True)
    if complete and "rustray" in samples:
        print("a million tasks: rustray", file=sys.stderr, flush=True)
        for metric, value in run_session("rustray", sys.executable, ["million"], quick=False).items():
            if value is not None:
                samples["rustray"][metric].append(value)

    print(as_markdown(medians(samples), names))


if __name__ == "__main__":
    main()
