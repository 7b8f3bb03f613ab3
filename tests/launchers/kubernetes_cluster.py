"""A Kubernetes cluster for tests, with the real etcd, API server, controllers and scheduler.

Only the kubelet is simulated, because containers are often not permitted. `Kubelet` starts the command of each pod as a
local process. This process has its own network, process ids and hostname, and its own /run and /dev/shm. It shares all
other files with this machine, so each image contains the Python environment of the tests.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from base64 import b64decode
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.support import eventually
from tests.support.network import Network

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl", "helm")
ADMIN = "admin-token"
IMAGE = "lab/rustray"
NODE = "machine"
CONTROLLERS = (
    "serviceaccount-controller",
    "root-ca-certificate-publisher-controller",
    "resourcequota-controller",
    "namespace-controller",
    "garbage-collector-controller",
)
KUBELET_PAUSE_S = 0.2


class KubernetesCluster:
    """Start a cluster with one machine, which has 4 CPUs. Raises NotPermitted without root."""

    def __init__(self, folder: Path, pods: int = 8) -> None:
        self.folder = folder
        self._network = Network(pods, subnet="10.98.0", joined=True)
        self._processes: list[subprocess.Popen[bytes]] = []
        self._kubelet: Kubelet | None = None
        self.address = (self._network.address, 6443)
        self.kubeconfig = self.write_kubeconfig("admin", ADMIN, "default")
        try:
            self._start()
        except BaseException:
            self.close()
            raise

    def _start(self) -> None:
        (self.folder / "tokens.csv").write_text(f"{ADMIN},admin,1,system:masters\n")
        key = str(self.folder / "service-accounts.key")
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
        host, port = self.address
        etcd = f"http://{host}:2379"
        self._run(
            *("etcd", f"--data-dir={self.folder}/etcd", f"--listen-peer-urls=http://{host}:2380"),
            *(f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}", "--unsafe-no-fsync"),
        )
        self._run(
            *("kube-apiserver", f"--etcd-servers={etcd}", "--authorization-mode=RBAC"),
            *(f"--bind-address={host}", f"--advertise-address={host}", f"--secure-port={port}"),
            *(f"--cert-dir={self.folder}/certificates", f"--token-auth-file={self.folder}/tokens.csv"),
            *("--service-cluster-ip-range=10.96.0.0/24", "--service-account-issuer=https://kubernetes"),
            *(f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}"),
        )
        eventually(self._is_ready, 150, 0.2)
        client = (f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0")
        authority = f"--root-ca-file={self.folder}/certificates/apiserver.crt"
        self._run("kube-controller-manager", *client, f"--controllers={','.join(CONTROLLERS)}", authority)
        self._run("kube-scheduler", *client)
        self._kubelet = Kubelet(self)

    def _run(self, program: str, *arguments: str) -> None:
        with open(self.folder / f"{program}.log", "wb") as log:
            self._processes.append(subprocess.Popen([program, *arguments], stdout=log, stderr=log))

    def _is_ready(self) -> bool:
        with contextlib.suppress(OSError):
            self.request("GET", "/readyz")
            return True
        return False

    def close(self) -> None:
        if self._kubelet is not None:
            self._kubelet.close()
        for process in reversed(self._processes):
            process.kill()
            process.wait(10)
        self._network.close()

    @property
    def hosts(self) -> list[tuple[str, tuple[str, ...]]]:
        """The address of each pod, and the command that runs a program in its network."""
        return [(host.address, tuple(host.within)) for host in self._network.hosts]

    def write_kubeconfig(self, user: str, token: str, namespace: str) -> Path:
        authority = str(self.folder / "certificates/apiserver.crt")  # the API server creates it
        server = {"server": "https://{}:{}".format(*self.address), "certificate-authority": authority}
        configuration = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": user, "user": {"token": token}}],
            "contexts": [
                {"name": "test", "context": {"cluster": "test", "user": user, "namespace": namespace}}
            ],
            "current-context": "test",
        }
        path = self.folder / f"{user}.json"
        path.write_text(json.dumps(configuration))
        return path

    def request(self, method: str, path: str, content: Any = None) -> Any:
        """Send a request as the administrator. Raises urllib.error.HTTPError."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        request = urllib.request.Request(
            "https://{}:{}{}".format(*self.address, path),
            None if content is None else json.dumps(content).encode(),
            {"Authorization": f"Bearer {ADMIN}", "Content-Type": kind},
            method=method,
        )
        context = ssl._create_unverified_context()
        with urllib.request.urlopen(request, timeout=10, context=context) as answer:
            text = answer.read()
        return json.loads(text) if text.startswith(b"{") else text.decode()

    def kubectl(self, *arguments: str, text: str = "") -> str:
        """Run kubectl as the administrator, and return its output. Fail if kubectl fails."""
        return self._as_administrator("kubectl", arguments, text)

    def helm(self, *arguments: str) -> str:
        """Run Helm as the administrator, and return its output. Fail if Helm fails."""
        return self._as_administrator("helm", arguments)

    def _as_administrator(self, program: str, arguments: Sequence[str], text: str = "") -> str:
        command = [program, f"--kubeconfig={self.kubeconfig}", *arguments]
        done = subprocess.run(command, input=text, capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def execute(self, pod: str, *command: str, status: int | None = 0) -> str:
        """Run a command in a pod, like `kubectl exec`. Fail if its exit status is not `status`. None allows any."""
        assert self._kubelet is not None
        container = eventually(lambda: self._kubelet and self._kubelet.containers.get(pod))
        done = subprocess.run(container.inside(command), capture_output=True, text=True, timeout=120)
        assert status is None or done.returncode == status, done.stdout + done.stderr
        return done.stdout + done.stderr

    def log(self, pod: str) -> str:
        """Return the output of a pod so far, also after its end."""
        path = self.folder / f"{pod}.log"
        return path.read_text() if path.exists() else ""


class Kubelet:
    """Runs the pods that the scheduler has assigned to the only machine, and reports their status."""

    def __init__(self, cluster: KubernetesCluster) -> None:
        self._cluster = cluster
        self._free = cluster.hosts
        self.containers: dict[str, Container] = {}
        self._ended = threading.Event()
        size = {"cpu": "4", "memory": "16Gi", "pods": "20"}
        conditions = [{"type": "Ready", "status": "True"}]
        node = {
            "metadata": {"name": NODE},
            "status": {"capacity": size, "allocatable": size, "conditions": conditions},
        }
        cluster.request("POST", "/api/v1/nodes", node)
        # The API server marks each new machine as not ready.
        cluster.request("PATCH", f"/api/v1/nodes/{NODE}", {"spec": {"taints": None}})
        self._thread = threading.Thread(target=self._run, name="kubelet")
        self._thread.start()

    def close(self) -> None:
        self._ended.set()
        self._thread.join()
        for container in self.containers.values():
            container.kill()

    def _run(self) -> None:
        while not self._ended.wait(KUBELET_PAUSE_S):
            with contextlib.suppress(urllib.error.URLError, TimeoutError):
                self._step()

    def _step(self) -> None:
        pods = self._cluster.request("GET", f"/api/v1/pods?fieldSelector=spec.nodeName={NODE}")["items"]
        present = {pod["metadata"]["name"]: pod for pod in pods}
        for name in [name for name in self.containers if name not in present]:
            self._remove(name)  # the pod was deleted without a grace period
        for name, pod in present.items():
            container = self.containers.get(name)
            if "deletionTimestamp" in pod["metadata"]:
                if container is None or container.stop(pod):
                    self._remove(name)
                    self._cluster.request("DELETE", _path(pod), {"gracePeriodSeconds": 0})
            elif container is not None:
                if pod["status"]["phase"] == "Running" and (code := container.process.poll()) is not None:
                    state = {"terminated": {"exitCode": code, "reason": "Error" if code else "Completed"}}
                    self._report(pod, "Failed" if code else "Succeeded", state)
            elif pod["spec"]["containers"][0]["image"] == IMAGE:
                address, prefix = self._free.pop()
                self._report(pod, "Running", {"running": {"startedAt": _now()}}, podIP=address)
                self.containers[name] = Container(self._cluster, pod, address, prefix)
            elif not pod["status"].get("containerStatuses"):
                text = f'Back-off pulling image "{pod["spec"]["containers"][0]["image"]}"'
                self._report(pod, "Pending", {"waiting": {"reason": "ImagePullBackOff", "message": text}})

    def _remove(self, name: str) -> None:
        if container := self.containers.pop(name, None):
            container.kill()
            self._free.append((container.address, container.prefix))

    def _report(self, pod: Any, phase: str, state: Mapping[str, Any], **more: str) -> None:
        container = pod["spec"]["containers"][0]
        status = {"name": container["name"], "image": container["image"], "imageID": "", "restartCount": 0}
        statuses = [{**status, "ready": "running" in state, "state": state}]
        self._cluster.request(
            "PATCH",
            f"{_path(pod)}/status",
            {"status": {"phase": phase, "containerStatuses": statuses, **more}},
        )


class Container:
    """The process of a pod, which has one container."""

    def __init__(self, cluster: KubernetesCluster, pod: Any, address: str, prefix: tuple[str, ...]) -> None:
        self.address, self.prefix = address, prefix
        self._cluster, self._spec = cluster, pod["spec"]["containers"][0]
        self._hook: subprocess.Popen[bytes] | None = None
        self._deadline = 0.0
        name = pod["metadata"]["name"]
        folder = cluster.folder / f"pod-{pod['metadata']['uid']}"
        fields = {"metadata.name": name, "status.podIP": address}
        host, port = cluster.address
        self._environment = {
            "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/run/home",
            "TMPDIR": "/run/tmp",
            "KUBERNETES_SERVICE_HOST": host,
            "KUBERNETES_SERVICE_PORT": str(port),
            "RUSTRAY_TEST_SESSION": os.environ.get("RUSTRAY_TEST_SESSION", ""),
            **{
                entry["name"]: entry.get("value") or fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
                for entry in self._spec.get("env", ())
            },
        }
        lines = [f"hostname {name}", "mount -t tmpfs none /run", "mkdir -p /run/home /run/tmp"]
        volumes = {volume["name"]: volume for volume in pod["spec"]["volumes"]}
        for mount in self._spec["volumeMounts"]:
            volume, target = volumes[mount["name"]], mount["mountPath"]
            lines.append(f"mkdir -p {target}")
            if "emptyDir" in volume:
                lines.append(f"mount -t tmpfs none {target}")
            else:
                source = folder / volume["name"]
                self._write(pod, volume, source)
                lines.append(f"mount --bind {source} {target} && mount -o remount,bind,ro {target}")
        lines.append('cd; exec "$@"')
        spaces = ["unshare", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
        # A container has a quota of CPU time. Here, the process is bound to as many CPUs.
        cpus = self._spec.get("resources", {}).get("limits", {}).get("cpu", "4")
        last = min(int(cpus), os.cpu_count() or 1) - 1
        start = [
            *self.prefix,
            "taskset",
            "--cpu-list",
            f"0-{last}",
            *spaces,
            "sh",
            "-ec",
            "\n".join(lines),
            "sh",
            *self._spec["command"],
        ]
        with open(cluster.folder / f"{name}.log", "wb") as log:
            self.process = subprocess.Popen(start, stdout=log, stderr=log, env=self._environment)

    def _write(self, pod: Any, volume: Any, folder: Path) -> None:
        """Write the files of a volume."""
        path = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
        files: dict[str, bytes] = {}
        if secret := volume.get("secret"):
            data = self._cluster.request("GET", f"{path}/secrets/{secret['secretName']}")["data"]
            files = {item["path"]: b64decode(data[item["key"]]) for item in secret["items"]}
        for source in volume.get("projected", {}).get("sources", ()):
            if "serviceAccountToken" in source:
                account = f"{path}/serviceaccounts/{pod['spec']['serviceAccountName']}/token"
                token = self._cluster.request("POST", account, {"spec": {"expirationSeconds": 3607}})
                files["token"] = token["status"]["token"].encode()
            elif "configMap" in source:
                data = self._cluster.request("GET", f"{path}/configmaps/{source['configMap']['name']}")[
                    "data"
                ]
                files |= {item["path"]: data[item["key"]].encode() for item in source["configMap"]["items"]}
            else:
                files["namespace"] = pod["metadata"]["namespace"].encode()
        for name, content in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(content)

    def inside(self, command: Sequence[str]) -> list[str]:
        """Return the command that runs `command` in this container."""
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children")
        first = eventually(lambda: children.read_text().split())[0]
        environment = [f"{name}={value}" for name, value in self._environment.items()]
        enter = ["nsenter", f"--target={first}", "--mount", "--uts", "--net", "--pid"]
        return [*enter, "env", "-i", *environment, *command]

    def stop(self, pod: Any) -> bool:
        """Continue to stop the process: run the hook `preStop`, then send SIGTERM. Return whether it has ended."""
        if self.process.poll() is not None:
            return True
        if not self._deadline:
            self._deadline = time.monotonic() + pod["metadata"]["deletionGracePeriodSeconds"]
            hook = self._spec.get("lifecycle", {}).get("preStop")
            self._hook = subprocess.Popen(self.inside(hook["exec"]["command"] if hook else ["true"]))
        elif self._hook is not None and self._hook.poll() is not None:
            subprocess.run(self.inside(["kill", "-TERM", "1"]), check=False)
            self._hook = None
        return time.monotonic() > self._deadline

    def kill(self) -> None:
        self.process.send_signal(signal.SIGKILL)
        self.process.wait(10)
        if self._hook is not None:
            self._hook.kill()
            self._hook.wait(10)


def _path(pod: Any) -> str:
    return f"/api/v1/namespaces/{pod['metadata']['namespace']}/pods/{pod['metadata']['name']}"


def _now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


def missing_programs() -> list[str]:
    return [
        name for name in (*PROGRAMS, "openssl", "unshare", "nsenter", "taskset") if shutil.which(name) is None
    ]
