"""The commands for named values, and the order in which commits reach the durable stores.

Several clusters share a durable store, so the store decides, and each cluster has a copy of its records.

1. A commit that changes no durable version takes effect at once.
2. Other commits wait in a queue. The first one is checked and becomes a `Write`, which the leader sends to one node. So
   commits reach the disk in their order, each in one step. A new leader continues with the same write.
3. The commit takes effect after the node has written it. So no program sees a durable value that a crash can take back.
4. The store refuses a write if another cluster has changed a name that the commit depends on. The node then reports the
   new records, and the commit is checked again.
5. Nodes also report new records before they pass on a query about names, and the query waits until the report has
   taken effect. The later record of a name counts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, cast

from rustray._base.model.durable import FAILED, STALE, UNKNOWN, WRITTEN, DurableRecord, DurableVersion, Write
from rustray._base.model.ids import NO_NODE, ClientNumber, NodeNumber
from rustray._cluster.head.commands import command
from rustray._cluster.head.state_records import CommandRefused, CommitResult, Result, SnapshotResult
from rustray._cluster.head.versions import Change, ValueVersion, VersionIndex

if TYPE_CHECKING:
    from rustray._cluster.head.state import ClusterState

RESULTS_KEPT = 5_000
"""Maximum number of results of queued commits. A node asks the next leader again for the results that it has missed."""


@dataclass(slots=True)
class DurableState:
    """What a cluster knows about its durable stores, and the commits that wait for them.

    Attributes
    ----------
    stores
        By node, the id of its store. problems: by node, why it cannot read its store.
    times
        By namespace and name, the time of the latest record. homes: the store that has this record.
    queue
        The waiting commits by their ticket, the oldest first.
    write, writer
        The write of the first commit in the queue, and its node.
    deferred
        Reports of other nodes, as store and records. They may contain `write`, so they wait for its outcome.
    """

    stores: dict[NodeNumber, str] = field(default_factory=dict)
    problems: dict[NodeNumber, str] = field(default_factory=dict)
    times: dict[tuple[str, str], float] = field(default_factory=dict)
    homes: dict[tuple[str, str], str] = field(default_factory=dict)
    queue: dict[int, Change] = field(default_factory=dict)
    results: dict[int, CommitResult] = field(default_factory=dict)
    write: Write | None = None
    writer: NodeNumber = NO_NODE
    deferred: list[tuple[str, list[DurableRecord]]] = field(default_factory=list)
    last_number: int = 0

    def is_new(self, record: DurableRecord) -> bool:
        return record["time"] > self.times.get((record["namespace"], record["name"]), 0.0)

    def is_stranded(self, version: ValueVersion, members: set[NodeNumber]) -> bool:
        """Return whether no node has the store of a durable version, but a node has its value in memory."""
        return (
            bool(version.store)
            and version.store not in self.stores.values()
            and not members.isdisjoint(version.nodes)
        )

    def queued_objects(self) -> dict[bytes, list[NodeNumber]]:
        """Return the objects of the waiting commits, with the nodes that keep them."""
        puts = [put["version"] for change in self.queue.values() for put in change["puts"]]
        return {fields["object"]: fields["nodes"] for fields in puts}


@command()
def commit_versions(state: ClusterState, change: Change) -> CommitResult:
    """Commit a transaction, or one change without a transaction. This always closes its snapshot.

    -> {"commit": its number, "versions": {name: number} of the values that were put}. Errors: conflict,
    unknown_version, snapshot_closed. If the commit has to wait, the result is {"ticket": number}. The real result then
    appears in `DurableState.results`, and has two more errors: not_written, and outcome_unknown.
    """
    durable = state.durable
    index = state.versions
    names = _names(change)
    write = durable.write
    overtakes = (
        write is not None
        and write["namespace"] == change["namespace"]
        and any(name in write["known"] or name.startswith(tuple(write["prefixes"])) for name in names)
    )
    if not overtakes and not _is_durable(index, change):
        try:
            index.check(change)
        finally:
            index.close_snapshots([change["snapshot"]])
        return index.apply(change, state.member_numbers())
    ticket = durable.last_number = durable.last_number + 1
    durable.queue[ticket] = change
    _advance(state)
    return {"ticket": ticket}


@command(upkeep=1 / 4)
def end_write(state: ClusterState, number: int, outcome: str, store: str, reason: str) -> Result:
    """The node has finished the write with this number. -> {}.

    `store` is the id of the store if it contains the write now. `reason` explains the outcomes FAILED and UNKNOWN.
    """
    if state.durable.write is not None and state.durable.write["number"] == number:
        _end_write(state, state.durable.write, outcome, store, reason)
    return {}


def _end_write(state: ClusterState, write: Write, outcome: str, store: str, reason: str) -> None:
    durable = state.durable
    ticket, change = next(iter(durable.queue.items()))
    if store:
        state.versions.close_snapshots([change["snapshot"]])
        result = state.versions.apply(change, state.member_numbers())
        durable.stores[durable.writer] = store
        _add_records(state, store, write["records"])
    if outcome == WRITTEN:
        _finish(state, ticket, result)
    elif outcome != STALE:
        code = "not_written" if outcome == FAILED else "outcome_unknown"
        _finish(state, ticket, {"error": code, "message": reason})
    durable.write = None
    durable.writer = NO_NODE
    deferred, durable.deferred = durable.deferred, []
    for report in deferred:
        _add_report(state, *report)
    _advance(state)


@command(upkeep=1 / 4)
def report_store(
    state: ClusterState, node: NodeNumber, store: str, records: list[DurableRecord], problem: str
) -> Result:
    """A node has read new records in its durable store, or cannot read the store because of `problem`. -> {}."""
    durable = state.durable
    write = durable.write
    if node not in state.member_numbers():
        return {}
    durable.stores[node] = store
    durable.problems.pop(node, None)
    if problem:
        durable.problems[node] = problem
    written = {(record["namespace"], record["name"]) for record in write["records"]} if write else set()
    overlaps = any((record["namespace"], record["name"]) in written for record in records)
    if node != durable.writer and (overlaps or durable.deferred):
        durable.deferred.append((store, records))
    else:
        _add_report(state, store, records)
    return {}


def forget_removed_nodes(state: ClusterState) -> None:
    """Forget the stores of the nodes that have left the cluster."""
    durable = state.durable
    members = state.member_numbers()
    durable.stores = {node: store for node, store in durable.stores.items() if node in members}
    durable.problems = {node: problem for node, problem in durable.problems.items() if node in members}
    if durable.write is not None and durable.writer not in members:
        _end_write(state, durable.write, UNKNOWN, "", "the node that was writing it has left the cluster")


def _names(change: Change) -> list[str]:
    """Return the names that a commit changes."""
    names = [row["name"] for rows in (change["deletes"], change["puts"], change["aliases"]) for row in rows]
    return list(dict.fromkeys([*names, *change["rewrites"]]))


def _is_durable(index: VersionIndex, change: Change) -> bool:
    names = [index.named(change["namespace"], name) for name in _names(change)]
    return any(put["version"]["key"] for put in change["puts"]) or any(
        version.key for name in names for version in name.existing
    )


def _advance(state: ClusterState) -> None:
    """Finish the first commits of the queue, until one of them needs a write."""
    durable = state.durable
    index = state.versions
    while durable.queue and durable.write is None:
        ticket, change = next(iter(durable.queue.items()))
        try:
            index.check(change)
            if _is_durable(index, change):
                durable.writer = _choose_writer(state, change)
                durable.write = _plan(state, change, durable.stores.get(durable.writer, ""))
            else:
                index.close_snapshots([change["snapshot"]])
                _finish(state, ticket, index.apply(change, state.member_numbers()))
        except CommandRefused as refused:
            _finish(state, ticket, cast(CommitResult, refused.result))


def _finish(state: ClusterState, ticket: int, result: CommitResult) -> None:
    durable = state.durable
    state.versions.close_snapshots([durable.queue.pop(ticket)["snapshot"]])
    durable.results[ticket] = result
    if len(durable.results) > RESULTS_KEPT:
        del durable.results[next(iter(durable.results))]


def _choose_writer(state: ClusterState, change: Change) -> NodeNumber:
    """Return a node with the store of a changed name, or else with the store of the oldest node that has a store.

    Among these nodes, prefer the node of the client. It has the values, and it was running a moment ago.
    """
    durable = state.durable
    homes = {durable.homes.get((change["namespace"], name), "") for name in _names(change)} - {""}
    nodes = [node.number for node in state.member_nodes() if not node.is_gateway]
    if not nodes:
        raise CommandRefused(
            "not_written", "The cluster has no node for durable values. Add one: rustray scale 1."
        )
    if durable.problems:  # the unreadable store may have these names
        raise CommandRefused("not_written", next(iter(durable.problems.values())))
    stores = [durable.stores[node] for node in sorted(nodes) if durable.stores.get(node)]
    store = next((candidate for candidate in stores if candidate in homes), stores[0] if stores else "")
    nodes = [node for node in nodes if durable.stores.get(node, "") == store]
    return change["node"] if change["node"] in nodes else min(nodes)


def _plan(state: ClusterState, change: Change, store: str) -> Write:
    """Return the write for a commit. Its records come from a copy of the names, to which the commit is applied."""
    durable = state.durable
    index = state.versions
    members = state.member_numbers()
    namespace = change["namespace"]
    names = _names(change)
    prefixes = list(change["prefixes"])
    after = index.copy_of(namespace, names)
    after.apply(change, members)
    read = [row["name"] for row in change["reads"]]
    for prefix in prefixes:
        read += [name for space, name in durable.times if space == namespace and name.startswith(prefix)]
    known = {name: durable.times.get((namespace, name), 0.0) for name in (*names, *read)}
    snapshots = [commit for number, (commit, _) in index.snapshots.items() if number != change["snapshot"]]
    records = []
    objects = {}
    load = dict[bytes, str]()
    for name in names:
        new = after.named(namespace, name)
        entries = []
        aliases = new.aliases_by_number()
        for version in new.versions:
            if version.key:
                is_missing = not version.store or durable.is_stranded(version, members)
                if is_missing:
                    objects[version.key] = version.object
                place = "" if is_missing or version.store == store else version.store
                entries.append(_entry(version, place, aliases.get(version.number, [])))
        old = [candidate for candidate in index.named(namespace, name).existing if candidate.key]
        numbers = {entry["number"] for entry in entries}
        load |= {
            version.key: name
            for version in old
            if version.number not in numbers and version.store == store and members.isdisjoint(version.nodes)
            if any(map(version.exists, snapshots))
        }
        if entries or old:
            # A rewrite must not win against a change that another cluster has made in the old store.
            time = max(0.0 if name in change["rewrites"] else change["time"], known[name] + 1e-6)
            last = after.last_number(namespace, name)
            records.append(
                DurableRecord(
                    namespace=namespace, name=name, time=time, last=last, keep=new.keep, entries=entries
                )
            )
    durable.last_number += 1
    return Write(
        number=durable.last_number,
        store=store,
        namespace=namespace,
        records=records,
        objects=objects,
        known=known,
        prefixes=prefixes,
        load=load,
    )


def _entry(version: ValueVersion, store: str, aliases: list[str]) -> DurableVersion:
    return {
        "key": version.key,
        "store": store,
        "number": version.number,
        "time": version.time,
        "digest": version.digest,
        "size": version.size,
        "replicas": version.replicas,
        "info": version.info,
        "aliases": aliases,
    }


def _add_report(state: ClusterState, store: str, records: Sequence[DurableRecord]) -> None:
    if records := [record for record in records if state.durable.is_new(record)]:
        state.versions.commit += 1
        _add_records(state, store, records)


def _add_records(state: ClusterState, store: str, records: Sequence[DurableRecord]) -> None:
    for record in records:
        name = record["namespace"], record["name"]
        state.durable.times[name] = record["time"]
        state.durable.homes[name] = store
        state.versions.merge(record, store)


@command(upkeep=1 / 4)
def add_loaded(
    state: ClusterState,
    namespace: str,
    name: str,
    key: bytes,
    object: bytes,  # noqa: A002
    node: NodeNumber,
) -> Result:
    """A node has loaded a durable value into an object. -> {}."""
    index = state.versions
    for version in index.named(namespace, name).versions:
        if version.key == key:
            index.replace_object(version, object, [node])
            return {}
    index.released.append((object, [node]))
    return {}


@command(upkeep=1 / 4)
def place_object(state: ClusterState, object: bytes, nodes: Sequence[NodeNumber]) -> Result:  # noqa: A002
    """These nodes keep an object now. -> {}. Errors: unknown_object."""
    version = state.versions.objects().get(object)
    if version is None:
        raise CommandRefused("unknown_object", f"no version needs the object {object.hex()}")
    version.nodes = list(nodes)
    return {}


@command(upkeep=1 / 4)
def open_snapshot(state: ClusterState, client: ClientNumber) -> SnapshotResult:
    """Open a snapshot for a client. -> {"snapshot": its number, "commit": the last commit that it contains}."""
    return {"snapshot": state.versions.open_snapshot(client), "commit": state.versions.commit}


@command(upkeep=1 / 4)
def close_snapshots(state: ClusterState, snapshots: Sequence[int]) -> Result:
    """Close snapshots. -> {}."""
    state.versions.close_snapshots(snapshots)
    return {}


@command(reads=True)
def read_versions(state: ClusterState) -> CommitResult:
    """Wait until this head has applied all earlier commits. -> {"commit": the last one}."""
    return {"commit": state.versions.commit}
