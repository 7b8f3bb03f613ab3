"""The rows in the answers to queries. docs/reference.md lists the queries.

A client drops the keys that are not declared here. Sizes are in bytes.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple, NotRequired, TypedDict, cast

from rustray._base.model.ids import ClientNumber
from rustray._base.model.structs import Count, Number


class NodeIdentity(TypedDict):
    name: str
    number: int
    alive: bool
    hostname: str
    address: str
    labels: dict[str, str]
    joined: float  # in seconds since the epoch; 0 if it is unknown


class NodeRow(NodeIdentity):
    """`silent_s` is the time since the latest sample. A node that has not joined the leader has no `pid`."""

    resources: dict[str, float]
    available: dict[str, float]
    leases: int
    draining: bool
    silent_s: float
    pid: NotRequired[int]
    gateway: NotRequired[bool]
    disconnected: NotRequired[bool]
    socket: NotRequired[str]
    slurm_job: NotRequired[str]
    job_end: NotRequired[int | None]  # see `batch_jobs.end_time`


NODE_LEFT = "it has left the cluster"
"""The `cause` of a node that was stopped, and has not failed."""


class GoneNodeRow(NodeIdentity):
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


class WorkerRow(TypedDict):
    worker: ClientNumber
    pid: int
    job: int
    leases: int
    actor: str | None


class RunningFor(NamedTuple):
    task: str
    function: str
    seconds: float


class WorkerLoad(TypedDict):
    """`cpu` is in percent of one core. It and `memory` are None before the second query."""

    node: str
    worker: ClientNumber
    pid: int
    actor: str  # the id of its actor, or ""
    function: str  # the function of its lease or the class of its actor; "" if it is idle
    running: list[RunningFor]
    suspended: bool
    cpu: float | None
    memory: int | None  # see `processes.family_memory`
    resident: int  # with libraries and shared objects, like the peak memory of a function


class ActorRow(TypedDict):
    """See `head.state_records.ActorRecord`."""

    id: str
    job: int
    name: str
    namespace: str
    class_name: str
    variable: str
    detached: bool
    max_restarts: int
    complete: bool
    created: float
    restarts: int
    state: str
    incarnation: int
    node: str
    worker: ClientNumber
    pid: int
    cause: str
    waiting: int  # the calls of all processes that have not started


class JobRow(TypedDict):
    """See `head.state_records.JobRecord`."""

    id: int
    client: ClientNumber
    name: str
    namespace: str
    options: dict[str, int | float]
    start: float
    detached: int
    end: float | None
    cause: str


class LevelRow(TypedDict):
    """The leases of one priority level. `waiting` leases are requested, but not granted."""

    level: int
    waiting: int
    running: int
    suspended: int
    quantum_s: float | None


class HistogramRow(TypedDict):
    bounds: Sequence[float]
    counts: Sequence[int]
    sum: float


class MapRow(TypedDict):
    """The elements of one map, as its card shows them. An iterator without a length has no total."""

    done: Count
    failed: Count
    cancelled: Count
    running: Count
    waiting: Count
    total: Count | None
    rate: Number  # computed elements per second
    remaining_s: float | None


class FailedCount(TypedDict):
    """The calls that earlier cells or scripts have made of a function. `last` is when they ended."""

    done: int
    failed: int
    cancelled: int
    lost: int
    last: float


class FunctionRow(TypedDict):
    name: str
    finished: int
    failed: int
    cancelled: int
    lost: int  # with their owners. It may include the runs of `ahead`
    retried: int
    running: int
    waiting: int
    ahead: int  # the runs that workers have reported and owners have not
    maps: list[MapRow]  # the running maps, or the last one if nothing has run since
    last: float
    mean_s: float | None
    p50_s: float | None
    p95_s: float | None
    max_s: float | None
    wait_mean_s: float | None
    wait_p50_s: float | None
    wait_p95_s: float | None
    cpu_s: float
    peak_memory: int
    elements: NotRequired[dict[str, int]]  # how many of the ended tasks were elements of maps
    before_count: NotRequired[dict[str, int]]  # the other ended tasks and `ahead`: see `CallCounts.start`
    failed_count: NotRequired[FailedCount]
    run_histogram: NotRequired[HistogramRow]
    wait_histogram: NotRequired[HistogramRow]
    memory_histogram: NotRequired[HistogramRow]


class GpuRow(TypedDict):
    """The utilisation is in percent. A value that NVML cannot give is None."""

    index: Count
    utilisation: Number | None
    memory: Count | None
    memory_total: Count | None


class Sample(TypedDict):
    """The usage of a node or of the cluster at one time. Counts are floats in the samples of nodes."""

    time: float
    cpu: float  # the share of the cores that nodes and workers use, in percent
    machine_cpu: float  # with all other programs; 0 if it is unknown
    cpus: int | float
    memory: int | float
    memory_total: int | float
    disk_read_per_s: float
    disk_write_per_s: float
    net_in_per_s: float
    net_out_per_s: float
    finished: float  # the tasks since the start of the node or the cluster
    tasks_per_s: float
    failed_per_s: float
    workers: int | float
    busy: int | float
    suspended: int | float
    store: int | float
    store_capacity: int | float
    spilled: int | float
    spilled_per_s: float
    restored_per_s: float


class NodeSample(Sample):
    objects: float
    failed: float
    disk_free: float  # in the folder for spilled objects
    gpus: list[GpuRow]


class ClusterSample(Sample):
    """A sample of the whole cluster. `levels` counts the waiting leases of each priority level."""

    waiting: int
    levels: list[int]
    leases: int


def numbers(row: Sample | LevelRow | FunctionRow) -> Mapping[str, float]:
    """Return the row for code that chooses its numeric fields at run time."""
    return cast("Mapping[str, float]", row)
