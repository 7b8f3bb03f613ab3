"""Simulated clusters: each seed gives a different random history. See `tests.simulation`.

The simulation runs in a separate process, because a seed gives the same history only with a fixed PYTHONHASHSEED. To
repeat a failure, run ``python -m tests.simulation SEED --trace``.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def simulate(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.simulation", *arguments]
    environment = {**os.environ, "PYTHONHASHSEED": "0"}
    return subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=120, check=False
    )


def test_clusters_become_idle_without_errors() -> None:
    run = simulate("1-100")
    assert run.returncode == 0, run.stdout + run.stderr


def test_the_ledger_of_the_scheduler_is_correct_after_every_step() -> None:
    run = simulate("1001-1015", "--strict")
    assert run.returncode == 0, run.stdout + run.stderr


def test_a_seed_always_gives_the_same_history() -> None:
    one, other = (simulate("7", "--trace").stdout.splitlines()[:-1] for _ in range(2))
    assert len(one) > 100
    assert one == other
