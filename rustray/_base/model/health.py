"""The facts from which `text.health` computes the health of a cluster."""

from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

from rustray._base.model.rows import GoneNodeRow, HeadRow, NodeRow, NodeSample

EventKind = Literal["lost", "memory", "leader", "left", "joined", "head down", "head back"]
MAX_EVENTS = 100


class ClusterEvent(NamedTuple):
    """A node was lost, has left or has joined, a worker was killed for its memory, or a head has changed its state.

    `subject` is the id of the node or the address of the head. `detail` is the cause of a loss, or the killed worker.
    """

    time: float
    kind: EventKind
    subject: str
    detail: str = ""


class HealthReport(NamedTuple):
    """What the leader knows at one moment.

    Attributes
    ----------
    samples
        The latest sample of each node, by its id.
    events
        The last MAX_EVENTS events.
    engine
        "Ray" or "Dask", or "" for a cluster of RustRay.
    """

    heads: Sequence[HeadRow] = ()
    nodes: Sequence[NodeRow] = ()
    gone: Sequence[GoneNodeRow] = ()
    samples: Mapping[str, NodeSample] = {}
    events: Sequence[ClusterEvent] = ()
    engine: str = ""


class Restartable(NamedTuple):
    """The addresses of the dead heads and nodes that `rustray start --name CLUSTER` restarts on this machine."""

    cluster: str = ""
    addresses: frozenset[str] = frozenset()


NOT_RESTARTABLE = Restartable()
