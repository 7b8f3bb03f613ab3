"""An interrupt leaves no lock of RustRay taken."""

from __future__ import annotations

import signal
import threading
from pathlib import Path
from unittest import mock

import pytest

import rustray
from rustray._client.records import Running
from rustray._worker.interruption import Interruption

OWN_FILE = Path(rustray.__file__).with_name("own.py")
OWN_CODE = compile("start()\nwhile True:\n    with lock: pass", OWN_FILE, "exec")


def start() -> None:
    signal.setitimer(signal.ITIMER_VIRTUAL, 0.001)


def test_a_cancellation_by_ray_leaves_no_lock_taken() -> None:
    interruption = Interruption(threading.RLock(), threading.RLock(), _on_ray=True)

    def on_timer(number, frame) -> None:
        interruption._on_signal(number, frame)
        assert interruption.cancelled == 7  # so `tick` would repeat it
        start()

    before = signal.signal(signal.SIGVTALRM, on_timer)
    try:
        for _ in range(50):
            interruption.current = Running(mock.Mock(), 7, "task")
            interruption.cancelled = None
            lock = threading.Lock()
            with pytest.raises(KeyboardInterrupt):
                exec(OWN_CODE, {"lock": lock, "start": start})
            assert not lock.locked()
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, before)
