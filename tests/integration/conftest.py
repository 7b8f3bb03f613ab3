"""Fixtures for tests with real processes."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import rustray
from rustray._cluster.deploy import registry
from tests.support import eventually

if TYPE_CHECKING:
    from tests.support.notebook import Notebook


@pytest.fixture
def runtime_folder(
    monkeypatch: pytest.MonkeyPatch, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Path]:
    """A new runtime folder. So the test finds only its own clusters. Their processes are killed at the end."""
    folder = tmp_path_factory.mktemp("rr")  # short, because the paths of sockets are limited
    folder.chmod(0o700)
    monkeypatch.setenv("RUSTRAY_RUNTIME_DIR", str(folder))
    yield folder
    rustray.shutdown()
    for process in registry.processes():
        os.kill(process.pid, signal.SIGKILL)
    eventually(lambda: not registry.processes())


@pytest.fixture(scope="module")
def notebook() -> Iterator[Notebook]:
    """A kernel with a cluster of 4 CPUs."""
    from tests.support.notebook import open_notebook

    with open_notebook() as opened:
        yield opened
