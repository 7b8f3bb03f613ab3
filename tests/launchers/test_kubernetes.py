"""Nodes that run as pods of a Kubernetes cluster. Only its kubelet is simulated: see kubernetes_cluster.py."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rustray.clusters.autoscaler import LaunchedNode
from rustray.clusters.kubernetes import Kubernetes
from rustray.clusters.launchers import ClusterAccess, LaunchTarget
from rustray.errors import ClusterStartError, OptionError
from tests.launchers.kubernetes_cluster import IMAGE, KubernetesCluster, missing_programs
from tests.support import eventually, ticks
from tests.support.network import NotPermitted

pytest.importorskip("kubernetes")
pytestmark = pytest.mark.timeout(600)  # the first test also starts the Kubernetes cluster

ROOT = Path(__file__).parents[2]
CHART = (str(ROOT / "helm"), "--set", f"image={IMAGE}")
LAB = "rustray-lab"
ONE_CPU = ("--on", "kubernetes", "--", f"--image={IMAGE}", "--cpus=1", "--memory=1Gi")


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[KubernetesCluster]:
    if missing := missing_programs():
        pytest.skip(f"{', '.join(missing)} not installed")
    try:
        cluster = KubernetesCluster(tmp_path_factory.mktemp("kubernetes"))
    except NotPermitted as error:
        pytest.skip(str(error))
    yield cluster
    cluster.close()


@pytest.fixture
def empty_namespace(server: KubernetesCluster) -> str:
    name = json.loads(server.kubectl("create", "-f", "-", "-o", "json", text=NAMESPACE))["metadata"]["name"]
    eventually(lambda: "default" in server.kubectl("get", "serviceaccounts", "-n", name), pause=0.5)
    return name


@pytest.fixture
def namespace(server: KubernetesCluster, empty_namespace: str, monkeypatch: pytest.MonkeyPatch) -> str:
    """A namespace with the service account of the Helm chart. This process has the rights of that account."""
    name = empty_namespace
    account = server.helm("template", "rustray", *CHART, "--show-only=templates/account.yaml")
    server.kubectl("apply", "-n", name, "-f", "-", text=account)
    token = server.kubectl("create", "token", "rustray", "-n", name).strip()
    monkeypatch.setenv("KUBECONFIG", str(server.write_kubeconfig(name, token, name)))
    return name


NAMESPACE = '{"apiVersion": "v1", "kind": "Namespace", "metadata": {"generateName": "lab-"}}'


def pods(server: KubernetesCluster, namespace: str) -> dict[str, Any]:
    """Return the pods that the launcher has started, by name."""
    listed = json.loads(server.kubectl("get", "pods", "-n", namespace, "-l", "rustray-cluster", "-o", "json"))
    return {pod["metadata"]["name"]: pod for pod in listed["items"]}


def launcher(folder: Path, *arguments: str) -> Kubernetes:
    (folder / "tls").mkdir(exist_ok=True)
    (folder / "token").write_text("0123456789abcdef")
    for name in ("ca.pem", "cert.pem", "key.pem"):
        (folder / "tls" / name).write_text(name)
    target = LaunchTarget("kubernetes", "pods", (f"--image={IMAGE}", *arguments))
    return Kubernetes(target, ClusterAccess("my_work-12345678", ["10.0.0.1:6380"], str(folder), tls=True))


TASKS_DURING_A_DRAIN = """
import os, sys, time
from pathlib import Path
import rustray
from tests.support import eventually, tick

rustray.init("work")
folder = Path(sys.argv[1])

@rustray.remote
def work(number):
    tick(folder / str(number))
    time.sleep(3)
    return os.environ["POD"]

results = [work.remote(number) for number in range(2)]
eventually(lambda: len(list(folder.iterdir())) == 2)
rustray.clusters.find("work").scale(0, on="kubernetes")
print(*rustray.get(results))
"""


def test_the_helm_chart_is_valid(server: KubernetesCluster, empty_namespace: str) -> None:
    server.helm("lint", "--strict", *CHART)
    objects = server.helm("template", "other", *CHART, "--set", "cpus=500m")
    check = ("--validate=strict", "--dry-run=server", "-n", empty_namespace)
    server.kubectl("create", "serviceaccount", "other", "-n", empty_namespace)  # a dry run does not create it
    assert "pod/other-lab" in server.kubectl("apply", *check, "-f", "-", text=objects)
    with pytest.raises(AssertionError, match="--set image=IMAGE"):
        server.helm("template", CHART[0])


def test_the_pod_of_the_chart_starts_nodes(
    server: KubernetesCluster, empty_namespace: str, tmp_path: Path
) -> None:
    namespace = empty_namespace
    server.helm("install", "rustray", *CHART, "-n", namespace)
    eventually(lambda: "/lab?token=" in server.log(LAB), 150)
    assert "2 nodes" in server.execute(LAB, "rustray", "scale", "2", *ONE_CPU)
    started = pods(server, namespace)
    eventually(lambda: all("Started node" in server.log(name) for name in started))
    assert server.execute(LAB, "rustray", "status").count("0 of 1") == 2
    token = server.execute(LAB, "sh", "-c", "cat $TMPDIR/rustray-*/heads/*/token").strip()
    assert len(token) > 20 and token not in json.dumps(started)

    code = f"import sys; sys.path.insert(0, {str(ROOT)!r}){TASKS_DURING_A_DRAIN}"
    assert set(server.execute(LAB, sys.executable, "-c", code, str(tmp_path)).split()) == set(started)
    assert [ticks(path) for path in tmp_path.iterdir()] == [1, 1]
    eventually(lambda: not pods(server, namespace), pause=0.5)

    # A deleted pod is replaced.
    server.execute(LAB, "rustray", "scale", "1", *ONE_CPU)
    (first,) = pods(server, namespace)
    eventually(lambda: "Started node" in server.log(first))
    server.kubectl("delete", "pod", first, "-n", namespace, "--wait=false")
    eventually(lambda: pods(server, namespace).keys() - {first}, pause=0.5)

    # When the pod of the chart is deleted, Kubernetes deletes all that it has started.
    server.helm("uninstall", "rustray", "-n", namespace)
    server.kubectl("delete", "pod", LAB, "-n", namespace, "--force", "--ignore-not-found")  # saves 30 s
    eventually(lambda: not pods(server, namespace), pause=0.5)
    eventually(lambda: "rustray" not in server.kubectl("get", "secrets", "-n", namespace), pause=0.5)


def test_waiting_pods_have_a_reason(server: KubernetesCluster, namespace: str, tmp_path: Path) -> None:
    large, other = launcher(tmp_path, "--cpus=64"), launcher(tmp_path, "--image=lab/missing", "--cpus=500m")
    large.start(1, ())
    eventually(lambda: "Insufficient cpu" in large.nodes({})[0].reason, pause=0.2)
    (node,) = large.nodes({})
    assert node.reason.startswith("waiting for a machine: 0/1 nodes are available")
    assert node.resources == {"CPU": 64.0}
    large.stop([node], drain=True)
    eventually(lambda: not large.nodes({}), pause=0.2)
    other.start(1, ())
    reason = 'ImagePullBackOff: Back-off pulling image "lab/missing"'
    eventually(lambda: other.nodes({})[0].reason == reason, pause=0.2)
    row = {"resources": {"CPU": 1.0}, "leases": 1, "pid": 7, "draining": False}
    (name,) = pods(server, namespace)
    assert other.nodes({name: row}) == [LaunchedNode(name, {"CPU": 1.0}, 1, pid=7)]


def test_refused_pods_show_the_reason(server: KubernetesCluster, namespace: str, tmp_path: Path) -> None:
    server.kubectl("create", "quota", "small", "--hard=limits.cpu=3", "-n", namespace)
    eventually(lambda: "0/3" in server.kubectl("get", "quota", "small", "-n", namespace), pause=0.5)
    with pytest.raises(ClusterStartError, match="exceeded quota: small"):
        launcher(tmp_path, "--cpus=4").start(1, ())
    with pytest.raises(ClusterStartError, match="quantities must match"):
        launcher(tmp_path, "--memory=4 GB").start(1, ())
    server.kubectl("delete", "rolebinding", "rustray", "-n", namespace)
    with pytest.raises(ClusterStartError, match="cannot create resource"):
        eventually(lambda: launcher(tmp_path).start(1, ()))


def test_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(OptionError, match="--image"):
        Kubernetes(
            LaunchTarget("kubernetes"),
            ClusterAccess("work-12345678", ["10.0.0.1:6380"], str(tmp_path), tls=True),
        )
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "missing"))
    with pytest.raises(ClusterStartError, match="No Kubernetes cluster"):
        launcher(tmp_path).nodes({})
