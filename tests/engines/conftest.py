"""Starts real Ray and Dask clusters. These tests run only if their folder is named: `pytest tests/engines`."""

import contextlib
import os
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import pytest

from rustray._cluster.deploy.processes import free_ports
from tests.support import eventually

START_S = 600
"""Time limit for the start of a cluster, or for a connection to it. On a busy machine, Ray needs minutes."""
OF_NOTEBOOKS = ("ipy", "jupyter", "matplotlib_inline", "rfc3987_syntax", "rustray")
"""Prefixes of packages that a cluster does not need. Each process of Ray would need seconds for rfc3987_syntax."""
RAY_SETTINGS = {
    # By default, Ray gives its workers a low priority. Their tasks would hardly run on a busy machine.
    "RAY_worker_niceness": "0",
    # Otherwise Ray replaces 127.0.0.1 with the machine's address in its network.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # Ray's time limits for the start of its control server, a worker, and the server of a client.
    "RAY_gcs_server_port_wait_time_s": str(START_S),
    "RAY_worker_register_timeout_seconds": str(START_S),
    "TIMEOUT_FOR_SPECIFIC_SERVER_S": str(START_S),
    # Ray also waits this long for a server that has crashed. `rustray.init` tries again afterwards.
    "RAY_CLIENT_SERVER_CHECK_CHANNEL_TIMEOUT_S": "90",
    # Otherwise gRPC starts threads between the fork and the exec of that server, which crash it (Ray's issue 63202).
    "GRPC_ENABLE_FORK_SUPPORT": "0",
}
LOCAL_DASK = {
    "host": "127.0.0.1",
    "dashboard_address": "127.0.0.1:0",
    "scheduler_kwargs": {"dashboard": False},
}
"""Options of a local Dask cluster that listens only on the loopback interface."""


def pytest_ignore_collect(config: pytest.Config) -> bool | None:
    return None if any("engines" in argument for argument in config.args) else True


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """The time limit of a test includes its fixtures, which may start a cluster and connect to it."""
    for item in items:
        if Path(__file__).parent in item.path.parents:
            item.add_marker(pytest.mark.timeout(2 * START_S))
            # Dask warns of a slow disk when it removes the folders of killed workers.
            item.add_marker(pytest.mark.filterwarnings("ignore:Creating scratch directories"))


def is_listening(port: int) -> bool:
    with socket.socket() as sock:
        return not sock.connect_ex(("127.0.0.1", port))


@pytest.fixture(scope="session")
def python(tmp_path_factory: pytest.TempPathFactory) -> Python:
    """A Python that can import all packages of this environment, except RustRay and Jupyter."""
    for package in ("ray", "distributed"):
        pytest.importorskip(package)
    folder = tmp_path_factory.mktemp("python")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True)
    # RustRay is installed with a .pth file. Python ignores these files in the folders of PYTHONPATH.
    packages = tmp_path_factory.mktemp("packages") / "site-packages"
    packages.mkdir()
    places = [Path(place) for place in reversed(sys.path) if place.endswith("site-packages")]
    for name, path in {path.name: path for place in places for path in place.glob("*")}.items():
        if not name.lower().startswith(OF_NOTEBOOKS):
            (packages / name).symlink_to(path)
    return Python(folder / "bin/python", str(packages))


class Python(NamedTuple):
    program: Path
    path: str
    """The value of PYTHONPATH."""


class RayCluster(NamedTuple):
    """The addresses for a Ray Client, for nodes and drivers, and for `ray job submit`."""

    address: str
    head: str
    dashboard: str


@pytest.fixture(scope="session")
def ray_address(ray_cluster: RayCluster) -> str:
    return ray_cluster.address


@pytest.fixture(scope="session")
def ray_cluster(python: Python, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RayCluster]:
    with ray_head(python, tmp_path_factory.mktemp("ray") / "log", cpus=4) as cluster:
        yield cluster


@pytest.fixture(scope="session", autouse=True)
def ray_token() -> Iterator[None]:
    """All Ray clusters of the tests have a token. Since Ray 2.61, `ray start` refuses to start without one."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setenv("RAY_AUTH_MODE", "token")
        monkeypatch.setenv("RAY_AUTH_TOKEN", secrets.token_hex())
        yield


@contextlib.contextmanager
def ray_head(python: Python, log: Path, cpus: int, *, takes_jobs: bool = False) -> Iterator[RayCluster]:
    """Start a Ray cluster. Jobs need Ray's dashboard, which has about ten further processes."""
    port, client_port, dashboard_port = free_ports(3)
    options = [
        "--head",
        f"--num-cpus={cpus}",
        f"--port={port}",
        f"--ray-client-server-port={client_port}",
    ]
    options += [f"--temp-dir=/tmp/r{os.getpid()}-{port}", "--disable-usage-stats"]
    options += [f"--include-dashboard={takes_jobs}", f"--dashboard-port={dashboard_port}"]
    with ray_node(python, log, options):
        eventually(lambda: is_listening(client_port), START_S)
        yield RayCluster(
            f"ray://127.0.0.1:{client_port}", f"127.0.0.1:{port}", f"http://127.0.0.1:{dashboard_port}"
        )


@contextlib.contextmanager
def ray_node(
    python: Python, log: Path, options: Sequence[str], module: str = "ray.scripts.scripts"
) -> Iterator[subprocess.Popen[bytes]]:
    command = [module, "start", "--block", "--node-ip-address=127.0.0.1", *options]
    command += ["--object-store-memory=200000000", "--min-worker-port=0", "--max-worker-port=0"]
    command += [f"--dashboard-agent-listen-port={free_ports(1)[0]}"]
    # Ray gives up if an agent needs more than 15 s to report a port. No option raises this limit, and fixed
    # ports do not avoid it. So it starts with a high priority. The next attempt is faster, too.
    for _attempt in range(5):
        with running(python, command, log, RAY_SETTINGS) as ray:
            _set_niceness(ray, -15)
            eventually(
                lambda: ray.poll() is not None or "Ray runtime started" in log.read_text(), START_S, pause=0.2
            )
            _set_niceness(ray, 0)
            if ray.poll() is None:
                yield ray
                return
    pytest.fail(log.read_text())


def _set_niceness(leader: subprocess.Popen[bytes], niceness: int) -> None:
    with contextlib.suppress(OSError):  # only root may do this
        os.setpriority(os.PRIO_PGRP, leader.pid, niceness)
        Path(f"/proc/{leader.pid}/autogroup").write_text(
            str(niceness)
        )  # Linux may schedule a session as a whole


@pytest.fixture(scope="session")
def dask_address(python: Python, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a new Dask cluster with 4 workers."""
    folder, port = tmp_path_factory.mktemp("dask"), free_ports(1)[0]
    scheduler = ["distributed.cli.dask_scheduler", "--host=127.0.0.1", f"--port={port}", "--no-dashboard"]
    worker = ["distributed.cli.dask_worker", f"tcp://127.0.0.1:{port}", "--nworkers=4", "--nthreads=1"]
    worker += ["--no-dashboard", f"--local-directory={folder}"]
    with running(python, scheduler, folder / "scheduler.log"), running(python, worker, folder / "worker.log"):
        log = folder / "scheduler.log"
        eventually(lambda: log.read_text().count("Register worker") == 4, START_S)
        yield f"dask://127.0.0.1:{port}"


@contextlib.contextmanager
def running(
    python: Python, module: Sequence[str], log: Path, settings: Mapping[str, str] | None = None
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a module with its arguments in its own process group, and end it afterwards."""
    environment = {**os.environ, "PYTHONPATH": python.path, **(settings or {})}
    with log.open("w") as output:
        process = subprocess.Popen(
            [python.program, "-m", *module],
            env=environment,
            cwd=log.parent,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield process
    except BaseException:
        print(log.read_text(), file=sys.stderr)
        raise
    finally:
        process.send_signal(signal.SIGTERM)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(30)
        with contextlib.suppress(ProcessLookupError):
            with contextlib.suppress(AssertionError):  # the other processes delete their semaphores and end
                eventually(lambda: os.killpg(process.pid, 0), 10)
            os.killpg(process.pid, signal.SIGKILL)


@pytest.fixture(scope="module", params=["ray", "dask"])
def address(request: pytest.FixtureRequest) -> str:
    """The address of a running cluster, once for each engine."""
    if given := os.environ.get(f"{request.param.upper()}_TEST_ADDRESS"):
        return given  # a running cluster saves time during development
    found: str = request.getfixturevalue(f"{request.param}_address")
    return found
