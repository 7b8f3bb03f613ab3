"""Compares RustRay with other systems, and prints the ratios and the targets.

    python benchmarks/compare.py
    python benchmarks/compare.py --only chain,stencil --rounds 5
    python benchmarks/compare.py --size 0.01 --rounds 1    # only checks that the programs work
    python benchmarks/compare.py --rounds 0                # only writes the pages, after an edit of the notes

The measured rows replace their entries in results.json. RESULTS.md and the table in README.md are then written from
this file. `pip install -e ".[bench]"` installs the other systems. The benchmarks need Linux.
"""

from __future__ import annotations

import argparse
import compileall
import contextlib
import json
import math
import os
import platform
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from importlib import metadata

import psutil
import report
from report import HERE, Results
from rows import ROWS, Row

ONCE = {"rest", "store"}
"""These groups take long, and vary little or have no target. So they have one round."""
TIMEOUT_S = 120.0


def machine() -> str:
    texts = [f"{os.cpu_count()} cores", f"{psutil.virtual_memory().total / 2**30:.0f} GiB"]
    texts.append(f"Python {platform.python_version()}")
    for name in ("joblib", "scikit-learn", "distributed", "ray", "frisky"):
        with contextlib.suppress(metadata.PackageNotFoundError):
            texts.append(f"{name} {metadata.version(name)}")
    return ", ".join(texts)


def measure(side: str, rows: list[Row], size: float) -> dict[str, float]:
    """Run one side of these rows in a new process. After a failure, print its output and return the finished rows."""
    variables = dict(os.environ, PYTHONPATH=str(HERE.parent), OMP_NUM_THREADS="1", OPENBLAS_NUM_THREADS="1")
    # By default, Ray gives its workers a low priority.
    variables |= {"RAY_USAGE_STATS_ENABLED": "0", "RAY_worker_niceness": "0"}
    variables.pop("PYTHONDONTWRITEBYTECODE", None)
    command = [sys.executable, str(HERE / "workloads.py"), side, ",".join(row.key for row in rows), str(size)]
    with tempfile.TemporaryFile("w+") as output, tempfile.TemporaryFile("w+") as log:
        with contextlib.suppress(subprocess.TimeoutExpired):
            subprocess.run(command, env=variables, cwd=HERE, stdout=output, stderr=log, timeout=TIMEOUT_S)
        output.seek(0)
        values = {key: float(value) for key, value in map(str.split, output)}
        if len(values) < len(rows):
            log.seek(0)
            print(f"{side} has failed in {rows[len(values)].key}:\n{log.read()[-3000:]}", file=sys.stderr)
    return values


def plan(rows: list[Row], rounds: int) -> list[list[tuple[str, list[Row]]]]:
    """Return the processes, as sides with their rows, for each group in each round. The first round has all sides."""
    steps = []
    for number in range(rounds):
        for group in dict.fromkeys(row.group for row in rows if number == 0 or row.group not in ONCE):
            by_side = defaultdict(list)
            for row in rows:
                paired = row.sides[: 1 if row.sides[1:2] == ["ray"] else 2]
                for side in () if row.group != group else paired if number else row.sides:
                    by_side[side].append(row)
            steps.append(list(by_side.items())[:: -1 if number % 2 else 1])
    return steps


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    keys = [row.key for row in ROWS]
    parser.add_argument("--only", help=f"rows, separated by commas: {', '.join(keys)}")
    parser.add_argument("--rounds", type=int, default=3, help="pairs for each target (default: 3)")
    parser.add_argument(
        "--minutes", type=float, default=math.inf, help="start no further pair after this time"
    )
    parser.add_argument(
        "--size", type=float, default=1.0, help="a factor for the work. Then nothing is saved"
    )
    options = parser.parse_args()
    wanted = options.only.split(",") if options.only else keys
    if unknown := set(wanted) - set(keys):
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    rows = [row for row in ROWS if row.key in wanted]
    steps = plan(rows, options.rounds)
    compileall.compile_dir(HERE.parent / "rustray", quiet=2)  # so that it does not compile while it starts

    results: Results = json.loads((HERE / "results.json").read_text())
    loads: dict[str, list[float]] = defaultdict(list)
    began, has_failed, date, description = time.monotonic(), False, time.strftime("%Y-%m-%d"), machine()
    for step in steps:
        if time.monotonic() > began + 60 * options.minutes:
            break
        for side, its_rows in step:
            load = sum(psutil.cpu_percent(0.1, percpu=True)) / 100
            values = measure(side, its_rows, options.size)
            has_failed |= len(values) < len(its_rows)
            shown = ", ".join(f"{key} {value:.4g}" for key, value in values.items())
            print(f"{time.monotonic() - began:4.0f} s  {side}: {shown}", file=sys.stderr)
            for key, value in values.items():
                if key not in loads:
                    results["rows"][key] = {
                        "date": date,
                        "machine": description,
                        "busy_cores": 0,
                        "samples": {},
                    }
                loads[key].append(load)
                results["rows"][key]["busy_cores"] = round(statistics.median_low(loads[key]), 2)
                results["rows"][key]["samples"].setdefault(side, []).append(float(f"{value:.4g}"))
        if options.size == 1:
            save(results)
    if not steps:
        save(results)
    print(report.tables(results, rows))
    sys.exit(has_failed)


def save(results: Results) -> None:
    lines = ",\n".join(f'  "{key}": {json.dumps(row)}' for key, row in results["rows"].items())
    notes = json.dumps(results["notes"], indent=2, ensure_ascii=False)
    (HERE / "results.json").write_text(f'{{"notes": {notes},\n"rows": {{\n{lines}\n}}}}\n')
    for path, text in report.pages(results).items():
        path.write_text(text)


if __name__ == "__main__":
    main()
