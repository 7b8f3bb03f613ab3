"""Fixtures for tests of several packages."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clocks import ManualClock


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    """Stops the time of the client's state machines."""
    made = ManualClock()
    monkeypatch.setattr("rustray._runtime.client.clock.now", made.monotonic)
    return made


@pytest.fixture
def runtime_folder(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty registry. Its path is short, because the length of socket paths is limited."""
    monkeypatch.delenv("RUSTRAY_ADDRESS", raising=False)
    with tempfile.TemporaryDirectory(prefix="rr-") as folder:
        monkeypatch.setenv("RUSTRAY_RUNTIME_DIR", folder)
        yield Path(folder)
