"""The reports that launchers send to the head, and the choice of a launcher for waiting work.

`choose_launcher` is the only rule. The autoscalers, the scheduler and the errors of the head all follow it.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rustray._base.model.resources import CPU, GPU, GPU_JOB, HAS_CPUS, NOT_IN, YES, Match, meets

LABEL = "launched"
"""The label of a node that a launcher has started. Its value is for example "slurm-12", for the Slurm job 12."""
LAUNCHER_LABEL = "launcher"
"""The label of a node with the name of its launcher. Jobs on two Slurm clusters can have the same id."""
SILENT_S = 180.0
"""A launcher process that has not reported for this time has probably been killed. Login nodes kill long processes."""
FRESH_JOB_S = 60.0
"""A task that starts within this time in a job, and in its first quarter, has the whole job."""
JOB_CLOCK_S = 5.0
"""The clock of Slurm may differ by this time from the clock of a node."""
SPREAD = 1.1
"""A task may take this many times as long as is typical, and should still end within its job."""
OUT_OF_MEMORY = "out of memory"
TIME_LIMIT = "it has reached its time limit"
"""The reasons in `Launch.ended` for which the work itself may be to blame."""
NO_GPU_JOB = Match(GPU_JOB, NOT_IN, (YES,))

_SBATCH_OPTIONS = {
    "CPU": "--cpus-per-task",
    "GPU": "--gpus",
    "memory": "--mem",
    "accelerator_type": "--gpus=TYPE:N",
}


def sbatch_option(resource: str) -> str:
    """Return the option that gives a Slurm job more of a resource. It is "" for custom resources, which no job has."""
    return _SBATCH_OPTIONS.get(resource.partition(":")[0], "")


def needed_s(typical_s: float) -> float:
    """Return the seconds that a job must have left for a task that typically takes `typical_s`."""
    return SPREAD * typical_s + JOB_CLOCK_S


def scheduling_labels(labels: Mapping[str, str], resources: Mapping[str, float]) -> dict[str, str]:
    """Return the labels of a node, together with the labels that follow from its resources."""
    labels = dict(labels)
    if resources.get(CPU):
        labels[HAS_CPUS] = YES
    if resources.get(GPU) and LABEL in labels:
        labels[GPU_JOB] = YES
    return labels


class SlotDemand(NamedTuple):
    """Work for this number of slots. Each slot needs these resources, on a node with these labels.

    `too_short` has the values of `LABEL` for the jobs that end before a task of this work would finish.
    """

    slots: int
    resources: dict[str, float]
    labels: tuple[Match, ...] = ()
    needs_own_node: bool = False
    too_short: tuple[str, ...] = ()


class Workload(NamedTuple):
    """The work that a new node could take.

    Attributes
    ----------
    waiting
        Tasks, actors and bundles of placement groups.
    running
        The tasks on launched nodes, by the value of `LABEL`. Actors are left out, because they cannot move.
    """

    waiting: list[SlotDemand] = []
    running: dict[str, list[SlotDemand]] = {}


class LaunchedNode(NamedTuple):
    """A node that a launcher has started or requested. A Slurm job with several machines is one such node.

    Attributes
    ----------
    id
        The launcher's id, such as the number of a Slurm job.
    resources
        Of one machine, such as {"CPU": 4.0}. Until the node joins the cluster, only the requested resources.
    leases
        The number of its slots in use; None if it has not joined the cluster.
    state
        Until it joins, "pending" in a queue, or "starting".
    reason
        Why it is in this state, in words; "" if there is no special reason.
    start
        The expected start of a pending node in seconds since the epoch; 0 if it is unknown.
    pid
        The process of a node that has joined.
    draining
        Whether it accepts no new tasks, for example because its time limit is near.
    """

    id: str
    resources: dict[str, float] = {}
    leases: int | None = None
    state: str = "starting"
    reason: str = ""
    start: float = 0.0
    pid: int = 0
    draining: bool = False
    machines: int = 1


class Launch(NamedTuple):
    """The state of one launcher.

    Attributes
    ----------
    on
        Where it starts nodes, as the user has named it, such as "slurm".
    problem
        Its last error, such as the answer of sbatch.
    size
        The resources of one machine. Until it `is_measured`, they come from the options of sbatch.
    is_measured
        Whether nodes have reported their resources. `size` is then the largest reported amount of each resource.
    minimum, maximum
        The limits for the number of its nodes.
    machines
        The number of machines in each job.
    kind
        "slurm" or "ssh".
    ended
        Why the latest jobs have ended unexpectedly, in words, by their id.
    given_up
        The ids of the jobs that were released because they had too little time left, since the launcher was last idle.
    gives_up
        Whether the work that waits for its nodes must fail now, because of `problem`.
    """

    on: str
    nodes: list[LaunchedNode]
    problem: str = ""
    size: dict[str, float] = {}
    is_measured: bool = False
    minimum: int = 0
    maximum: int = 1
    machines: int = 1
    kind: str = "slurm"
    ended: dict[str, str] = {}
    given_up: tuple[str, ...] = ()
    gives_up: bool = False

    @property
    def has_gpus(self) -> bool:
        return bool(self.size.get(GPU))

    def label_of(self, node: LaunchedNode) -> str:
        """Return the value of `LABEL` on a node of this launcher."""
        return f"{self.kind}-{node.id}"

    def meets_labels(self, demand: SlotDemand) -> bool:
        return meets(scheduling_labels({LABEL: self.kind}, {CPU: 1.0, **self.size}), demand.labels)

    def lacking(self, demand: SlotDemand) -> list[str]:
        """Return the resources of which its nodes are known to have too little."""
        lacking = []
        for name, amount in demand.resources.items():
            is_known = self.is_measured or name in self.size or not sbatch_option(name)
            if is_known and amount > self.size.get(name, 0.0):
                lacking.append(name)
        return lacking


def choose_launcher(launches: Sequence[Launch], demand: SlotDemand) -> Launch | None:
    """Return the launcher that starts nodes for a demand, or None if no launcher's nodes can run it.

    It is the first launcher that is not known to be too small. Launchers with GPUs come first for work with GPUs,
    and last for other work.
    """
    needs_gpus = bool(demand.resources.get(GPU))
    for launch in sorted(launches, key=lambda launch: launch.has_gpus != needs_gpus):
        if launch.maximum and launch.meets_labels(demand) and not launch.lacking(demand):
            return launch
    return None


def required_labels(launches: Sequence[Launch], demand: SlotDemand) -> tuple[Match, ...]:
    """Return the labels for placing a demand. Work for a launcher without GPUs stays out of GPU jobs.

    A long task or an actor would keep such a job alive. A fixed number of GPU jobs runs anyway, so it takes any work.
    """
    releases_gpu_jobs = any(launch.has_gpus and launch.minimum < launch.maximum for launch in launches)
    if releases_gpu_jobs and not demand.resources.get(GPU):
        chosen = choose_launcher(launches, demand)
        if chosen is not None and not chosen.has_gpus:
            return (*demand.labels, NO_GPU_JOB)
    return demand.labels


def launchable_cpus(launches: Sequence[Launch]) -> float:
    """Return how many CPUs would still join if many tasks with one CPU were waiting."""
    launch = choose_launcher(launches, SlotDemand(1, {CPU: 1.0}))
    if launch is None:
        return 0.0
    joined = sum(node.leases is not None and not node.draining for node in launch.nodes)
    return max(0, launch.maximum - joined) * launch.machines * launch.size.get(CPU, 1.0)
