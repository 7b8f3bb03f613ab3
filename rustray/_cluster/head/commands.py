"""The commands that change the replicated state.

Each function below with `@command()` defines a command: its parameters are the fields, and its body changes the state.
Other modules call the function without `state`. They get a `Command` and submit it to the log. Every head runs the
body when the command is committed (`ClusterState.apply`):

    commits.submit(commands.end_job(job, time, "the driver has ended"), then)

In the docstrings, `->` introduces the result. If the command is refused, the result has an error instead.

All heads must get the same state from the same log. So a body depends on the state and the fields only, not on a clock.
It raises `CommandRefused` before it changes anything.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Concatenate, NamedTuple

from rustray._base.model.ids import NO_CLIENT, NO_NODE, ClientNumber, JobNumber, NodeNumber
from rustray._base.model.rows import NODE_LEFT
from rustray._base.wire.messages.specs import JobOptions
from rustray._cluster.head import state_records
from rustray._cluster.head.state_records import (
    ActorRecord,
    ActorResult,
    AddNodeResult,
    CommandRefused,
    EndJobResult,
    GroupRecord,
    JobRecord,
    KvResult,
    LeaderResult,
    NodeRecord,
    RemoveGroupResult,
    RemoveNodeResult,
    Result,
    StartJobResult,
)

if TYPE_CHECKING:
    from rustray._cluster.head.state import ClusterState


# Maximum numbers of ended jobs, removed nodes, dead actors and removed groups whose records are kept.
ENDED_JOBS_KEPT = 1_000
REMOVED_NODES_KEPT = 1_000
DEAD_ACTORS_KEPT = 10_000
REMOVED_GROUPS_KEPT = 1_000


class Command[R: Result](NamedTuple):
    """An entry of the log, as plain values. The type parameter is the type of its result."""

    op: str
    payload: dict[str, object]

    def once(self, operation: str) -> Command[R]:
        """Return the command with an id. A second command with the same id only returns the result of the first."""
        return Command(self.op, {**self.payload, "operation": operation})


COMMANDS: dict[str, Callable[..., Result]] = {}
"""The functions below by name."""
READS: set[str] = set()
"""Commands that do not change the state."""
UPKEEP: dict[str, float] = {}
"""Small commands that heads accept while their disks are full. They keep the cluster running or release resources. The
value is the share of a journal segment that must remain free after the command."""


def command[**P, R: Result](
    *, reads: bool = False, upkeep: float = 0.0
) -> Callable[[Callable[Concatenate[ClusterState, P], R]], Callable[P, Command[R]]]:
    """Define a command. See the module docstring, `READS` and `UPKEEP`."""

    def define(run: Callable[Concatenate[ClusterState, P], R]) -> Callable[P, Command[R]]:
        name = run.__name__
        _state, *fields = inspect.signature(run).parameters.values()
        names = [field.name for field in fields]
        defaults = {field.name: field.default for field in fields if field.default is not field.empty}
        COMMANDS[name] = run
        if reads:
            READS.add(name)
        if upkeep:
            UPKEEP[name] = upkeep

        def make(*args: P.args, **kwargs: P.kwargs) -> Command[R]:
            return Command(name, {**defaults, **dict(zip(names, args, strict=False)), **kwargs})

        return make

    return define


def _mark_finished[K, V](table: dict[K, V], over: dict[K, None], key: K, maximum: int) -> None:
    """Mark a record as finished. Delete the oldest finished record if there are more than the maximum."""
    over[key] = None
    while len(over) > maximum:
        oldest = next(iter(over))
        del over[oldest]
        del table[oldest]


# -- heads and nodes -----------------------------------------------------------------------------------


@command(upkeep=1 / 8)
def become_leader(state: ClusterState, head: str, after: int = 0) -> LeaderResult:
    """A head was elected. `after` is the last known epoch from before the start of the cluster.

    -> {"epoch": its number, one more than the previous leader's}.
    """
    state.epoch = max(state.epoch, after) + 1
    state.leader = head
    return {"epoch": state.epoch}


@command(upkeep=1 / 4)
def add_node(
    state: ClusterState,
    node: str,
    address: str,
    total: Mapping[str, int],
    labels: Mapping[str, str],
    number: NodeNumber = NO_NODE,
    *,
    hostname: str = "",
    time: float = 0.0,
) -> AddNodeResult:
    """A node joins. If it has a `number`, it joins again, and its record is updated.

    -> {"number": n}.
    """
    record = state.nodes.get(node)
    if number:
        if record is None or record.number != number or record.removed is not None:
            cause = f": {record.cause}" if record is not None and record.cause else ""
            raise CommandRefused(
                "node_removed", f"node {node!r} (number {number}) was removed from the cluster{cause}"
            )
        record.address = address
        record.total = dict(total)
        record.labels = dict(labels)
        return {"number": number}
    if record is not None and record.removed is None:
        raise CommandRefused("node_exists", f"the cluster already has a node {node!r}")
    state.removed_nodes.pop(node, None)
    state.last_node += 1
    state.nodes[node] = NodeRecord(
        node, NodeNumber(state.last_node), address, dict(total), dict(labels), hostname=hostname, joined=time
    )
    return {"number": NodeNumber(state.last_node)}


@command(upkeep=1 / 4)
def remove_node(state: ClusterState, node: str, time: float, cause: str = "") -> RemoveNodeResult:
    """A node left or died. Its actors restart or die, and its bundles need another node.

    -> {"restarting": [actor, ...], "dead": [actor, ...], "rescheduling": [group, ...]}.
    """
    record = _member_node(state, node)
    record.removed = time
    record.cause = cause
    reason = f"its node {state.node_title(record, time)} was lost: {cause}"
    result: RemoveNodeResult = {"restarting": [], "dead": []}
    for actor in [
        candidate
        for candidate in state.actors.values()
        if candidate.state == state_records.ALIVE and candidate.node == node
    ]:
        _restart_or_end(state, actor, reason)
        result["restarting" if actor.state == state_records.RESTARTING else "dead"].append(actor.id)
    result["rescheduling"] = [group.id for group in state.groups.values() if node in group.nodes]
    for group in map(state.groups.__getitem__, result["rescheduling"]):
        group.state = state_records.RESCHEDULING
        group.cause = reason
        group.nodes = ["" if name == node else name for name in group.nodes]
    _mark_finished(state.nodes, state.removed_nodes, node, REMOVED_NODES_KEPT)
    state.on_node_removed(record.number)
    return result


@command(upkeep=1 / 4)
def dismiss_nodes(state: ClusterState, nodes: Sequence[str]) -> Result:
    """Let these removed nodes count as nodes that have left."""
    for name in nodes:
        if (record := state.nodes.get(name)) is not None and record.removed is not None:
            record.cause = NODE_LEFT
    return {}


def _member_node(state: ClusterState, name: str) -> NodeRecord:
    """Return the record of a node that belongs to the cluster."""
    node = state.nodes.get(name)
    if node is None:
        raise CommandRefused("unknown_node", f"the cluster has no node {name!r}")
    if node.removed is not None:
        raise CommandRefused("node_removed", f"node {name!r} was removed from the cluster: {node.cause}")
    return node


# -- jobs ----------------------------------------------------------------------------------------------


@command(upkeep=1 / 4)
def start_job(
    state: ClusterState,
    client: ClientNumber,
    name: str,
    namespace: str,
    driver_info: bytes,
    options: JobOptions,
    *,
    time: float,
    suffix: str = "",
) -> StartJobResult:
    """A driver has connected. Submit the command with an id (`Command.once`), so that a repetition has no effect.

    Without a namespace, the job gets its own: "job-N" with the `suffix`.
    For the other fields see `state_records.JobRecord`.

    -> {"job": its number, "namespace": its namespace}.
    """
    state.last_job += 1
    number = JobNumber(state.last_job)
    job = JobRecord(
        id=number,
        client=client,
        name=name,
        namespace=namespace or _own_namespace(number, suffix),
        options=options.copy(),
        driver_info=driver_info,
        start=time,
        suffix=suffix,
    )
    state.jobs[number] = job
    return {"job": number, "namespace": job.namespace}


@command(upkeep=1 / 4)
def end_job(state: ClusterState, job: JobNumber, time: float, cause: str = "") -> EndJobResult:
    """End a job with its actors and placement groups, except detached ones.

    -> {"killed": [actor, ...]}.
    """
    record = _active_job(state, job)
    if record.end is not None:
        raise CommandRefused("job_ended", f"job {job} has already ended")
    record.end = time
    record.cause = cause
    reason = f"its job {job} has ended"
    killed = [actor for actor in state.living_actors() if actor.job == job and not actor.detached]
    for actor in killed:
        _end_actor(state, actor, reason)
    _remove_groups_of(state, job, b"", reason)
    if not record.detached:
        _finish_job(state, record)
    return {"killed": [actor.id for actor in killed]}


def _own_namespace(job: JobNumber, suffix: str) -> str:
    return f"job-{job}{suffix}"


def _active_job(state: ClusterState, number: JobNumber) -> JobRecord:
    """Return the record of a job that has a driver or a detached actor."""
    job = state.jobs.get(number)
    if job is None:
        raise CommandRefused("unknown_job", f"there is no job {number}")
    if job.end is not None and not job.detached:
        raise CommandRefused("job_ended", f"job {number} has ended")
    return job


def _finish_job(state: ClusterState, job: JobRecord) -> None:
    """The driver has ended and no detached actor is left. Delete the data that only this job used."""
    job.driver_info = b""
    namespace = _own_namespace(job.id, job.suffix)
    # The namespace does not always belong to this job alone. A notebook that has lost its node connects again as a new
    # job with the same namespace. The head may notice the end of the old job only later. If that end removed the
    # namespace without this check, it would delete the keys that the notebook has written since.
    if not any(other.namespace == namespace and other.end is None for other in state.jobs.values()):
        state.kv.pop(namespace, None)
    _mark_finished(state.jobs, state.ended_jobs, job.id, ENDED_JOBS_KEPT)


# -- actors --------------------------------------------------------------------------------------------


@command()
def register_actor(
    state: ClusterState,
    actor: bytes,
    job: JobNumber,
    class_name: str,
    spec: bytes,
    time: float,
    *,
    name: str = "",
    namespace: str = "",
    detached: bool = False,
    max_restarts: int = 0,
    complete: bool = True,
    variable: str = "",
) -> ActorResult:
    """Create an actor in the state PENDING.

    -> {"incarnation": 0}. The error "name_taken" also returns the existing "actor".

    Parameters
    ----------
    name
        Unique among the living actors of the namespace, or "" for none.
    max_restarts
        -1 for any number.
    complete
        False if the constructor's arguments follow later (`actor_arguments`).
    """
    if actor in state.actors:
        raise CommandRefused("actor_exists", f"actor {actor.hex()} already exists")
    owner = _active_job(state, job)
    if name and (namespace, name) in state.names:
        text = f"namespace {namespace!r} already has an actor named {name!r}"
        raise CommandRefused("name_taken", text, actor=state.names[namespace, name])
    state.actors[actor] = ActorRecord(
        id=actor,
        job=job,
        name=name,
        namespace=namespace,
        class_name=class_name,
        detached=detached,
        max_restarts=max_restarts,
        spec=spec,
        complete=complete,
        variable=variable,
        created=time,
    )
    owner.detached += detached
    if name:
        state.names[namespace, name] = actor
    return {"incarnation": 0}


@command()
def actor_arguments(state: ClusterState, actor: bytes, arguments: bytes) -> Result:
    """Store the packed arguments of the constructor, unless they are already known."""
    record = state.actors.get(actor)
    if record is None:
        raise CommandRefused("unknown_actor", f"there is no actor {actor.hex()}")
    if record.state == state_records.DEAD:
        raise CommandRefused("illegal_transition", f"actor {actor.hex()} is dead: {record.cause}")
    if not record.complete:
        record.complete = True
        record.arguments = arguments
    return {}


@command()
def replace_actor_spec(state: ClusterState, actor: bytes, spec: bytes) -> Result:
    """The actor has taken new code. `spec` includes the arguments of the constructor."""
    record = state.living_actor(actor)
    if record is None:
        raise CommandRefused("unknown_actor", f"there is no living actor {actor.hex()}")
    record.spec = spec
    record.arguments = b""
    return {}


@command(upkeep=1 / 4)
def actor_alive(
    state: ClusterState, actor: bytes, incarnation: int, node: str, worker: ClientNumber, pid: int
) -> Result:
    """The constructor has returned in this process."""
    record = _find_actor(state, actor, state_records.ALIVE, incarnation)
    _member_node(state, node)
    record.state = state_records.ALIVE
    record.node = node
    record.worker = worker
    record.pid = pid
    return {}


@command(upkeep=1 / 4)
def actor_failed(
    state: ClusterState, actor: bytes, incarnation: int, cause: str, restart: bool = True
) -> ActorResult:
    """The process of this incarnation has ended. The actor restarts if `restart` and its `max_restarts` allow it.

    -> {"state": "RESTARTING" or "DEAD", "incarnation": the next or the last one}.
    """
    record = _find_actor(state, actor, state_records.DEAD, incarnation)
    return _restart_or_end(state, record, cause, restart)


@command(upkeep=1 / 4)
def kill_actor(state: ClusterState, actor: bytes, cause: str, no_restart: bool = True) -> ActorResult:
    """Kill the current incarnation. -> the same result as `actor_failed`."""
    record = _find_actor(state, actor, state_records.DEAD, None)
    return _restart_or_end(state, record, cause, not no_restart)


def _find_actor(state: ClusterState, actor: bytes, new_state: str, incarnation: int | None) -> ActorRecord:
    """Return the record of an actor that may change to the new state. The incarnation must be the current one."""
    record = state.actors.get(actor)
    if record is None:
        raise CommandRefused("unknown_actor", f"there is no actor {actor.hex()}")
    if incarnation is not None and incarnation != record.incarnation:
        text = f"actor {actor.hex()} has incarnation {record.incarnation}, not {incarnation}"
        raise CommandRefused("stale_incarnation", text)
    if new_state not in state_records.TRANSITIONS[record.state]:
        text = f"actor {actor.hex()} is {record.state} and cannot become {new_state}: {record.cause}"
        raise CommandRefused("illegal_transition", text)
    return record


def _restart_or_end(state: ClusterState, actor: ActorRecord, cause: str, restart: bool = True) -> ActorResult:
    """The process of the actor has ended."""
    may_restart = restart and (actor.max_restarts < 0 or actor.restarts < actor.max_restarts)
    if may_restart:
        _leave_process(actor, state_records.RESTARTING, cause)
        actor.restarts += 1
        actor.incarnation += 1
    else:
        _end_actor(state, actor, cause)
    return {"state": actor.state, "incarnation": actor.incarnation}


def _leave_process(actor: ActorRecord, new_state: str, cause: str) -> None:
    actor.state = new_state
    actor.cause = cause
    actor.node = ""
    actor.worker = NO_CLIENT
    actor.pid = 0


def _end_actor(state: ClusterState, actor: ActorRecord, cause: str) -> None:
    """The actor is dead. Its placement groups end, and so does its job if this was the last detached actor."""
    _leave_process(actor, state_records.DEAD, cause)
    actor.spec = actor.arguments = b""
    if actor.name:
        del state.names[actor.namespace, actor.name]
    _remove_groups_of(state, actor.job, actor.id, f"the actor that created it is dead: {cause}")
    _mark_finished(state.actors, state.dead_actors, actor.id, DEAD_ACTORS_KEPT)
    if actor.detached:
        job = state.jobs[actor.job]
        job.detached -= 1
        if job.end is not None and not job.detached:
            _remove_groups_of(state, job.id, b"", f"its job {job.id} has ended")
            _finish_job(state, job)


# -- placement groups ----------------------------------------------------------------------------------


@command()
def create_group(
    state: ClusterState,
    group: bytes,
    job: JobNumber,
    bundles: Sequence[Mapping[str, int]],
    strategy: str,
    *,
    selectors: Sequence[Mapping[str, str]] = (),
    actor: bytes = b"",
    name: str = "",
    namespace: str = "",
    detached: bool = False,
) -> Result:
    """Create a placement group in the state PENDING. For the fields see `state_records.GroupRecord`.

    The error "name_taken" also returns the existing "group".

    Parameters
    ----------
    selectors
        One label selector for each bundle, or none at all.
    name
        Unique in the namespace, or "" for none.
    """
    selectors = selectors or [{} for _ in bundles]
    if not bundles or len(selectors) != len(bundles):
        raise CommandRefused(
            "bad_payload", "a placement group needs bundles, and one label selector for each bundle"
        )
    if group in state.groups:
        raise CommandRefused("group_exists", f"placement group {group.hex()} already exists")
    _active_job(state, job)
    if name and (namespace, name) in state.group_names:
        text = f"namespace {namespace!r} already has a placement group named {name!r}"
        raise CommandRefused("name_taken", text, group=state.group_names[namespace, name])
    state.groups[group] = GroupRecord(
        id=group,
        job=job,
        actor=actor,
        name=name,
        namespace=namespace,
        strategy=strategy,
        bundles=[dict(bundle) for bundle in bundles],
        selectors=[dict(selector) for selector in selectors],
        detached=detached,
        nodes=[""] * len(bundles),
    )
    if name:
        state.group_names[namespace, name] = group
    return {}


@command(upkeep=1 / 4)
def group_placed(state: ClusterState, group: bytes, nodes: Sequence[str]) -> Result:
    """The scheduler has found a node for each bundle. The group is CREATED."""
    record = _find_group(state, group)
    if record.state == state_records.REMOVED:
        raise CommandRefused(
            "illegal_transition", f"placement group {group.hex()} was removed: {record.cause}"
        )
    for node in nodes:
        _member_node(state, node)
    record.state = state_records.CREATED
    record.cause = ""
    record.nodes = list(nodes)
    return {}


@command(upkeep=1 / 4)
def remove_group(state: ClusterState, group: bytes, cause: str) -> RemoveGroupResult:
    """Remove a placement group. -> {"removed": False if it was removed before}."""
    record = _find_group(state, group)
    if record.state == state_records.REMOVED:
        return {"removed": False}
    _remove_group(state, record, cause)
    return {"removed": True}


def _find_group(state: ClusterState, group: bytes) -> GroupRecord:
    record = state.groups.get(group)
    if record is None:
        raise CommandRefused("unknown_group", f"there is no placement group {group.hex()}")
    return record


def _remove_group(state: ClusterState, group: GroupRecord, cause: str) -> None:
    group.state = state_records.REMOVED
    group.cause = cause
    group.nodes = [""] * len(group.bundles)
    if group.name:
        del state.group_names[group.namespace, group.name]
    _mark_finished(state.groups, state.removed_groups, group.id, REMOVED_GROUPS_KEPT)


def _remove_groups_of(state: ClusterState, job: JobNumber, actor: bytes, cause: str) -> None:
    """Remove the groups that an actor created, or with b"" the groups that no actor created. Detached groups stay."""
    for group in list(state.groups.values()):
        if (
            group.job == job
            and group.actor == actor
            and not group.detached
            and group.state != state_records.REMOVED
        ):
            _remove_group(state, group, cause)
            state.groups_removed.append(group.id)


# -- key-value pairs -----------------------------------------------------------------------------------


@command()
def kv_put(state: ClusterState, namespace: str, key: bytes, value: bytes, overwrite: bool = True) -> KvResult:
    """Store a value. Without `overwrite`, an existing value stays. -> {"added": whether the key is new}."""
    pairs = state.kv.setdefault(namespace, {})
    added = key not in pairs
    if added or overwrite:
        pairs[key] = value
    return {"added": added}


@command()
def kv_restore(state: ClusterState, pairs: list[tuple[str, bytes, bytes]]) -> KvResult:
    """Store the values from before the start of the cluster, each with its namespace and its key. -> {}."""
    for namespace, key, value in pairs:
        state.kv.setdefault(namespace, {})[key] = value
    return {}


@command(upkeep=1 / 4)
def kv_delete(state: ClusterState, namespace: str, key: bytes) -> KvResult:
    """Delete a value. -> {"deleted": whether the key existed}."""
    pairs = state.kv.get(namespace, {})
    deleted = pairs.pop(key, None) is not None
    if deleted and not pairs:
        del state.kv[namespace]
    return {"deleted": deleted}


@command(reads=True)
def kv_get(state: ClusterState, namespace: str, key: bytes) -> KvResult:
    """Read a value. -> {"value": bytes or None}."""
    return {"value": state.kv.get(namespace, {}).get(key)}


@command(reads=True)
def kv_exists(state: ClusterState, namespace: str, key: bytes) -> KvResult:
    """Check a key. -> {"exists": whether the key exists}."""
    return {"exists": key in state.kv.get(namespace, {})}


@command(reads=True)
def kv_keys(state: ClusterState, namespace: str, prefix: bytes = b"") -> KvResult:
    """Find the keys with this prefix. -> {"keys": sorted list}."""
    return {"keys": sorted(key for key in state.kv.get(namespace, {}) if key.startswith(prefix))}
