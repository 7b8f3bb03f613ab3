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
from tests.support.ssh_server import notebook_on, ssh_server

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
def notebook(request: pytest.FixtureRequest) -> Iterator[Notebook]:
    """A kernel with a cluster of 4 CPUs. The mark `also_over_ssh` also puts the cluster behind a gateway."""
    from tests.support.notebook import OPEN, PATIENT, Notebook

    if getattr(request, "param", "") == "ssh":
        with ssh_server() as server, notebook_on(server) as opened:
            yield opened
        return
    opened = Notebook()
    try:
        assert "4 CPUs" in opened.run(OPEN).text["stdout"]
        assert not opened.run(PATIENT).error
        yield opened
    finally:
        opened.close()
