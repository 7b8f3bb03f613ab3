"""Runs slow measurements outside the event loop of a node."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable


class BackgroundMeasurement:
    """Runs one measurement at a time, in a thread with this name."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._thread: threading.Thread | None = None

    def start(self, measure: Callable[[], None]) -> None:
        """Do nothing while the last measurement runs, or if no thread can start. The next call tries again."""
        if self._thread is not None and self._thread.is_alive():
            return
        self._thread = threading.Thread(target=measure, name=self._name, daemon=True)
        with contextlib.suppress(RuntimeError):
            self._thread.start()
