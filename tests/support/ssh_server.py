"""A server behind `ssh://` that needs neither sshd nor root. A stand-in for `ssh` runs its command on this machine.

The gateway, the installation, the remote agent and the link are real. The server has its own home and runtime folder.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

import rustray
from tests.support import WAIT_S

if TYPE_CHECKING:
    from tests.support.notebook import Notebook

PLACES = ["local", "ssh"]
ADDRESS = f"ssh://server?python={sys.executable}"

_SSH = """#!/bin/sh
case "$*" in *"-O check"*) exit 255;; esac
for command; do :; done
export HOME={top}/home RUSTRAY_RUNTIME_DIR={top}/server RUSTRAY_DATA_DIR={top}/data
cd && cat | sh -c "$command" | cat  # sshd gives the command two pipes, and not one socket
"""


@dataclass(frozen=True)
class SshServer:
    top: Path

    @property
    def environment(self) -> dict[str, str]:
        """The variables of a program on the laptop."""
        return {"PATH": f"{self.top}/bin:{os.environ['PATH']}", "RUSTRAY_RUNTIME_DIR": f"{self.top}/laptop"}

    def chunk_files(self, side: str) -> list[Path]:
        """`side` is "laptop" or "server"."""
        return list(self.top.glob(f"{side}/ssh-chunks/*"))

    def stop(self) -> None:
        command = [sys.executable, "-m", "rustray", "stop", ADDRESS]
        subprocess.run(command, env=os.environ | self.environment, capture_output=True, timeout=WAIT_S)


@contextlib.contextmanager
def ssh_server() -> Iterator[SshServer]:
    with tempfile.TemporaryDirectory(prefix="rr-") as top:  # short, because the paths of sockets are limited
        server = SshServer(Path(top))
        for name in ("bin", "home", "project"):
            (server.top / name).mkdir()
        (server.top / "bin/ssh").write_text(_SSH.format(top=top))
        (server.top / "bin/ssh").chmod(0o755)
        try:
            yield server
        finally:
            server.stop()


@contextlib.contextmanager
def notebook_on(server: SshServer, cpus: int = 4) -> Iterator[Notebook]:
    """Return a notebook as after the cells `OPEN` and `PATIENT`, whose cluster is on the server."""
    from tests.support.notebook import PATIENT, Notebook, opening

    with contextlib.closing(Notebook(**server.environment)) as notebook:
        # In the root of the repository, all its files would be sent.
        enter = f"import os, sys\nsys.path.append(os.getcwd())\nos.chdir({str(server.top / 'project')!r})"
        shown = notebook.run(f"{enter}\n{opening(cpus)} ssh://server --python {sys.executable}\n{PATIENT}")
        assert f"{cpus} CPUs on ssh://server" in shown.text["stdout"] and not shown.error, shown
        # The first cell starts to send the local modules. The note about them must not appear in a later cell.
        for cell in ("%%remote\n1", "import rustray.util.state\nrustray.util.state.list_files();"):
            assert not notebook.run(cell).error
        yield notebook


@contextlib.contextmanager
def session_over_ssh(num_cpus: int) -> Iterator[None]:
    """Connect this process to a new server."""
    with ssh_server() as server, pytest.MonkeyPatch.context() as patch:
        for name, value in server.environment.items():
            patch.setenv(name, value)
        patch.chdir(server.top / "project")
        rustray.init(f"{ADDRESS}&num_cpus={num_cpus}")
        try:
            yield
        finally:
            rustray.shutdown()


def also_over_ssh(fixture: str) -> pytest.MarkDecorator:
    """Return a mark that runs tests with a local cluster, and again with a cluster behind `ssh://`."""
    return pytest.mark.parametrize(fixture, PLACES, indirect=True)
