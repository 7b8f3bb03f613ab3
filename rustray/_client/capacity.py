"""Where work can compute, also on a cluster that starts empty and grows while work waits."""

from rustray._base.model.resources import CPU, HAS_CPUS, YES
from rustray._base.wire.messages.queries import GetResources
from rustray._client.session import auto_init


def max_cpus() -> int:
    """Return how many CPUs the cluster can grow to: the CPUs of its nodes, plus the CPUs that a launcher would add.

    The number can rise, so long work should ask again. A job of unknown size counts as one CPU until the first one has
    joined, and users can add nodes by hand. It is 0 if the cluster has neither CPUs nor a launcher.
    """
    resources = auto_init().requests.query(GetResources())
    return int(resources.total.get(CPU, 0) + resources.launchable_cpus)


def nodes_with_cpus() -> dict[str, str]:
    """Return the label selector for work that computes, but reserves no CPU. It excludes a login node.

    While no node offers CPUs, the work waits, and a launcher starts one job for it. The selector is empty on engines.
    """
    if auto_init().backend.has_nodes:
        return {HAS_CPUS: YES}
    return {}
