"""Where a task, an actor or a placement group is, and what it waits for. `text` turns this into a sentence.

A receiver drops the keys that are not declared here.
"""

from typing import NotRequired, TypedDict

from rustray._base.model.ids import ClientNumber
from rustray._base.model.launches import Launch
from rustray._base.model.rows import DemandOwner

_OfClass = TypedDict("_OfClass", {"class": str}, total=False)
_WithKey = TypedDict("_WithKey", {"class": bytes}, total=False)


class ResourceHolder(DemandOwner):
    """A demand that uses a missing resource. `pinned` is True for an actor."""

    pinned: bool
    leases: int
    workspace: NotRequired[str]  # then `leases` counts its ranks
    namespace: NotRequired[str]  # of the workspace, or "" if the waiting job has the same one


class DemandAhead(DemandOwner):
    held: int


class DemandFacts(_OfClass, total=False):
    """Why a client's demand for leases of a scheduling class waits."""

    state: str  # "unknown" (no such demand), "served", "promised" (it gets returned leases), "waiting" or "infeasible"
    reason: str
    wanted: int
    held: int
    promised: int
    suspended: int
    missing: dict[str, float]  # what the closest node lacks now, or permanently if the demand is infeasible
    have: dict[str, float]
    holders: list[ResourceHolder]
    level: int
    predicted_start: float | None  # in seconds
    ahead: int
    first_ahead: list[DemandAhead]
    launches: list[Launch]  # only if the cluster has launchers


class Estimate(TypedDict, total=False):
    run_s: float | None
    memory: int


class Description(_WithKey, total=False):
    """Each description has a "state". `_client.describe` lists the states of tasks, and their fields."""

    # From the owner of the task. "class" is the key of its scheduling class.
    state: str
    task: str
    function: str
    client: ClientNumber
    actor: bytes
    error_type: str
    error: str
    traceback: str
    input: str
    output: str  # only its end
    sent_s: float  # seconds since a running call of an actor was submitted
    missing: list[str]
    blocked_by: list[str]  # an earlier call of the same actor waits for these objects
    max_concurrency: int
    position: int
    queued: int
    leases: int
    behind: int
    busy_with: str
    ran_s: float
    since_s: float
    worker: ClientNumber
    pid: int
    suspended: bool
    revoked: bool
    cancelled: bool
    interrupted: bool
    without_head: str  # why the following fields are missing

    # From the head.
    node: str
    hostname: str
    took_s: float
    actor_worker: ClientNumber
    delayed: str  # why the node cannot start a worker now
    resources: dict[str, float]
    estimate: Estimate
    lease: DemandFacts
    predicted_start: float  # seconds until the task will probably start
    actor_state: str
    actor_name: str
    restarts: int
    cause: str
    complete: bool

    # For the state "group".
    group: str
    group_state: str
    reason: str
