"""What launchers report to the head about the nodes that they start on other machines."""

from typing import NamedTuple

SBATCH_OPTIONS = {"CPU": "--cpus-per-task", "GPU": "--gpus", "memory": "--mem"}
"""The option that gives a Slurm job more of each resource."""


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
        The most that a machine of its Slurm jobs has had of each resource. It is empty if the next node may have more:
        no job has joined yet, a job is still starting, or the launcher does not use Slurm.
    """

    on: str
    nodes: list[LaunchedNode]
    problem: str = ""
    size: dict[str, float] = {}
