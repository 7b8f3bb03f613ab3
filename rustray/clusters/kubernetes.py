"""Starts nodes as pods of a Kubernetes cluster, with Kubernetes' official client."""

from __future__ import annotations

import json
import os
import secrets
import shlex
import socket
from base64 import b64encode
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from types import ModuleType
from typing import TYPE_CHECKING, NotRequired, TypedDict

from rustray.clusters.launchers import ClusterAccess, Launcher, LaunchTarget, joined_node
from rustray.errors import ClusterStartError
from rustray.model.launches import LaunchedNode
from rustray.model.rows import NodeRow
from rustray.text.command_line import Parser
from rustray.wire.security import CA_FILE, CERTIFICATE_FILE, KEY_FILE

if TYPE_CHECKING:
    from kubernetes.client import CoreV1Api, V1Pod

TIMEOUT_S = 20.0
DRAIN_S = 90
"""Seconds that Kubernetes gives a pod to finish its tasks."""
SECRETS = "/run/secrets/rustray"
CLUSTER_LABEL, PLACE_LABEL = "rustray-cluster", "rustray-launcher"
NAMESPACE_FILE = "/var/run/secrets/kubernetes.io/serviceaccount/namespace"


class Manifest(TypedDict):
    apiVersion: str
    kind: str
    metadata: dict[str, object]
    spec: NotRequired[dict[str, object]]
    data: NotRequired[dict[str, str]]


class Kubernetes(Launcher):
    """Starts one pod for each node. A pod reads the token and the certificates from a secret."""

    kind = "kubernetes"

    def __init__(self, target: LaunchTarget, membership: ClusterAccess) -> None:
        super().__init__(target, membership)
        parser = Parser("--on kubernetes")
        parser.add_argument("--image", required=True, help="a container image that contains RustRay")
        parser.add_argument("--cpus", default="1", help="CPUs of each pod (default 1)")
        parser.add_argument("--memory", default="4Gi", help="memory of each pod (default 4Gi)")
        parser.add_argument("--gpus", type=int, default=0, help="GPUs of each pod")
        self._options = parser.parse_args(list(target.arguments))
        # The cluster's name is not used, because it may contain "_". Kubernetes does not allow this in names.
        self._name = f"rustray-{membership.id.rpartition('-')[2]}"

    @property
    def _labels(self) -> dict[str, str]:
        return {CLUSTER_LABEL: self._name, PLACE_LABEL: self._target.name}

    def script(self) -> str:
        return json.dumps(self.pod(f"{self._name}-0"), indent=2)

    def pod(self, name: str) -> Manifest:
        """Return the manifest of a pod."""
        options, copy = self._options, '"$folder"'
        start = self._membership.command(
            shlex.quote(self._target.python or "python3"), copy, "kubernetes-$POD"
        )
        lines = [
            f"folder=$(mktemp -d) && (umask 077; cp -rL {SECRETS}/* {copy}) || exit",
            *filter(None, [self._target.setup]),
            f"exec {start} --block",
        ]
        resources = {"cpu": options.cpus, "memory": options.memory}
        if options.gpus:
            resources["nvidia.com/gpu"] = str(options.gpus)
        container = {
            "name": "node",
            "image": options.image,
            "command": ["sh", "-c", "\n".join(lines)],
            "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
            "resources": {"requests": resources, "limits": resources},
            "volumeMounts": [
                {"name": "secrets", "mountPath": SECRETS, "readOnly": True},
                # Libraries such as PyTorch need more than the default of 64 MiB.
                {"name": "shm", "mountPath": "/dev/shm"},
            ],
            # The signal drains the node. The container ends when the node has ended.
            "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", f"kill -USR1 1; sleep {DRAIN_S}"]}}},
        }
        files = ("token", CA_FILE, CERTIFICATE_FILE, KEY_FILE) if self._membership.tls else ("token",)
        items = [{"key": file, "path": file if file == "token" else f"tls/{file}"} for file in files]
        return {
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "labels": self._labels},
            "spec": {
                "restartPolicy": "Never",
                "terminationGracePeriodSeconds": DRAIN_S,
                "containers": [container],
                "volumes": [
                    {"name": "secrets", "secret": {"secretName": self._name, "items": items}},
                    {"name": "shm", "emptyDir": {"medium": "Memory"}},
                ],
            },
        }

    def secret(self) -> Manifest:
        """Return the manifest with the token and the certificates."""
        data = {}
        for folder, _folders, files in os.walk(self._membership.folder):
            for file in files:
                if file in ("token", CA_FILE, CERTIFICATE_FILE, KEY_FILE):
                    with open(os.path.join(folder, file), "rb") as source:
                        data[file] = b64encode(source.read()).decode()
        metadata: dict[str, object] = {"name": self._name, "labels": {CLUSTER_LABEL: self._name}}
        return {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}

    def start(self, count: int, present: Collection[str]) -> None:
        with _api() as (api, namespace, ignoring):
            owners = []
            if _is_in_pod():
                with ignoring(403, 404):  # the role may forbid this, or the pod has another host name
                    pod = api.read_namespaced_pod(socket.gethostname(), namespace, _request_timeout=TIMEOUT_S)
                    owners = [
                        {
                            "apiVersion": "v1",
                            "kind": "Pod",
                            "name": pod.metadata.name,
                            "uid": pod.metadata.uid,
                        }
                    ]

            def create(method: Callable[..., object], manifest: Manifest) -> None:
                # When the pod of this process is deleted, Kubernetes also deletes the objects that the pod owns.
                manifest["metadata"]["ownerReferences"] = owners
                method(namespace, manifest, _request_timeout=TIMEOUT_S)

            with ignoring(409):  # the secret exists
                create(api.create_namespaced_secret, self.secret())
            for _ in range(count):
                create(api.create_namespaced_pod, self.pod(f"{self._name}-{secrets.token_hex(3)}"))

    def nodes(self, joined: Mapping[str, NodeRow]) -> list[LaunchedNode]:
        size = {"CPU": _cpus(self._options.cpus)}
        if self._options.gpus:
            size["GPU"] = float(self._options.gpus)
        with _api() as (api, namespace, _ignoring):
            pods = self._pods(api, namespace)
        nodes = []
        for pod in pods:
            name = pod.metadata.name
            if pod.metadata.deletion_timestamp or _has_ended(pod):
                continue
            nodes.append(
                joined_node(name, joined[name])
                if name in joined
                else LaunchedNode(name, size, reason=reason_text(pod))
            )
        return nodes

    def _pods(self, api: CoreV1Api, namespace: str) -> list[V1Pod]:
        selector = ",".join(f"{name}={value}" for name, value in self._labels.items())
        listed = api.list_namespaced_pod(namespace, label_selector=selector, _request_timeout=TIMEOUT_S)
        return list(listed.items)

    def stop(self, nodes: Sequence[LaunchedNode], drain: bool) -> None:
        with _api() as (api, namespace, ignoring):
            for node in nodes:
                grace = DRAIN_S if drain else 0
                with ignoring(404):
                    api.delete_namespaced_pod(
                        node.id, namespace, grace_period_seconds=grace, _request_timeout=TIMEOUT_S
                    )

    def close(self) -> None:
        with _api() as (api, namespace, ignoring):
            with ignoring(404):
                api.delete_namespaced_secret(self._name, namespace, _request_timeout=TIMEOUT_S)
            for pod in self._pods(api, namespace):
                if _has_ended(pod):
                    with ignoring(404):
                        api.delete_namespaced_pod(pod.metadata.name, namespace, _request_timeout=TIMEOUT_S)

    @property
    def output(self) -> str:
        return f"kubectl logs -l {CLUSTER_LABEL}={self._name}"


def _has_ended(pod: V1Pod) -> bool:
    return pod.status is not None and pod.status.phase in ("Succeeded", "Failed")


def reason_text(pod: V1Pod) -> str:
    """Return why a pod has not joined the cluster, from its status."""
    status = pod.status
    for container in (status.container_statuses if status else None) or ():
        waiting = container.state and container.state.waiting
        if waiting and waiting.reason != "ContainerCreating":
            return f"{waiting.reason}: {waiting.message}" if waiting.message else str(waiting.reason)
    for condition in (status.conditions if status else None) or ():
        if condition.type == "PodScheduled" and condition.status == "False":
            return f"waiting for a machine: {condition.message}"
    return "starting"


def _cpus(text: str) -> float:
    """Return an amount of CPUs such as "2" or "500m"."""
    return float(text[:-1]) / 1000 if text.endswith("m") else float(text)


@contextmanager
def _api() -> Iterator[tuple[CoreV1Api, str, Callable[..., AbstractContextManager[None]]]]:
    """Yield the client, the namespace, and a context manager that ignores errors with some HTTP statuses.

    Raises ClusterStartError if Kubernetes does not answer or refuses a request.
    """
    try:
        from kubernetes import client, config  # an optional package
        from urllib3.exceptions import HTTPError
    except ImportError:
        raise ClusterStartError(
            "The Python package 'kubernetes' is missing. Install it: pip install kubernetes"
        ) from None

    @contextmanager
    def ignoring(*statuses: int) -> Iterator[None]:
        try:
            yield
        except client.ApiException as error:
            if error.status not in statuses:
                raise

    try:
        namespace = _configure(config)
        with client.ApiClient() as connection:
            yield client.CoreV1Api(connection), namespace, ignoring
    except config.ConfigException as error:
        raise ClusterStartError(f"No Kubernetes cluster is configured on this machine: {error}") from None
    except client.ApiException as error:
        try:
            text = json.loads(error.body)["message"]
        except (KeyError, TypeError, ValueError):
            text = error.reason
        raise ClusterStartError(f"Kubernetes refused the request: {text}") from None
    except HTTPError as error:
        raise ClusterStartError(f"Kubernetes does not answer: {error}") from None


def _is_in_pod() -> bool:
    """Return whether this process uses the service account of its pod."""
    return "KUBECONFIG" not in os.environ and "KUBERNETES_SERVICE_HOST" in os.environ


def _configure(config: ModuleType) -> str:
    """Load the configuration of kubectl, or of this pod. Return the namespace."""
    path = os.environ.get("KUBECONFIG")
    if _is_in_pod():
        config.load_incluster_config()
        with open(NAMESPACE_FILE) as file:
            return file.read().strip()
    config.load_kube_config(path)
    _contexts, current = config.list_kube_config_contexts(path)
    return str(current["context"].get("namespace") or "default")
