"""The measurement of coverage counts the lines of processes that cannot save anything at their end."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable

import pytest

from rustray._base.text import short_duration, time_left
from tests.coverage.__main__ import measure

PROGRAM = """
import os, signal, rustray
from rustray._base import text

rustray.init(num_cpus=1)

@rustray.remote(max_retries=0)
def die(call, end):
    eval(call, vars(text))
    end()

refs = [
    die.remote("time_left(7200)", lambda: os.kill(os.getpid(), signal.SIGKILL)),
    die.remote("short_duration(7200)", lambda: os._exit(1)),
]
rustray.wait(refs, num_returns=2)
"""


@pytest.mark.slow
@pytest.mark.skipif(hasattr(sys, "is_measured"), reason="a process has only one recorder")
def test_killed_workers_and_their_node_are_measured() -> None:
    from rustray._cluster.deploy.cluster import Cluster
    from rustray._cluster.scheduler.core import Scheduler

    status, executed = measure([sys.executable, "-c", PROGRAM])

    def has_run(function: Callable[..., object]) -> bool:
        source, first = inspect.getsourcelines(function)
        return any(first < line < first + len(source) for line in executed[inspect.getfile(function)])

    assert status == 0
    assert has_run(time_left) and has_run(short_duration) and has_run(Scheduler.step)
    assert not has_run(Cluster.logs)
