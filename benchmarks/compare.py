"""Compares RustRay with other systems.

    python benchmarks/compare.py
    python benchmarks/compare.py --minutes 14              # all rows, and as many rounds as fit
    python benchmarks/compare.py --only chain,stencil --rounds 5
    python benchmarks/compare.py --size 0.01 --rounds 1    # only checks that the programs work
    python benchmarks/compare.py --rounds 0                # only writes the pages, after an edit of rows.py

After each group of rows, results.json, RESULTS.md and the table in README.md are written, so you can stop at any time.
`pip install -e ".[examples]" --group bench` installs the other systems. The benchmarks need Linux.
"""

from __future__ import annotations

import argparse
import compileall
import contextlib
import json
import math
import os
import platform
import re
import sys
import tempfile
import time
from collections import defaultdict
from importlib import metadata, util
from typing import NamedTuple

import psutil
import report
from report import HERE, Measured, Results
from rows import NOISY_GROUPS, NOISY_ROUNDS, PROGRAMS, ROWS, SCRIPTS, Row

TIMEOUT_S = 2400.0
RESULTS = HERE / "results.json"


class Sample(NamedTuple):
    key: str
    side: str
    value: float


class Step(NamedTuple):
    """One round of a group. `commands` has the arguments of Python for each process."""

    rows: list[Row]
    commands: list[list[str]]
    is_repeat: bool


def machine() -> str:
    texts = [f"{os.cpu_count()} cores", f"{psutil.virtual_memory().total / 2**30:.0f} GiB"]
    texts.append(f"Python {platform.python_version()}")
    for name in ("joblib", "scikit-learn", "distributed", "ray", "frisky"):
        with contextlib.suppress(metadata.PackageNotFoundError):
            texts.append(f"{name} {metadata.version(name)}")
    return ", ".join(texts)


def measure(arguments: list[str]) -> tuple[list[Sample], bool]:
    """Run one process. Return its samples, and whether it has succeeded. After a failure, print its output."""
    variables = dict(os.environ, PYTHONPATH=str(HERE.parent), OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
    # By default, Ray gives its workers a low priority.
    variables |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_worker_niceness": "0"}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as log:
        child = psutil.Popen([sys.executable, *arguments], env=variables, cwd=HERE, stdout=output, stderr=log)
        try:
            child.wait(TIMEOUT_S)
        except psutil.TimeoutExpired:
            for process in [child, *child.children(recursive=True)]:  # they would slow down the next rows
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
        has_succeeded = child.wait() == 0
        if not has_succeeded:
            log.seek(0)
            print(f"{' '.join(arguments)} has failed:\n{log.read()[-3000:]}", file=sys.stderr)
        output.seek(0)
        lines = re.findall(r"^(\w+) (\w+) (-?\d\S*)$", output.read(), re.MULTILINE)
    return [Sample(key, side, float(f"{float(value):.4g}")) for key, side, value in lines], has_succeeded


def commands_of(rows: list[Row], number: int, size: float) -> list[list[str]]:
    """Return a command for each side of a group, in the round with this number."""
    keys = defaultdict(list)
    for row in rows:
        sides = row.sides
        if number > 0:
            sides = sides[:2]
        for side in sides:
            keys[side].append(row.key)
    script = SCRIPTS.get(rows[0].group, "workloads.py")
    commands = [[script, side, ",".join(keys[side]), str(size)] for side in keys]
    if number % 2:
        commands.reverse()
    return commands


def plan(rows: list[Row], rounds: int, size: float) -> list[Step]:
    """The first round has all rows and sides. Later rounds have only RustRay and its first rival."""
    first = []
    repeats = []
    for number in range(rounds):
        for group in dict.fromkeys(row.group for row in rows):
            members = [row for row in rows if row.group == group]
            if group in PROGRAMS:
                if number == 0:
                    pairs = rounds
                    if all(row.once for row in members):
                        pairs = 1
                    elif group in NOISY_GROUPS and size == 1:
                        pairs = max(rounds, NOISY_ROUNDS)
                    command = f"-m benchmarks.{PROGRAMS[group]} --pairs {pairs}".split()
                    first.append(Step(members, [command], is_repeat=False))
            elif number == 0:
                first.append(Step(members, commands_of(members, number, size), is_repeat=False))
            elif repeated := [row for row in members if not row.once]:
                repeats.append(Step(repeated, commands_of(repeated, number, size), is_repeat=True))
    return first + repeats


def busy_cores() -> float:
    """Return the load of other programs. The processes of the last row get up to two seconds to end."""
    loads = []
    for _ in range(10):
        loads.append(sum(psutil.cpu_percent(0.2, percpu=True)) / 100)
        if loads[-1] < report.QUIET_CORES:
            break
    return round(float(min(loads)), 2)


def run(step: Step, results: Results, date: str) -> bool:
    """Add the samples of a step to the results. Return whether all its processes have succeeded."""
    load = busy_cores()
    keys = [row.key for row in step.rows]
    for key in keys:
        if not step.is_repeat:
            results[key] = Measured(
                version=metadata.version("rustray"), date=date, machine=machine(), busy_cores=load, samples={}
            )
        results[key]["busy_cores"] = max(load, results[key]["busy_cores"])
    is_complete = True
    for command in step.commands:
        began = time.monotonic()
        samples, has_succeeded = measure(command)
        is_complete &= has_succeeded
        for key, side, value in samples:
            if key in keys:
                results[key]["samples"].setdefault(side, []).append(value)
        shown = ", ".join(f"{key} {side} {value:g}" for key, side, value in samples)
        print(f"{time.monotonic() - began:3.0f} s  {shown}", file=sys.stderr)
    return is_complete


def save(results: Results) -> None:
    lines = ",\n".join(f'  "{row.key}": {json.dumps(results[row.key])}' for row in ROWS if row.key in results)
    RESULTS.write_text(f"{{\n{lines}\n}}\n")
    for path, text in report.pages(results).items():
        path.write_text(text)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", help="keys or groups from rows.py, separated by commas")
    parser.add_argument("--rounds", type=int, default=3, help="pairs for each row (default: 3)")
    parser.add_argument("--minutes", type=float, default=math.inf, help="repeat no row after this time")
    parser.add_argument(
        "--size", type=float, default=1.0, help="a factor for most work. Then nothing is saved"
    )
    options = parser.parse_args()
    rows = ROWS
    if options.only:
        wanted = set(options.only.split(","))
        if unknown := wanted - {row.key for row in ROWS} - {row.group for row in ROWS}:
            parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
        rows = [row for row in ROWS if wanted & {row.key, row.group}]
    results: Results = json.loads(RESULTS.read_text())
    if options.rounds == 0:
        save(results)
        return
    # PyArrow is not in the group `bench`, because it changes how pandas stores the strings of all other rows.
    if any(row.group == "text" for row in rows) and util.find_spec("pyarrow") is None:
        print(
            "The group text is left out. To measure it, install pyarrow and use --only text", file=sys.stderr
        )
        rows = [row for row in rows if row.group != "text"]
    for library in ("dask", "ray", "frisky"):
        if any(library in row.sides for row in rows) and util.find_spec(library) is None:
            parser.error(f'{library} is not installed. Run: pip install -e ".[examples]" --group bench')
    if options.size == 1 and any("ray" in row.sides for row in rows) and util.find_spec("rfc3987_syntax"):
        parser.error(
            "JupyterLab has installed rfc3987-syntax, which delays each process of Ray by seconds. "
            'For a fair comparison, use a new environment: pip install -e ".[examples]" --group bench'
        )
    compileall.compile_dir(HERE.parent / "rustray", quiet=2)  # so that it does not compile while it starts

    deadline = time.monotonic() + 60 * options.minutes
    date = time.strftime("%Y-%m-%d")
    failed = set()
    for step in plan(rows, options.rounds, options.size):
        if step.is_repeat and time.monotonic() > deadline:
            break
        if not run(step, results, date):
            failed.add(step.rows[0].group)
        if options.size == 1:
            save(results)
    print(report.tables(results, rows))
    if failed:
        sys.exit(f"Some rows have failed. To repeat them, use --only {','.join(sorted(failed))}")


if __name__ == "__main__":
    main()
