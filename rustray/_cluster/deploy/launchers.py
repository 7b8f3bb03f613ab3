"""Launchers start nodes of a cluster on other machines. This module has the launchers for Slurm and SSH.

Each node needs the token and the certificates of its cluster. These secrets are in the folder ~/.rustray/ID with mode
0700. The machines of a Slurm cluster share the home folder, so they can read the secrets there. Over SSH, the secrets
are sent through standard input. So they are never in a job script, an argument or a log.
"""

from __future__ import annotations

import contextlib
import glob
import io
import os
import re
import shlex
import socket
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import TypeVar

from rustray._base import config
from rustray._base.errors import ClusterStartError, OptionError
from rustray._base.model.launches import LABEL, LaunchedNode
from rustray._base.model.option_checks import unknown_name
from rustray._base.model.rows import NodeRow
from rustray._base.system.batch_jobs import TIMES_VARIABLE
from rustray._base.wire.security import (
    TOKEN_VARIABLE,
    is_loopback,
    join_address,
    reachable_host,
    split_address,
)
from rustray._cluster.deploy.job_size import requested_size

T = TypeVar("T")

PYTHON_VARIABLE = "RUSTRAY_PYTHON"
"""Replaces the path of this interpreter. `ssh.bootstrap` sets it to a script that also finds RustRay's files."""
COMMAND_TIMEOUT_S = 20.0
SSH_TIMEOUT_S = 60.0  # includes the start of the node
DRAIN_SIGNAL_S = 90
"""A Slurm job drains its node this many seconds before its time limit."""
SRUN = (
    "srun --nodes=$SLURM_JOB_NUM_NODES --ntasks=$SLURM_JOB_NUM_NODES --ntasks-per-node=1 --whole --overlap "
    "--cpu-bind=none --kill-on-bad-exit=0 --wait=0 --mpi=none --export=ALL"
)
"""A shell command that runs its arguments once on each machine of a job, with all of the job's CPUs there. Other steps
of the job can run at the same time, and the end of one node does not end the others."""
_ON_EACH_MACHINE = f"""\
# srun would pass USR1 to all processes, and kill the workers. So the signal is sent as a line of input.
coproc {SRUN} \\
    sh -c 'exec 3<&0; (read line <&3 && kill -USR1 $$) >/dev/null 2>&1 & exec "$@"' sh "$@" >&2
step=$!
trap 'echo >&"${{COPROC[1]}}"' USR1
while kill -0 $step 2>/dev/null; do wait $step; done
"""
"""The end of the script of a job with several machines. "$@" is the command of a node."""


@dataclass(frozen=True)
class ClusterAccess:
    """What a node needs to join a cluster.

    Each cluster has its own `id`. `folder` contains the file `token`, and the folder `tls` if the cluster uses TLS.
    """

    id: str
    heads: Sequence[str]
    folder: str
    tls: bool

    def command(self, python: str, folder: str, label: str) -> str:
        """Return the shell command that starts a node. `folder` and `label` are already quoted."""
        tls = f"--tls-dir {folder}/tls" if self.tls else "--insecure"
        heads = shlex.quote(",".join(self.heads))
        return f"{python} -m rustray start --address {heads} --token-file {folder}/token {tls} --labels {LABEL}={label}"


@dataclass(frozen=True)
class LaunchTarget:
    """Where nodes are started.

    Attributes
    ----------
    on
        "slurm" or "ssh:HOST,HOST".
    name
        The name that the user has given, such as "slurm" or a section of a configuration file.
    arguments
        Options of sbatch or ssh.
    setup
        Shell commands that run before the node starts, such as ``module load python``.
    python
        The Python interpreter on the other machines; "" for the path of this interpreter.
    """

    on: str
    name: str = ""
    arguments: Sequence[str] = ()
    setup: str = ""
    python: str = ""

    @classmethod
    def read(cls, on: str, arguments: Sequence[str] = ()) -> LaunchTarget:
        """Return the target with this name. Its settings come from the configuration files. Raises OptionError."""
        settings = config.launchers()
        section = settings.get(on, {})
        target = cls(**{"on": on, **section, "name": label(on)})
        if target.on != "slurm" and not target.on.startswith("ssh:"):
            raise unknown_name("launcher", on, ("slurm", "ssh:HOST,...", *settings))
        return replace(target, arguments=(*target.arguments, *arguments))

    def own_host(self) -> str:
        """Return the address of this machine in the network of these nodes. A login node has a second, outer one."""
        hosts = self.on.removeprefix("ssh:").split(",") if self.on.startswith("ssh:") else []
        if self.on == "slurm":
            with contextlib.suppress(ClusterStartError):
                hosts = run(["sinfo", "--noheader", "--Node", "--format=%o"]).split()
        for host in hosts[:3]:
            with contextlib.suppress(OSError):
                address = socket.gethostbyname(host.rpartition("@")[2])
                if not is_loopback(address):
                    return reachable_host(join_address(address, 9))
        return reachable_host("192.0.2.1:9")


def label(text: str) -> str:
    """Return `text` as a valid name of a job or label. Other characters are replaced by "-"."""
    return re.sub(r"[^a-zA-Z0-9.-]+", "-", text).strip("-.")


class Launcher:
    """Starts, lists and stops nodes of one cluster in one place. The id of a node is for example its job's number."""

    kind = ""
    hosts: Set[str] = frozenset()
    """The hosts of a launcher that starts one node on each host, as ids of nodes. Other launchers cannot use them."""

    def __init__(self, target: LaunchTarget, membership: ClusterAccess) -> None:
        self._target = target
        self._membership = membership

    @property
    def _python(self) -> str:
        return shlex.quote(self._target.python or os.environ.get(PYTHON_VARIABLE) or sys.executable)

    def script(self) -> str:
        """Return what the launcher runs for each node."""
        raise NotImplementedError

    def requested_size(self) -> dict[str, float]:
        """Return the resources of a node, as far as the arguments give them."""
        return {}

    def check(self) -> None:
        """Raise ClusterStartError if nodes could not be started with these arguments."""

    def start(self, count: int, present: Collection[str]) -> None:
        """Start nodes. `present` has the ids of existing nodes. After an error, some of the new nodes may be running.

        Raises ClusterStartError or OptionError.
        """
        raise NotImplementedError

    def nodes(self, joined: Mapping[str, NodeRow]) -> list[LaunchedNode]:
        """Return the present nodes. `joined` are the cluster's rows about them, by id. Raises ClusterStartError."""
        raise NotImplementedError

    def stop(self, nodes: Sequence[LaunchedNode], drain: bool) -> None:
        """Stop nodes. With `drain`, they first finish their tasks. Raises ClusterStartError."""
        raise NotImplementedError

    def close(self) -> None:
        """Remove the secrets that `start` has copied to other places. Raises ClusterStartError."""

    def explain_failure(self) -> list[str]:
        """Return sentences on why nodes have ended before they joined the cluster."""
        return []


def joined_node(node_id: str, row: NodeRow) -> LaunchedNode:
    return LaunchedNode(node_id, row["resources"], row["leases"], pid=row["pid"], draining=row["draining"])


def run(command: Sequence[str], timeout: float = COMMAND_TIMEOUT_S, data: bytes = b"") -> str:
    """Run a program and return its output. Raises ClusterStartError if it fails or does not end in time.

    A Slurm job inherits the environment of `sbatch`. So the program gets no variables that describe the job of this
    process, for example its memory and its GPUs.
    """
    environment = {
        name: value
        for name, value in os.environ.items()
        if name not in (TOKEN_VARIABLE, "CUDA_VISIBLE_DEVICES")
        and (name == "SLURM_CONF" or not name.startswith("SLURM_"))
    }
    # Use files instead of pipes, because a background process of the program could keep a pipe open.
    with (
        tempfile.TemporaryFile() as source,
        tempfile.TemporaryFile() as output,
        tempfile.TemporaryFile() as errors,
    ):
        source.write(data)
        source.seek(0)
        try:
            process = subprocess.Popen(command, stdin=source, stdout=output, stderr=errors, env=environment)
        except OSError as error:
            raise ClusterStartError(
                f"Cannot run {command[0]}: {error.strerror}. Is it installed on this machine?"
            ) from None
        try:
            status = process.wait(timeout)
        except subprocess.TimeoutExpired:
            process.kill()
            raise ClusterStartError(f"{command[0]} did not finish within {timeout:g} s.") from None
        output.seek(0)
        errors.seek(0)
        text = output.read().decode(errors="replace")
        if status:
            problem = (
                errors.read().decode(errors="replace").strip() or text.strip() or f"exit status {status}"
            )
            raise ClusterStartError(f"{command[0]} failed: {problem}")
        return text


# -- Slurm -------------------------------------------------------------------------------------------------

REASONS = {
    "Resources": "waiting for free machines",
    "Priority": "waiting behind jobs with a higher priority",
    "Dependency": "waiting for another job",
    "BeginTime": "its start time is in the future",
    "JobHeldUser": "held by you. Release it with: scontrol release",
    "JobHeldAdmin": "held by an administrator",
    "PartitionTimeLimit": "its time limit is longer than the partition allows",
    "PartitionNodeLimit": "it needs more machines than the partition allows",
    "PartitionConfig": "the partition cannot run it",
    "PartitionDown": "the partition is down",
    "PartitionInactive": "the partition is not active",
    "ReqNodeNotAvail": "the requested machines are not available",
    "Licenses": "waiting for licenses",
    "Reservation": "waiting for its reservation",
    "InvalidAccount": "the account is not valid",
    "InvalidQOS": "the QOS is not valid",
}
"""What the reasons in `squeue` mean."""


def reason_text(reason: str) -> str:
    """Return why a Slurm job is pending, in words and as `squeue` prints it. "" if it was only just submitted."""
    name = reason.partition(",")[0].strip("() ")
    if name in REASONS:
        return f"{REASONS[name]} ({name})"
    if "Limit" in name or name.startswith(("Assoc", "QOS")):
        return f"you have reached a limit of your account or partition ({name})"
    return "" if name == "None" else reason


def _last_line(path: str) -> str:
    """Return the last line of a log, or "" if there is none."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, os.path.getsize(path) - 1000))
            return file.read().decode(errors="replace").strip().rpartition("\n")[2]
    except OSError:
        return ""


class Slurm(Launcher):
    """Submits jobs. Each job runs a node on each of its machines."""

    kind = "slurm"

    @property
    def _name(self) -> str:
        return f"rustray-{self._membership.id}-{self._target.name}"

    def script(self) -> str:
        options = [
            f"--job-name={self._name}",
            f"--signal=B:USR1@{DRAIN_SIGNAL_S}",
            f"--output={self._membership.folder}/slurm-%j.log",
            *self._target.arguments,
        ]
        start = self._membership.command(
            self._python, shlex.quote(self._membership.folder), "slurm-$SLURM_JOB_ID"
        )
        lines = ["#!/bin/bash", *(f"#SBATCH {shlex.quote(option)}" for option in options)]
        lines += [
            f"# Slurm sends USR1 {DRAIN_SIGNAL_S} s before the time limit. Then the node finishes its tasks."
        ]
        lines += [
            *filter(None, [self._target.setup]),
            f"export {TIMES_VARIABLE}=$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs=$SLURM_JOB_ID --format='%S %e')",
            f"set -- {start} --block",
            '[ "$SLURM_JOB_NUM_NODES" -gt 1 ] || exec "$@"',
            _ON_EACH_MACHINE,
        ]
        return "\n".join(lines)

    def requested_size(self) -> dict[str, float]:
        return requested_size(self._target.arguments)

    def check(self) -> None:
        run(["sbatch", "--test-only"], data=self.script().encode())

    def start(self, count: int, present: Collection[str]) -> None:
        for _ in range(count):
            run(["sbatch"], data=self.script().encode())

    def nodes(self, joined: Mapping[str, NodeRow]) -> list[LaunchedNode]:
        states = "--states=PENDING,CONFIGURING,RUNNING"
        command = ["squeue", "--noheader", f"--user={os.getuid()}", f"--name={self._name}", states]
        nodes = []
        for line in run([*command, "--format=%i|%T|%C|%D|%S|%r"]).splitlines():
            job, state, cpus, count, start, reason = line.strip().split("|", 5)
            machines = int(count.partition("-")[0])  # a pending job may have a range, such as "2-4"
            node = LaunchedNode(job, {"CPU": float(int(cpus) // machines)})
            if job in joined:
                node = joined_node(job, joined[job])
            elif state == "PENDING":
                expected = datetime.fromisoformat(start).timestamp() if start[:1].isdigit() else 0.0
                node = node._replace(state="pending", reason=reason_text(reason), start=expected)
            else:
                node = node._replace(reason=_last_line(self._logs.replace("*", job)))
            nodes.append(node._replace(machines=machines))
        return sorted(nodes, key=lambda node: int(node.id))

    def explain_failure(self) -> list[str]:
        line = _last_line(max(glob.glob(self._logs), key=os.path.getmtime, default=""))
        texts = [f"The last job printed: {line.rstrip('.')}"] if line else []
        host = self._target.own_host()
        heads = self._membership.heads
        if any(head in line for head in heads) and host not in (split_address(head)[0] for head in heads):
            texts.append(
                f"This machine has the address {host} in the network of the jobs. Start the head with --host {host}"
            )
        return [*texts, f"See {self._logs}"]

    @property
    def _logs(self) -> str:
        """The pattern of the files with the output of the jobs."""
        return f"{self._membership.folder}/slurm-*.log"

    def stop(self, nodes: Sequence[LaunchedNode], drain: bool) -> None:
        draining = [node.id for node in nodes if drain and node.leases is not None]
        others = [node.id for node in nodes if node.id not in draining]
        if draining:
            run(["scancel", "--batch", "--signal=USR1", *draining])
        if others:
            run(["scancel", *others])


# -- SSH ---------------------------------------------------------------------------------------------------


class Ssh(Launcher):
    """Starts one node on each host. The nodes keep running when the connection ends."""

    kind = "ssh"

    def __init__(self, target: LaunchTarget, membership: ClusterAccess) -> None:
        super().__init__(target, membership)
        names = [name.strip() for name in target.on.removeprefix("ssh:").split(",")]
        self._hosts = {label(name): name for name in names if name}
        if not self._hosts or any(name.startswith("-") for name in names):
            raise OptionError(f"{target.on!r} has no valid host. Give ssh:HOST or ssh:HOST,HOST.")
        self.hosts = self._hosts.keys()

    def _script(self, node_id: str) -> str:
        folder = '"$folder"'
        lines = [
            f"folder=$HOME/.rustray/{self._membership.id}",
            f"(umask 077; mkdir -p {folder} && tar -xf - -C {folder}) || exit",
            *filter(None, [self._target.setup]),
            f"exec {self._membership.command(self._python, folder, f'ssh-{node_id}')}",
        ]
        return "\n".join(lines)

    def script(self) -> str:
        return "".join(
            f"{shlex.join(self._command(name))} << the token and the certificates\n{self._script(node_id)}\n"
            for node_id, name in self._hosts.items()
        )

    def _command(self, host: str) -> list[str]:
        return ["ssh", "-o", "BatchMode=yes", "-o", "ConnectTimeout=10", *self._target.arguments, host]

    def start(self, count: int, present: Collection[str]) -> None:
        free = [node_id for node_id in self._hosts if node_id not in present]
        if count > len(free):
            raise OptionError(
                f"Each node needs its own host. New nodes: {count}. Free hosts: {len(free)}. Add hosts to ssh:HOST,..."
            )
        secrets = _archive(self._membership.folder)

        def start_one(node_id: str) -> None:
            # The login shell of the other machine may not be a POSIX shell.
            remote = f"sh -c {shlex.quote(self._script(node_id))}"
            try:
                run([*self._command(self._hosts[node_id]), remote], SSH_TIMEOUT_S, secrets)
            except ClusterStartError as error:
                raise ClusterStartError(f"{self._hosts[node_id]}: {error}") from None

        _in_parallel(start_one, free[:count])

    def nodes(self, joined: Mapping[str, NodeRow]) -> list[LaunchedNode]:
        return [joined_node(node_id, joined[node_id]) for node_id in self._hosts if node_id in joined]

    def stop(self, nodes: Sequence[LaunchedNode], drain: bool) -> None:
        signal = "USR2" if drain else "TERM"

        def stop_one(node: LaunchedNode) -> None:
            # Another process may have the pid if the node has ended. Only on Linux, the node has its own title.
            script = (
                f'case "$(ps -o args= -p {node.pid})" in *rustray[.-]node*) kill -{signal} {node.pid};; esac'
            )
            run([*self._command(self._hosts[node.id]), f"sh -c {shlex.quote(script)}"])

        _in_parallel(stop_one, [node for node in nodes if node.id in self._hosts and node.pid])

    def close(self) -> None:
        remove = f"""sh -c {shlex.quote(f'rm -rf "$HOME/.rustray/{self._membership.id}"')}"""
        _in_parallel(lambda host: run([*self._command(host), remove]), list(self._hosts.values()))


def _archive(folder: str) -> bytes:
    """Return a tar archive of the token and the certificates."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        for path in Path(folder).rglob("*"):
            if path.name == "token" or path.name.endswith(".pem"):
                content = path.read_bytes()
                entry = tarfile.TarInfo(os.path.relpath(path, folder))
                entry.size = len(content)
                entry.mode = 0o600
                archive.addfile(entry, io.BytesIO(content))
    return out.getvalue()


def _in_parallel(work: Callable[[T], object], items: Sequence[T]) -> None:
    """Call `work` for each item. Raises the first error after all calls have ended."""
    with ThreadPoolExecutor(16) as pool:
        for future in [pool.submit(work, item) for item in items]:
            future.result()
