"""The rows in the answers to queries. docs/metrics.md describes their fields.

A client drops the keys that are not declared here. Sizes are in bytes.
"""

from typing import NotRequired, TypedDict

from rustray.model.ids import ClientNumber


class _NodeName(TypedDict):
    name: str
    number: int
    alive: bool
    hostname: str
    address: str
    labels: dict[str, str]


class NodeRow(_NodeName):
    """`silent_s` is the time since the latest sample. A node that has not joined the leader has no `pid`."""

    resources: dict[str, float]
    available: dict[str, float]
    leases: int
    draining: bool
    silent_s: float
    pid: NotRequired[int]
    gateway: NotRequired[bool]
    socket: NotRequired[str]


class GoneNodeRow(_NodeName):
    removed: float
    cause: str


class HeadRow(TypedDict):
    """The log knows all fields except `epoch`."""

    address: str
    state: str
    term: int
    committed: int
    lag: int
    rtt_s: float | None
    epoch: NotRequired[int]


LinkRow = TypedDict("LinkRow", {"from": str, "to": str, "rtt_s": float | None, "bytes_per_s": float | None})


class ObjectRow(TypedDict):
    """The head adds `name`, which is "" unless the object is a named value."""

    id: str
    size: int
    place: str
    owner: int
    owner_node: int
    references: int
    origin: str
    holders: list[str]
    name: NotRequired[str]


class StoreRow(TypedDict):
    """The object store of a node, with its largest objects. The head adds `node`."""

    node: NotRequired[str]
    used: int
    capacity: int
    spilled: int
    count: int
    objects: list[ObjectRow]


class GroupRow(TypedDict):
    id: bytes
    name: str
    namespace: str
    job: int
    strategy: str
    state: str
    bundles: list[dict[str, float]]
    selectors: list[dict[str, str]]
    nodes: list[str]
    detached: bool
    reason: str


class EstimateRow(TypedDict):
    name: str
    run_s: float | None
    memory: int


class TaskCountRow(TypedDict):
    function: str
    state: str
    node: str
    count: int


DemandOwner = TypedDict("DemandOwner", {"job": int, "class": str, "client": ClientNumber})


class WaitingRow(DemandOwner):
    """The demand of one client for leases of one scheduling class. `since` is in monotonic seconds of the head."""

    key: bytes
    wanted: int
    held: int
    promised: int
    since: float
    infeasible: bool
    request: dict[str, float]
