"""The launcher for Slurm. It runs `sbatch`, `squeue` and `scancel`. `slurm_jobs` has the rules for following jobs."""

from __future__ import annotations

import contextlib
import glob
import os
import re
import shlex
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import msgspec

from rustray._base.errors import ClusterStartError
from rustray._base.model.launches import LAUNCHER_LABEL, LaunchedNode
from rustray._base.model.rows import NodeRow
from rustray._base.system.batch_jobs import TIMES_VARIABLE
from rustray._base.system.files import write_private
from rustray._base.system.processes import Machine, this_machine
from rustray._base.wire.security import split_address
from rustray._cluster.deploy import slurm_jobs
from rustray._cluster.deploy.job_size import requested_clusters, requested_name, requested_size
from rustray._cluster.deploy.launchers import ClusterAccess, Launcher, LaunchTarget, joined_node, run
from rustray._cluster.deploy.slurm_jobs import QueueRow, SlurmJob, SlurmJobs

CLUSTERS_VARIABLE = "SLURM_CLUSTERS"
"""It chooses where `sbatch` submits a job. All other commands name the cluster of their job instead."""
_COLUMNS = "%i|%T|%C|%D|%S|%r"
"""The format of `squeue` that `_read_rows` expects."""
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


def _read_submission(output: str) -> tuple[str, str] | None:
    """Return the id and the cluster from the output of `sbatch --parsable`. Sites may print further lines."""
    matches = re.findall(r"^(\d+)(?:;(\S+))?\s*$", output, re.MULTILINE)
    return matches[-1] if matches else None


def _read_rows(output: str) -> dict[str, QueueRow]:
    """Return the rows of `squeue` by the id of their job. Other lines, such as "CLUSTER: two", are left out."""
    rows = {}
    # The parts of a job have ids such as "12_3" or "12+0". A pending job may have a range of machines, such as "2-4".
    pattern = r"^ *(\d+)[^|\n]*\|(\w+)\|(\d+)\|(\d+)[^|\n]*\|([^|\n]*)\|(.*)$"
    for job, state, cpus, machines, start, reason in re.findall(pattern, output, re.MULTILINE):
        count = max(1, int(machines))
        expected = datetime.fromisoformat(start).timestamp() if start[:1].isdigit() else 0.0
        rows[job] = QueueRow(state, int(cpus) // count, count, expected, reason.strip())
    return rows


def _call(program: str, cluster: str, *arguments: str) -> str:
    """Run `squeue` or `scancel` for jobs of a Slurm cluster. Raises ClusterStartError."""
    options = [f"--clusters={cluster}"] if cluster else []
    return run([program, *options, *arguments])


def _query(cluster: str, jobs: Sequence[SlurmJob], *filters: str) -> dict[str, QueueRow]:
    """Return the rows of those jobs that Slurm still knows, and that pass the filters. Raises ClusterStartError."""
    # With --user, the controller does not send the jobs of all other users.
    selection = [f"--user={os.getuid()}", f"--jobs={','.join(job.id for job in jobs)}", "--states=all"]
    try:
        output = _call("squeue", cluster, "--noheader", *selection, *filters, f"--format={_COLUMNS}")
    except ClusterStartError as error:
        if "Invalid job id" in str(error):  # the answer for a single job that Slurm has forgotten
            return {}
        raise
    return _read_rows(output)


def _job_name(cluster_id: str, launcher: str) -> str:
    return f"rustray-{cluster_id}-{launcher}"


class LeftJobs(NamedTuple):
    """The ids of a dead cluster's jobs. The `unconfirmed` ones may still exist, because of `problem`."""

    cancelled: list[str]
    unconfirmed: list[str]
    problem: str


def cancel_left_jobs(cluster_id: str, jobs_file: str) -> LeftJobs | None:
    """Cancel the jobs of a cluster that has no head on this machine. Return None if it may have one elsewhere.

    Slurm uses an id again after its counter has wrapped or was reset. So a job must also have this cluster's name.
    """
    try:
        known = msgspec.json.decode(Path(jobs_file).read_bytes(), type=SlurmJobs)
    except (OSError, msgspec.DecodeError):
        return None
    here = this_machine()
    if known.machine is None or not (known.machine == here or Machine(*known.machine).was_rebooted(here)):
        return None  # login nodes can share the runtime folder
    left = LeftJobs([], [], "")
    for cluster, jobs in slurm_jobs.by_cluster(known.jobs).items():
        names = sorted({job.name or _job_name(cluster_id, job.launcher) for job in jobs})
        try:
            rows = _query(cluster, jobs, f"--name={','.join(names)}")
            ids = [job.id for job in jobs if job.id in rows and rows[job.id].state not in slurm_jobs.ENDED]
            if ids:
                _call("scancel", cluster, *ids)
            left.cancelled.extend(ids)
        except ClusterStartError as error:
            left.unconfirmed.extend(job.id for job in jobs)
            left = left._replace(problem=str(error))
    return left


class Slurm(Launcher):
    """Submits jobs. Each job runs a node on each of its machines.

    `jobs_file` stores the `SlurmJobs` of all launchers of the cluster. Only one process at a time may call the methods.
    """

    kind = "slurm"

    def __init__(self, target: LaunchTarget, membership: ClusterAccess, jobs_file: str) -> None:
        super().__init__(target, membership)
        self._jobs_file = jobs_file
        self.labels = {LAUNCHER_LABEL: target.name}

    @contextlib.contextmanager
    def _editing(self) -> Iterator[SlurmJobs]:
        try:
            before = Path(self._jobs_file).read_bytes()
        except FileNotFoundError:
            before = msgspec.json.encode(SlurmJobs())
        known = msgspec.json.decode(before, type=SlurmJobs)
        try:
            yield known
        finally:
            if (after := msgspec.json.encode(known)) != before:
                write_private(self._jobs_file, after)

    # -- starting

    def _command(self) -> list[str]:
        """The options are not #SBATCH lines, because variables such as SBATCH_PARTITION would override those."""
        return [
            "sbatch",
            "--parsable",
            f"--job-name={_job_name(self._membership.id, self._target.name)}",
            f"--signal=B:USR1@{DRAIN_SIGNAL_S}",
            f"--output={self._membership.folder}/slurm-%j.log",
            *self._target.arguments,
        ]

    def _job_script(self) -> str:
        labels = f"slurm-$SLURM_JOB_ID,{LAUNCHER_LABEL}={self._target.name}"
        start = self._membership.command(self._python, shlex.quote(self._membership.folder), labels)
        lines = [
            "#!/bin/bash",
            f"# Slurm sends USR1 {DRAIN_SIGNAL_S} s before the time limit. Then the node finishes its tasks.",
            *filter(None, [self._target.setup]),
            f"unset {CLUSTERS_VARIABLE}",
            f"export {TIMES_VARIABLE}=$(SLURM_TIME_FORMAT=%s squeue --noheader --jobs=$SLURM_JOB_ID --format='%S %e')",
            f"set -- {start} --block",
            '[ "$SLURM_JOB_NUM_NODES" -gt 1 ] || exec "$@"',
            _ON_EACH_MACHINE,
        ]
        return "\n".join(lines)

    def script(self) -> str:
        return f"{shlex.join(self._command())} <<'END_OF_JOB'\n{self._job_script()}END_OF_JOB"

    def requested_size(self) -> dict[str, float]:
        return requested_size(self._target.arguments)

    def _submit(self, *options: str) -> str:
        return run([*self._command(), *options], data=self._job_script().encode(), keep=[CLUSTERS_VARIABLE])

    def check(self) -> None:
        self._submit("--test-only")

    def start(self, count: int, present: Collection[str]) -> None:
        for _ in range(count):
            with self._editing() as known:
                if known.problem:
                    raise ClusterStartError(known.problem)
                output = self._submit()
                submission = _read_submission(output)
                if submission is None:
                    raise ClusterStartError(
                        f"sbatch has printed no job id, but {output.strip()!r}. If it has submitted a job, cancel it."
                    )
                name = requested_name(self._target.arguments)
                known.add(SlurmJob(self._target.name, *submission, name=name), time.time())
                hosts = {split_address(head)[0] for head in self._membership.heads}
                known.machine = this_machine() if len(hosts) == 1 else None

    # -- following

    def nodes(self, joined: Mapping[str, NodeRow]) -> list[LaunchedNode]:
        name = self._target.name
        now = time.time()
        with self._editing() as known:
            # A busy controller can accept a job although sbatch reports a timeout.
            for job_id in sorted(joined.keys() - {job.id for job in known.of(name)}):
                known.add(SlurmJob(name, job_id, requested_clusters(self._target.arguments)), now)
            known.on_nodes(name, joined, now)
            try:
                for cluster, asked in known.begin_query(now).items():
                    known.on_answer(asked, _query(cluster, asked))
            except ClusterStartError as error:
                known.problem = str(error)
                raise
            return [self._node(job, joined) for job in known.of(name) if not job.has_left]

    def _node(self, job: SlurmJob, joined: Mapping[str, NodeRow]) -> LaunchedNode:
        row = job.row
        if job.has_node:
            return joined_node(job.id, joined[job.id])._replace(machines=row.machines if row else 1)
        if row is None:
            return LaunchedNode(job.id, state="pending")
        node = LaunchedNode(job.id, {"CPU": float(row.cpus)}, machines=row.machines)
        if row.state == "PENDING":
            return node._replace(state="pending", reason=reason_text(row.reason), start=row.start)
        return node._replace(reason=_last_line(self._logs.replace("*", job.id)))

    def end_reasons(self) -> dict[str, str]:
        with self._editing() as known:
            return known.ended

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

    # -- stopping

    def stop(self, nodes: Sequence[LaunchedNode], drain: bool) -> None:
        draining = {node.id for node in nodes if drain and node.leases is not None}
        cancelled = {node.id for node in nodes} - draining
        with self._editing() as known:
            jobs = known.of(self._target.name)
            for cluster, group in slurm_jobs.by_cluster(job for job in jobs if job.id in draining).items():
                _call("scancel", cluster, "--batch", "--signal=USR1", *(job.id for job in group))
            self._cancel(known, [job for job in jobs if job.id in cancelled])

    def close(self) -> None:
        # Slurm could put a job into the queue again after its node has left.
        with self._editing() as known:
            self._cancel(known, known.of(self._target.name))

    def _cancel(self, known: SlurmJobs, jobs: Sequence[SlurmJob]) -> None:
        for cluster, group in slurm_jobs.by_cluster(jobs).items():
            _call("scancel", cluster, *(job.id for job in group))
            known.remove(group)
