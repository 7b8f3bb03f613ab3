"""The messages between a node and the leading head. `client_node` defines the messages that a node only forwards."""

from typing import TYPE_CHECKING, Literal, NamedTuple

from rustray._base.metrics.functions import OwnerMetrics, Ran
from rustray._base.metrics.task_events import FinishedTask, RunningTask
from rustray._base.model.durable import DurableRecord, Write
from rustray._base.model.exits import ExitKind
from rustray._base.model.ids import NO_CLIENT, ClientNumber, JobNumber, LeaseNumber, NodeNumber
from rustray._base.model.rows import GpuRow, NodeSample, StoreRow, WorkerLoad
from rustray._base.model.structs import Amount, Count, Id, Int, Number, Struct, Text
from rustray._base.wire.messages import union_of
from rustray._base.wire.messages.client_node import NeedLeases
from rustray._base.wire.messages.directions import (
    Acknowledged,
    HeadToNode,
    NodeToClient,
    NodeToHead,
    NodeToNode,
    Reported,
)
from rustray._base.wire.messages.specs import ActorSpec, ClassSpec, Environment, JobSpec, NodeSpec
from rustray._base.wire.messages.tasks import RunTasks

DISCONNECTED_S = 24 * 3600.0
"""Seconds for which the head keeps the job of a silent gateway. Its machine may sleep, or have no network."""

# -- the connection ----------------------------------------------------------------------------------------


class KnownClass(NamedTuple):
    """A scheduling class that a node knows. `is_used`: a client of the node uses it."""

    key: bytes
    job: JobNumber
    spec: ClassSpec
    is_used: bool


class HeldLease(NamedTuple):
    lease: LeaseNumber
    key: bytes
    client: ClientNumber
    blocked: bool
    suspended: bool


class ActorProcess(NamedTuple):
    actor: Id
    worker: ClientNumber
    incarnation: Count


class NodeReport(Struct):
    """The state of a node when it joins. `exits`: ended incarnations of actors whose `ActorExited` will follow."""

    draining: bool = False
    jobs: tuple[JobNumber, ...] = ()
    clients: tuple[ClientNumber, ...] = ()
    classes: tuple[KnownClass, ...] = ()
    demands: tuple[NeedLeases, ...] = ()
    leases: tuple[HeldLease, ...] = ()
    actors: tuple[ActorProcess, ...] = ()
    exits: tuple[ActorProcess, ...] = ()


class Join(NodeToHead):
    """A node joins the cluster. This is its first message. The answer is `Joined` or `JoinRefused`."""

    versions: tuple[str, str]
    spec: NodeSpec
    report: NodeReport


class NodeUp(HeadToNode):
    """Another node has joined. For a gateway, the message is sent again when it disconnects and returns."""

    number: NodeNumber
    name: str
    address: str
    gateway: bool = False
    disconnected: bool = False


class NodeDown(HeadToNode):
    """Another node has left or was removed. `title` names it in errors."""

    number: NodeNumber
    title: str


class Joined(HeadToNode):
    """The node belongs to the cluster with this number. `heads` contains the addresses of all heads."""

    number: NodeNumber
    epoch: Count
    nodes: list[NodeUp]
    heads: list[str]


class JoinRefused(HeadToNode):
    """The head does not accept the node. "unable": the log cannot store the node now.

    For "not_leader", `text` is the address of the leader, or "". Otherwise it is a message for the user.
    """

    code: Literal["not_leader", "removed", "version", "invalid", "unable"]
    text: str


class Epoch(HeadToNode, NodeToNode):
    """The epoch of the leader that the sender is or follows. Each batch of a head begins with it."""

    epoch: Count


class Ping(HeadToNode, NodeToHead, NodeToNode):
    """The sender is running. A node answers with `Pong`."""

    time: Number = 0.0


class Pong(NodeToHead, NodeToNode):
    """The answer to `Ping`, with its time."""

    time: Number


class Ack(HeadToNode, NodeToNode):
    """A head has committed the message with this number. A node has received this many messages."""

    number: Count


class Leaving(NodeToHead):
    """The node shuts down."""


WATCHED_S = 6.0


class SampleOften(HeadToNode):
    """A view shows the samples. For `WATCHED_S` seconds, a node with tasks sends them even if nothing changes."""


class StopNode(HeadToNode):
    """The cluster stops, because it has been idle."""


class Draining(Reported):
    """The node accepts no new tasks."""


class SlurmJobChanged(Reported):
    """Slurm has moved the end of the node's job, is about to suspend the job, or has resumed it."""

    end: Count | None
    is_suspended: bool


class PackagesChanged(Reported):
    """Packages were installed or removed: see `queries.NodeMachine`."""

    versions: dict[str, str]


class Unreachable(Reported):
    """The node cannot reach these nodes."""

    nodes: list[NodeNumber]


class WorkersDelayed(Reported):
    """The node cannot start workers. An empty reason means that it can start workers again."""

    reason: str


# -- jobs and clients --------------------------------------------------------------------------------------


class StartJob(Acknowledged):
    """A driver has connected. The answer is `JobStarted` or `JobRefused`."""

    client: ClientNumber
    spec: JobSpec


class JobInfo(HeadToNode):
    """A job, before its first worker on this node. A node keeps an ended job while its detached actors are alive."""

    number: JobNumber
    driver: ClientNumber
    namespace: str
    environment: Environment
    ended: bool = False


class JobStarted(HeadToNode):
    """The job of a driver of this node."""

    job: JobInfo


class JobRefused(HeadToNode):
    """The head refused the job of a driver, with this packed error."""

    client: ClientNumber
    error: bytes


class EndJob(Acknowledged, HeadToNode):
    """The driver of the job has disconnected."""

    job: JobNumber


class ClientGone(Acknowledged, NodeToNode):
    """A client has disconnected. Its demands and leases end. If it is a worker, `LeaseReturned` follows."""

    client: ClientNumber


# -- leases. These are also the events and actions of the scheduler ----------------------------------------


class ClassRefused(HeadToNode):
    """The head refused a scheduling class of this client."""

    client: ClientNumber
    key: bytes
    reason: str


class Grant(HeadToNode):
    """Give the client a lease of the class on a worker of the node."""

    lease: LeaseNumber
    key: bytes
    client: ClientNumber
    node: str


class LeaseEvent(Reported):
    lease: LeaseNumber


class LeaseReturned(LeaseEvent):
    """A client returned a lease, or the worker of the lease died."""


class GpusChosen(LeaseEvent):
    """The program has chosen `devices` of this node, which are enough for only so many leases like this one."""

    devices: bytes
    leases: Count


class GpuRoom(LeaseEvent):
    """The memory of this node's GPUs is enough for only so many leases of this lease's class. None ends the limit."""

    leases: Count | None


class LeaseBlocked(LeaseEvent):
    """The worker of a lease waits in `get`. Other workers can use its CPU, but not its GPUs and memory."""


class LeaseUnblocked(LeaseEvent):
    """The worker of a lease continues after a `get`. It uses its CPU again immediately, even if no CPU is free."""


class LeaseResumed(LeaseEvent):
    """The worker of a suspended lease continues."""


class LeaseSuspended(LeaseEvent):
    """The worker of a lease was stopped. Other workers can use its CPU, but not its GPUs and memory."""


class WorkerOrder(HeadToNode):
    lease: LeaseNumber
    node: str


class Suspend(WorkerOrder):
    """Stop the worker of the lease with SIGSTOP. `LeaseSuspended` follows, or `LeaseReturned` if its task has ended.

    The client has already been asked to return the lease.
    """


class Resume(WorkerOrder):
    """Continue the suspended worker of the lease with SIGCONT. `LeaseResumed` follows."""


class Evict(WorkerOrder):
    """Kill the worker of the lease because its placement group was removed. `LeaseReturned` follows.

    The task fails, or its owner retries it.
    """


# -- actors ------------------------------------------------------------------------------------------------


class StartActor(HeadToNode):
    """Start an actor on this lease."""

    lease: LeaseNumber
    actor: Id
    job: JobNumber
    spec: ActorSpec


class ActorReady(Acknowledged):
    """The constructor of an actor has returned."""

    process: ActorProcess
    pid: Count


class ActorExited(Acknowledged):
    """The process of an actor has ended, or was not started. The other fields are a `WorkerExit`."""

    process: ActorProcess
    kind: ExitKind
    cause: str
    details: str = ""


class StopActor(HeadToNode):
    """End the process of an actor: at once, after its exit functions, or after the calls that have arrived."""

    actor: Id
    how: Literal["kill", "terminate", "when_idle"]
    reason: str = ""


class ForgetActor(HeadToNode):
    """The actor has ended and does not restart."""

    actor: Id


class ConnectCaller(HeadToNode):
    """Connect a client to an actor of this node."""

    client: ClientNumber
    actor: Id
    calls: RunTasks | None = None  # see `ConnectActor.calls`


class CheckDeposit(Acknowledged):
    """This node holds objects for `ConnectActor.calls`. If the head lacks these calls, it sends `DepositEnded`."""

    client: ClientNumber
    actor: Id


class DepositEnded(HeadToNode):
    """The head no longer has these `ConnectActor.calls`. If a worker has got them, count the holds `held` for it."""

    client: ClientNumber
    actor: Id
    worker: ClientNumber = NO_CLIENT
    held: tuple[Id, ...] = ()


# -- copies of objects -------------------------------------------------------------------------------------


class Replicate(Acknowledged):
    """An object without a name needs `replicas` copies. `nodes` have a copy now."""

    object: Id
    nodes: list[NodeNumber]
    replicas: Count


class CopyObject(HeadToNode):
    """Copy an object to this node. With `keep`, the copy stays until `Unkeep`. The answer is `Copied`."""

    object: Id
    keep: bool


class Copied(Acknowledged):
    """The node has copied an object, or cannot get it."""

    object: Id
    ok: bool


class Backups(Acknowledged):
    """The node keeps copies of these objects if their owner node is lost. If `exist` is false, the copies are gone."""

    objects: list[Id]
    exist: bool


class Locate(Acknowledged):
    """Which nodes have this object? Its owner node is lost. The answer is `Located`."""

    object: Id


class Located(HeadToNode):
    """These nodes have the object."""

    object: Id
    nodes: list[NodeNumber]


class CheckKept(Acknowledged):
    """Which of these objects do named values still need? The answer is `Unkeep`."""

    objects: list[Id]


class Unkeep(HeadToNode):
    """Stop keeping these objects for named values. If `removed`, no other node keeps them either."""

    objects: list[Id]
    removed: bool


# -- durable values ----------------------------------------------------------------------------------------


class DurableRecords(Acknowledged):
    """The node's durable store contains these new records, or cannot be read because of `problem`."""

    is_ordered = True
    store: Text
    records: list[DurableRecord]
    problem: str


class DurableWrite(HeadToNode):
    """Write one commit to the durable store. The answer is `DurableWritten`."""

    write: Write


class DurableWritten(Acknowledged):
    """The outcome of `DurableWrite`. `store` is empty unless the store contains the write."""

    is_ordered = True
    number: Count
    outcome: Text
    store: Text
    reason: str


class DurableLoad(HeadToNode):
    """Load a durable value into an object. The answer is `DurableLoaded`."""

    namespace: Text
    name: Text
    key: bytes


class DurableLoaded(Acknowledged):
    """The object with the value, or a packed error."""

    is_ordered = True
    load: DurableLoad
    object: bytes
    error: bytes


# -- metrics -----------------------------------------------------------------------------------------------


class LinkUsage(NamedTuple):
    """A connection to another node: the round trip in seconds, and the sent bytes per second."""

    node: NodeNumber
    rtt: Amount
    sent: Amount


class UsageSample(Reported):
    """The usage of a machine and a node. `values` contains the `SAMPLED` numbers: see docs/reference.md."""

    machine: Text
    values: dict[str, Int | Number]
    gpus: list[GpuRow]
    links: list[LinkUsage]
    slurm_job: Text = ""

    def __post_init__(self) -> None:
        if missing := SAMPLED - self.values.keys():
            raise ValueError(f"Expected {', '.join(sorted(missing))} - at `values`")


_ONLY_FOR_HEAD = ("ran_per_s", "ran_failed_per_s", "newly_finished")
SAMPLED = frozenset((*NodeSample.__annotations__, *_ONLY_FOR_HEAD)) - {"gpus"}


class TaskReport(Reported):
    """The metrics of the tasks of the node's clients. `skipped` counts the finished tasks without an event.

    `number` counts the reports of a node. A report that `is_repeat` has only the counters of the first one.
    """

    ran: list[Ran]
    owned: list[OwnerMetrics]
    ended: list[FinishedTask]
    skipped: Count
    running: list[RunningTask]
    number: Count = 0
    is_repeat: bool = False


class WorkerSize(NamedTuple):
    """The bytes that a worker and its children use for tasks of the class `key`, and whether they have just grown."""

    key: bytes
    size: Count
    growing: bool


class WorkerMemory(Reported):
    """The bytes that all tasks of the node may use together, and their present sizes."""

    space: Int
    sizes: dict[LeaseNumber, WorkerSize]


class KilledForMemory(Reported):
    """A worker of `size` bytes was killed because the memory was full. `function` is "" for an actor."""

    function: Text
    size: Count


class Gather(HeadToNode):
    """Describe the object store, with this many objects. The answer is `Gathered`."""

    token: Count
    largest: Count


class Gathered(Reported):
    """The answer to `Gather`."""

    token: Count
    row: StoreRow


class GatherLoads(HeadToNode):
    """Describe the workers. The answer is `LoadsGathered`."""

    token: Count


class LoadsGathered(Reported):
    """The answer to `GatherLoads`."""

    token: Count
    rows: list[WorkerLoad]


if TYPE_CHECKING:
    AnyAcknowledged = Acknowledged
    AnyToClient = NodeToClient
else:
    AnyAcknowledged = union_of(Acknowledged)
    AnyToClient = union_of(NodeToClient)


class ToClient(HeadToNode, NodeToNode):
    """Pass a message to a client."""

    client: ClientNumber
    message: AnyToClient


class Numbered(NodeToHead):
    """A message that the node sends again, with the same number, until it receives `Ack`."""

    number: Count
    message: AnyAcknowledged
