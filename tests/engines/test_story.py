"""The story of the README, in a real kernel, on clusters as people have them.

The workers have neither RustRay nor its dependencies nor IPython. They cannot see the notebook's folder, and only they
can see the data. This needs root, for mount namespaces.
"""

import contextlib
import socket
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pandas as pd
import psutil
import pytest

from rustray._cluster.deploy.processes import free_ports
from tests.engines.conftest import START_S, Python, is_listening, ray_head, ray_node, running
from tests.engines.pods import isolated_python
from tests.launchers.conftest import slurm  # noqa: F401  # a fixture
from tests.support import eventually
from tests.support.notebook import Notebook, Shown

GATEWAY = """
c.DaskGateway.address = "127.0.0.1:0"
c.DaskGateway.backend_class = "dask_gateway_server.backends.local.UnsafeLocalBackend"
c.Proxy.address = "127.0.0.1:{port}"
c.LocalBackend.clusters_directory = "{top}"
c.LocalBackend.cluster_start_timeout = c.LocalBackend.worker_start_timeout = {seconds}
c.ClusterConfig.scheduler_cmd = ["{python}", "-m", "distributed.cli.dask_scheduler", "--preload={top}/tls.py"]
c.ClusterConfig.worker_cmd = ["{python}", "-m", "distributed.cli.dask_worker", "--host=127.0.0.1"]
"""
# Dask Gateway always uses TLS. Python leaves the error of a closed connection in OpenSSL's queue, where the scheduler's
# next read of a healthy connection finds it. Seen with Python 3.14.8 and OpenSSL 3.6.5.
# Source: https://github.com/python/cpython/issues/148594
CLEAR_TLS_ERRORS = """
import _ssl, ctypes, ssl
clear_errors = ctypes.CDLL(_ssl.__file__).ERR_clear_error
def read(*args, plain_read=ssl.SSLSocket.read):  # Dask runs this file twice
    try:
        return plain_read(*args)
    finally:
        clear_errors()
ssl.SSLSocket.read = read
"""
# A worker of distributed 2026.8.0 can hang at its exit. The Slurm of the tests has no cgroups, so it can kill only the
# main process of a job and its children. With `exec`, the worker is this process.
SLURM = """
from dask_jobqueue import SLURMCluster
cluster = SLURMCluster(
    cores=1, memory="1GB", python="exec {python}", interface="lo", nanny=False, log_directory="{top}/logs",
    scheduler_options={{"dashboard_address": "127.0.0.1:0"}},
)
cluster.adapt(minimum=0, maximum=1, wait_count=15)
%rustray init cluster
"""
# Ray has one setting that both keeps a cluster on 127.0.0.1 and forbids a second node.
RAY_ON_LOOPBACK = """
from ray.scripts import scripts
scripts.ray_constants.ENABLE_RAY_CLUSTER = True
scripts.services.get_node_ip_address = lambda address=None: "127.0.0.1"
scripts.main()
"""
MAP = """%%remote --map --name fits -o fits --timeout 600 {options}
for path in files:
    import calibration
    print("computing")
    if path.endswith("5.parquet"):  # waits while the test listens
        with socket.socket() as gate:
            gate.connect_ex(("127.0.0.1", {port})) or gate.recv(1)
    y = int(pd.read_parquet(path).y[0])
    {{"fit": calibration.SCALE // {divisor}, "curve": table[y:]}}
"""


class Backend(NamedTuple):
    """`connect` is the first cell. `lose` ends the only worker without a warning, and another worker follows."""

    connect: str
    lose: Callable[[], object] | None = None


@pytest.fixture
def workers(python: Python, tmp_path: Path) -> Python:
    return isolated_python(python, tmp_path)


@pytest.fixture
def dask_gateway(python: Python, workers: Python, tmp_path: Path) -> Iterator[Backend]:
    pytest.importorskip("dask_gateway_server")
    port = free_ports(1)[0]
    settings = tmp_path / "gateway.py"
    settings.write_text(GATEWAY.format(port=port, top=tmp_path, python=workers.program, seconds=START_S))
    (tmp_path / "tls.py").write_text(CLEAR_TLS_ERRORS)
    log = tmp_path / "gateway.log"
    with running(python, ["dask_gateway_server", "--config", str(settings)], log):
        eventually(lambda: is_listening(port) and "server started" in log.read_text(), START_S)
        yield Backend(
            "from dask_gateway import Gateway\n"
            f"cluster = Gateway('http://127.0.0.1:{port}').new_cluster()\n"
            "cluster.scale(1)\nclient = cluster.get_client()\n%rustray init client"
        )


@pytest.fixture
def dask_on_slurm(request: pytest.FixtureRequest, workers: Python, tmp_path: Path) -> Backend:
    request.getfixturevalue("slurm")
    return Backend(
        SLURM.format(python=workers.program, top=tmp_path),
        # For KILL, Slurm would first send TERM, and the worker would say goodbye to its scheduler.
        lose=lambda: subprocess.run(["scancel", "--name=dask-worker", "--full", "--signal=USR1"], check=True),
    )


@pytest.fixture
def ray_client(workers: Python, tmp_path: Path) -> Iterator[Backend]:
    (tmp_path / "packages/on_loopback.py").write_text(RAY_ON_LOOPBACK)
    with contextlib.ExitStack() as started:
        cluster = started.enter_context(ray_head(workers, tmp_path / "head.log", cpus=0))
        options = [f"--address={cluster.head}", "--num-cpus=1"]
        first = started.enter_context(ray_node(workers, tmp_path / "first.log", options, "on_loopback"))

        def lose() -> None:
            for process in psutil.Process(first.pid).children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            started.enter_context(ray_node(workers, tmp_path / "second.log", options, "on_loopback"))

        yield Backend(f"%rustray init {cluster.address}", lose)


@pytest.fixture(params=["dask_gateway", "dask_on_slurm", "ray_client"])
def backend(request: pytest.FixtureRequest) -> Backend:
    return request.getfixturevalue(request.param)


@pytest.fixture
def notebook(backend: Backend, tmp_path: Path) -> Iterator[Notebook]:
    with contextlib.closing(Notebook(RUSTRAY_DATA_DIR=str(tmp_path / "store"))) as opened:
        opened.cell_s = START_S
        yield opened


def test_the_story_of_the_readme(backend: Backend, notebook: Notebook, tmp_path: Path) -> None:
    def run(source: str) -> Shown:
        shown = notebook.run(source)
        assert not shown.error, shown.error
        return shown

    def write(number: int, y: int) -> None:
        pd.DataFrame({"y": [y]}).to_parquet(tmp_path / f"disk/{number}.parquet")

    def computed(options: str) -> int:
        shown = run(MAP.format(options=options, port=port, divisor="max(y, 1)"))
        return shown.text["stdout"].count("computing")

    for number in range(7):
        write(number, y=number)
    (tmp_path / "project/calibration.py").write_text("SCALE = 60")
    (tmp_path / "project/notes.txt").touch()
    run(f"%load_ext rustray\n%cd {tmp_path}/project\nimport glob, os, socket, rustray, pandas as pd")
    assert "RustRay is" in run(backend.connect).text["stdout"]
    run("table = os.urandom(1_500_000)")
    cell = run(f"%%remote -o files\nfiles = sorted(glob.glob('{tmp_path}/data/*'))\nlen(files), len(table)")
    assert cell.value == "(7, 1500000)"

    with socket.create_server(("127.0.0.1", 0)) as gate:
        port = gate.getsockname()[1]
        failing = notebook.start(MAP.format(options="", port=port, divisor="y"))
        gate.settimeout(START_S)
        waiter, _address = gate.accept()
    with waiter:
        if backend.lose is not None:
            backend.lose()
            assert waiter.recv(1) == b""  # the worker has ended
    card = notebook.finish(failing).card
    assert "6 of 7 done, 1 failed" in card and "0.parquet" in card and "ZeroDivisionError" in card

    assert computed("--resume") == 1
    assert run("list(fits.to_pandas().fit)").value == "[60, 60, 30, 20, 15, 12, 10]"
    assert run("all(row['curve'] == table[y:] for y, row in enumerate(fits))").value == "True"
    run(
        "import calibration"
    )  # the first loop would bring it to the notebook, and the cache would notice that
    assert [computed("--cache"), computed("--cache")] == [7, 0]
    write(2, y=12)
    assert computed("--cache") == 1
    assert run("list(fits.to_pandas().fit)").value == "[60, 60, 5, 20, 15, 12, 10]"

    assert "add the line '!/notes.txt'" in notebook.run("%%remote\nopen('notes.txt').read()").error
    run("%%remote\nopen('a.txt', 'w').close()")
    assert (tmp_path / "project/a.txt").exists()
    assert "pip install ipython" in notebook.run("%%remote\n!ls").error

    run("panels = rustray.dashboard('nodes', 'resources', 'tasks')\npanels")
    assert run("'fits' in panels.tables['tasks']['bars']['function']").value == "True"
    assert "still running" in run("%rustray shutdown").text["stdout"]
