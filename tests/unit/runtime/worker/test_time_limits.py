"""Time limits in a process that blocks SIGINT, as the Ray workers do."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests.support import ROOT

WORKER = """
import signal, time
import cloudpickle

signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
from rustray._runtime.engines.records import ReplyAddress, TaskRequest
from rustray._runtime.engines.worker import run_task
from rustray._base.errors.error_packing import unpack_error
from rustray._base.wire.messages.tasks import Call

class Engine:
    name, runs_one_task, lend, event_address = "Test", True, None, None

    def this_node(self):
        return "node"

def sleep():
    time.sleep(3600)

for number in (1, 2):
    request = TaskRequest(7, "", ReplyAddress(None, number), "sleep", Call(number, timeout=0.1), {})
    error = unpack_error(run_task(Engine, cloudpickle.dumps(sleep), request).answer.outcome.error)
    assert type(error).__name__ == "TaskTimeoutError", error
"""


def test_a_blocking_call_is_interrupted(tmp_path: Path) -> None:
    with open(tmp_path / "log", "a") as log:
        run = subprocess.run([sys.executable, "-c", WORKER], stdout=log, stderr=log, cwd=ROOT)
    assert run.returncode == 0, (tmp_path / "log").read_text()
