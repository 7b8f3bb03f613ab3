"""Named values and their versions: the part of the replicated state behind `rustray.put(value, name=...)`.

`VersionIndex` knows which versions exist, and where their bytes are. Each change gets the next commit number. A version
that is removed stays readable for the snapshots that were opened before, so snapshots never wait for writers.

A transaction is valid if everything that it has read is unchanged at its commit. So all transactions have
the same effect as if they had run one after another, in the order of their commit numbers.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import takewhile
from typing import TYPE_CHECKING, Any

from rustray.head.commands import Refused, Result, command
from rustray.model.ids import node_of

if TYPE_CHECKING:
    from rustray.head.state import ClusterState

KEPT_VERSIONS = 10
"""Default number of versions that are kept of each name."""

Selector = int | str | None
"""Selects a version of a name: by its number, by an alias, or the newest one with None."""


@dataclass(slots=True)
class Version:
    """One version of a named value.

    Attributes
    ----------
    commit: the commit that created the version.
    digest: a hash of the pickled value.
    value: the pickled value if it is small, or None.
    object: the id of the object with the value if it is large, or b"".
    nodes: the numbers of the nodes that keep the object.
    replicas: how many nodes should keep the object.
    durable: whether a node has to write the object to disk.
    info: details that the writer has added, such as its Python version and its namespace ("origin").
    ended: the commit that removed the version, or 0.
    """

    number: int
    commit: int
    time: float
    digest: bytes
    size: int
    value: Any
    object: bytes
    nodes: list[int]
    replicas: int
    durable: bool
    info: dict[str, Any]
    ended: int = 0

    @property
    def origins(self) -> list[str]:
        """The namespaces of all jobs that have stored this value, in the order of storing."""
        return [self.info.get("origin", ""), *self.info.get("later_origins", ())]

    def exists(self, at: int) -> bool:
        """Return whether the version existed after the commit `at`, or exists now if `at` is 0."""
        return not self.ended if not at else self.commit <= at and not 0 < self.ended <= at


@dataclass(slots=True)
class Name:
    """The versions of one name.

    Attributes
    ----------
    last: the highest number so far. Numbers are never used again, even if the name is deleted.
    keep: how many versions are kept.
    versions: the oldest first.
    aliases: for each alias, the versions that it has named, as (commit, number), the latest last. Number 0 means none.
    listed: the last commit that added or deleted the name.
    """

    last: int = 0
    keep: int = 0
    versions: list[Version] = field(default_factory=list)
    aliases: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    listed: int = 0

    def origins(self) -> dict[str, int]:
        """Return the newest version that jobs of each namespace have stored."""
        return {
            origin: version.number
            for version in self.versions
            if not version.ended
            for origin in version.origins
        }

    def find(self, selector: Selector, at: int = 0) -> Version | None:
        """Return the selected version as of the commit `at`. With 0, return the present one."""
        if isinstance(selector, str):
            named = [number for commit, number in self.aliases.get(selector, ()) if not at or commit <= at]
            selector = named[-1] if named else 0
        for version in reversed(self.versions):
            if (selector is None or version.number == selector) and version.exists(at):
                return version
        return None


class VersionIndex:
    """All named values of a cluster.

    Attributes
    ----------
    commit: the number of the last commit.
    born: the time of the first commit. It identifies the index, because a later cluster may have another one.
    names: by (namespace, name). A deleted name remains while an open snapshot contains one of its versions.
    deleted: the last version number of each deleted name, because version numbers are never used again.
    snapshots: the commit and the client of each open snapshot.
    replaced: objects that were replaced by other objects with the same bytes, as (commit of the change, object, nodes).
        Programs with an older snapshot may still read them.
    released: objects that the versions no longer need, with the nodes that keep them. `ClusterState.apply` adds them to
        the result.
    """

    def __init__(self) -> None:
        self.commit = 1  # 0 stands for the present
        self.born = 0.0
        self.names: dict[tuple[str, str], Name] = {}
        self.deleted: dict[tuple[str, str], int] = {}
        self._sorted: list[tuple[str, str]] = []
        """The keys of `names`, sorted."""
        self.snapshots: dict[int, tuple[int, int]] = {}
        self.last_snapshot = 0
        self.replaced: list[tuple[int, bytes, list[int]]] = []
        self.released: list[tuple[bytes, list[int]]] = []
        self._retained: dict[tuple[str, str], None] = {}
        """The names that have removed versions or aliases, which are kept for open snapshots."""

    def find(self, namespace: str, name: str, selector: Selector = None, at: int = 0) -> Version | None:
        """Return the selected version as of the commit `at`. With 0, return the present one."""
        record = self.names.get((namespace, name))
        return record.find(selector, at) if record is not None else None

    def list_from(self, namespace: str, first: str, at: int = 0) -> Iterator[tuple[str, Version]]:
        """Return the names that are equal to `first` or follow it, sorted, and their newest versions."""
        for position in range(bisect_left(self._sorted, (namespace, first)), len(self._sorted)):
            space, name = self._sorted[position]
            if space != namespace:
                return
            if newest := self.names[space, name].find(None, at):
                yield name, newest

    def list_names(self, namespace: str, prefix: str = "", at: int = 0) -> list[tuple[str, Version]]:
        """Return the names with this prefix, sorted, and their newest versions."""
        return list(takewhile(lambda row: row[0].startswith(prefix), self.list_from(namespace, prefix, at)))

    def last_number(self, namespace: str, name: str) -> int:
        """Return the highest version number that a name has had, or 0."""
        record = self.names.get((namespace, name))
        return record.last if record is not None else self.deleted.get((namespace, name), 0)

    @property
    def has_values(self) -> bool:
        return any(name.versions for name in self.names.values())

    def objects(self) -> dict[bytes, Version]:
        """Return all versions whose value is an object, by its id."""
        return {
            version.object: version
            for name in self.names.values()
            for version in name.versions
            if version.object
        }

    def nodes_of_objects(self) -> dict[bytes, list[int]]:
        """Return the nodes that must keep each object."""
        replaced = {oid: nodes for _commit, oid, nodes in self.replaced}
        return replaced | {oid: version.nodes for oid, version in self.objects().items()}

    def names_of_objects(self) -> dict[bytes, str]:
        """Return a text such as "model (version 3)" for each object."""
        return {
            version.object: f"{name} (version {version.number})"
            for (_namespace, name), record in self.names.items()
            for version in record.versions
        }

    def aliases_of(self, namespace: str, name: str, number: int, at: int = 0) -> list[str]:
        """Return the aliases of a version as of the commit `at`. With 0, return the present ones."""
        aliases = self.names[namespace, name].aliases
        named = {
            alias: [number for commit, number in history if not at or commit <= at]
            for alias, history in aliases.items()
        }
        return [alias for alias, numbers in named.items() if numbers[-1:] == [number]]

    # -- changes ---------------------------------------------------------------------------------------

    def check(
        self,
        namespace: str,
        began: int,
        reads: Iterable[tuple[str, Selector, int]],
        prefixes: Iterable[str],
    ) -> None:
        """Raise Refused if a name or a list of names has changed since the transaction read it.

        Parameters
        ----------
        began: the last commit that the transaction could see.
        reads: name, selector, and the number of the version that was found, or 0.
        prefixes: the prefixes with which names were listed.
        """
        for name, selector, number in reads:
            version = self.find(namespace, name, selector)
            current = version.number if version is not None else 0
            if current != number:
                if not number:
                    text = f"{name!r} already exists, with version {current}"
                elif not current:
                    text = f"version {number} of {name!r} was removed"
                else:
                    text = f"{name!r} is at version {current}, not {number}"
                raise Refused("conflict", text, name=name, version=current)
        for prefix in prefixes:
            for (space, name), record in self.names.items():
                if space == namespace and record.listed > began and name.startswith(prefix):
                    raise Refused("conflict", f"the name {name!r} was added or deleted", name=name, version=0)

    def _record(self, namespace: str, name: str) -> Name:
        """Return the record of a name. Create the record if the name is new or was deleted."""
        key = namespace, name
        if key not in self.names:
            self.names[key] = Name(last=self.deleted.pop(key, 0))
            insort(self._sorted, key)
        return self.names[key]

    def put(
        self, namespace: str, name: str, keep: int, time: float, fields: Mapping[str, Any], members: set[int]
    ) -> int:
        """Add a version, unless the newest one has the same bytes. Return its number.

        keep: how many versions to keep from now on. 0: as before, or the default for a new name.
        members: the nodes of the cluster.
        """
        record = self._record(namespace, name)
        newest = record.find(None)
        record.keep = keep or (record.keep if newest is not None else KEPT_VERSIONS)
        if newest is not None and newest.digest == fields["digest"]:
            self._keep_better(newest, fields, members)
            if (origin := fields["info"].get("origin", "")) not in newest.origins:
                newest.info = {**newest.info, "later_origins": [*newest.origins[1:], origin]}
            return newest.number
        if newest is None:
            record.listed = self.commit
        record.last += 1
        record.versions.append(Version(record.last, self.commit, time, **fields))
        return record.last

    def _keep_better(self, version: Version, fields: Mapping[str, Any], members: set[int]) -> None:
        """Keep one of two equal values: the new one if the old one is lost, is not durable, or has fewer replicas."""

        def rank(oid: bytes, nodes: list[int], durable: bool, replicas: int) -> tuple[bool, bool, int]:
            return not oid or not members.isdisjoint(nodes), durable, replicas

        old = rank(version.object, version.nodes, version.durable, version.replicas)
        if rank(fields["object"], fields["nodes"], fields["durable"], fields["replicas"]) > old:
            self.replace_object(version, fields["object"], fields["nodes"])
            version.value = fields["value"]
            version.durable, version.replicas = fields["durable"], fields["replicas"]
        elif fields["object"]:
            self.released.append((fields["object"], fields["nodes"]))

    def replace_object(self, version: Version, new: bytes, nodes: list[int]) -> None:
        if version.object:
            self.replaced.append((self.commit, version.object, version.nodes))
            self._release_replaced()
        version.object, version.nodes = new, nodes

    def _release_replaced(self) -> None:
        """Release the replaced objects that no snapshot contains."""
        oldest = min((commit for commit, _client in self.snapshots.values()), default=self.commit)
        self.released += [(oid, nodes) for commit, oid, nodes in self.replaced if commit <= oldest]
        self.replaced = [each for each in self.replaced if each[0] > oldest]

    def restore(self, row: Mapping[str, Any], oid: bytes, node: int) -> bool:
        """Add a durable version that a node has found on its disk, as a new object. Return whether it is needed.

        A version of an earlier cluster gets another number if its number is in use.
        """
        record = self._record(row["namespace"], row["name"])
        record.keep = record.keep or row["keep"]
        number = row["number"]
        for version in record.versions:
            if version.digest == row["digest"] and (version.number == number or row["born"] != self.born):
                self.replace_object(version, oid, [node])
                self._restore_aliases(row, record, version)
                return not version.ended
        if row["born"] == self.born and number <= record.last:
            return False  # it was removed while the node was away
        if any(version.number == number for version in record.versions):
            number = record.last + 1
        if record.find(None) is None:
            record.listed = self.commit
        fields = {name: row[name] for name in ("digest", "size", "replicas", "info")}
        version = Version(
            number, self.commit, row["time"], value=None, object=oid, nodes=[node], durable=True, **fields
        )
        record.versions = sorted((*record.versions, version), key=lambda each: each.number)
        record.last = max(record.last, number)
        self._restore_aliases(row, record, version)
        return True

    def _restore_aliases(self, row: Mapping[str, Any], record: Name, version: Version) -> None:
        """Add the aliases that an earlier cluster has stored with a version. Do not replace aliases of this cluster."""
        for alias in row.get("aliases", ()):
            if row["born"] != self.born and record.find(alias) is None:
                self.set_alias(row["namespace"], row["name"], alias, version.number)

    def delete(self, namespace: str, name: str, number: int) -> None:
        """Remove a version. If `number` is 0, remove all versions and aliases."""
        record = self.names[namespace, name]
        for version in record.versions:
            if not version.ended and number in (0, version.number):
                version.ended = self.commit
        for alias, history in record.aliases.items():
            if number in (0, history[-1][1]):
                self.set_alias(namespace, name, alias, 0)
        if record.find(None) is None:
            record.listed = self.commit

    def set_alias(self, namespace: str, name: str, alias: str, number: int) -> None:
        """Let an alias name a version. If `number` is 0, the alias names none."""
        self.names[namespace, name].aliases.setdefault(alias, []).append((self.commit, number))

    def prune(self, namespace: str, name: str) -> None:
        """Remove the versions that are too old, and forget what no snapshot can see."""
        record = self.names[namespace, name]
        aliased = {history[-1][1] for history in record.aliases.values()}
        existing = [version for version in record.versions if not version.ended]
        for version in existing[: -record.keep]:
            if version.number not in aliased:
                version.ended = self.commit
        self._forget((namespace, name))

    def _forget(self, key: tuple[str, str]) -> None:
        record, snapshots = self.names[key], {commit for commit, _client in self.snapshots.values()}
        kept: list[Version] = []
        for version in record.versions:
            if not version.ended or any(map(version.exists, snapshots)):
                kept.append(version)
            elif version.object:
                self.released.append((version.object, version.nodes))
        record.versions = kept
        if not snapshots:
            record.aliases = {alias: each[-1:] for alias, each in record.aliases.items() if each[-1][1]}
        self._retained.pop(key, None)
        if any(version.ended for version in kept) or any(len(each) > 1 for each in record.aliases.values()):
            self._retained[key] = None
        if not kept:
            self.deleted[key] = record.last
            del self.names[key], self._sorted[bisect_left(self._sorted, key)]
            self._retained.pop(key, None)

    # -- snapshots -------------------------------------------------------------------------------------

    def open_snapshot(self, client: int, commit: int = 0) -> int:
        """Open a snapshot of a commit, or of the last one if `commit` is 0. Return the snapshot's number."""
        self.last_snapshot += 1
        self.snapshots[self.last_snapshot] = commit or self.commit, client
        return self.last_snapshot

    def close_snapshots(self, numbers: Iterable[int]) -> None:
        """Close snapshots. Unknown numbers are ignored."""
        closed = [self.snapshots.pop(number) for number in numbers if number in self.snapshots]
        if closed:
            self._release_replaced()
            for key in list(self._retained):
                self._forget(key)

    def snapshots_of(self, client: int = 0, node: int = 0) -> list[int]:
        """Return the open snapshots of a client, or of all clients of a node."""
        return [
            number
            for number, (_commit, owner) in self.snapshots.items()
            if owner == client or node_of(owner) == node
        ]

    # -- snapshots of the whole state ------------------------------------------------------------------

    def to_dict(self) -> dict[str, Any]:
        """Return a copy as plain values."""
        return {
            "commit": self.commit,
            "born": self.born,
            "names": [
                *((*key, asdict(record)) for key, record in self.names.items()),
                *((*key, asdict(Name(last))) for key, last in self.deleted.items()),
            ],
            "snapshots": dict(self.snapshots),
            "last_snapshot": self.last_snapshot,
            "replaced": list(self.replaced),
        }

    @classmethod
    def from_dict(cls, saved: Mapping[str, Any]) -> VersionIndex:
        """Return the index from the result of `to_dict`."""
        index = cls()
        for name in ("commit", "born", "last_snapshot"):
            setattr(index, name, saved[name])
        index.replaced = [tuple(each) for each in saved["replaced"]]
        index.snapshots = {number: tuple(each) for number, each in saved["snapshots"].items()}
        for namespace, name, fields in saved["names"]:
            versions = [Version(**version) for version in fields["versions"]]
            if not versions:
                index.deleted[namespace, name] = fields["last"]
                continue
            index.names[namespace, name] = Name(**{**fields, "versions": versions})
            index._retained[namespace, name] = None
        index._sorted = sorted(index.names)
        return index


# -- commands ------------------------------------------------------------------------------------------


@command()
def commit_versions(
    state: ClusterState,
    client: int,
    namespace: str,
    snapshot: int,
    reads: Sequence[tuple[str, Selector, int]],
    prefixes: Sequence[str],
    puts: Sequence[tuple[str, int, Mapping[str, Any]]],
    deletes: Sequence[tuple[str, int]],
    aliases: Sequence[tuple[str, str, int]],
    time: float,
) -> Result:
    """Commit a transaction, or one change without a transaction.

    Parameters
    ----------
    snapshot: the snapshot of the transaction, or 0. This command always closes the snapshot.
    reads, prefixes: see `VersionIndex.check`.
    puts: name, how many versions to keep, and fields of `Version`.
    deletes: name and version. 0: the whole name.
    aliases: name, alias and version.

    -> {"commit": its number, "versions": {name: number} of the values that were put, "snapshots": numbers}. Errors:
    conflict, unknown_version, snapshot_closed.

    If the names have durable versions, the client must write the change to disk. Until then, two snapshots keep the
    versions from before and after the commit. So the disk always has a complete commit.
    """
    index = state.versions
    began = index.snapshots.get(snapshot, (index.commit, 0))[0]
    if snapshot and snapshot not in index.snapshots:
        raise Refused("snapshot_closed", "the snapshot of the transaction is closed")
    try:
        index.check(namespace, began, reads, prefixes)  # needs the names that only this snapshot contains
    finally:
        index.close_snapshots([snapshot])
    for name, number in (*deletes, *((name, number) for name, _alias, number in aliases)):
        if index.find(namespace, name, number or None) is None:
            if index.find(namespace, name) is None:
                text = f"No value is named {name!r}. rustray.names() lists all names."
            else:
                text = f"{name!r} has no version {number}. rustray.versions({name!r}) lists its versions."
            raise Refused("unknown_version", text, name=name)
    index.commit += 1
    index.born = index.born or time
    changes: list[tuple[Any, ...]] = [*deletes, *puts, *aliases]
    names = dict.fromkeys(change[0] for change in changes)
    is_durable = any(fields["durable"] for _name, _keep, fields in puts) or any(
        version.durable for name in names for version in index.names.get((namespace, name), Name()).versions
    )
    commits = (index.commit - 1, index.commit) if is_durable else ()
    snapshots = [index.open_snapshot(client, commit) for commit in commits]  # before `put` replaces an object
    for name, number in deletes:
        index.delete(namespace, name, number)
    members = state.member_numbers()
    versions = {name: index.put(namespace, name, keep, time, fields, members) for name, keep, fields in puts}
    for name, alias, number in aliases:
        index.set_alias(namespace, name, alias, number)
    for name in names:
        index.prune(namespace, name)
    return {"commit": index.commit, "versions": versions, "snapshots": snapshots}


@command(upkeep=1 / 4)
def place_object(state: ClusterState, object: bytes, nodes: Sequence[int]) -> Result:
    """These nodes keep an object now. -> {}. Errors: unknown_object."""
    version = state.versions.objects().get(object)
    if version is None:
        raise Refused("unknown_object", f"no version needs the object {object.hex()}")
    version.nodes = list(nodes)
    return {}


@command()
def restore_versions(
    state: ClusterState, node: int, rows: Sequence[tuple[bytes, Mapping[str, Any]]], time: float
) -> Result:
    """Add the durable versions that a node has found on its disk.

    A row with the key "object" was written to disk before its commit. Keep this object only if the commit has happened.

    -> {"unneeded": the objects whose versions were removed while the node was away, "unsaved": the names of versions
    that were written before their commit}.
    """
    index = state.versions
    index.commit += 1
    ordered = sorted(
        (row for row in rows if "object" not in row[1]), key=lambda row: (row[1]["time"], row[1]["number"])
    )
    unneeded = [oid for oid, row in ordered if not index.restore(row, oid, node)]
    index.born = index.born or time
    for namespace, name in dict.fromkeys((row["namespace"], row["name"]) for _oid, row in ordered):
        index.prune(namespace, name)
    uncommitted = {row["object"]: oid for oid, row in rows if "object" in row}
    unsaved = []
    for (namespace, name), record in index.names.items() if uncommitted else ():
        for version in record.versions:
            if (oid := uncommitted.pop(version.object, None)) is not None:
                index.replace_object(version, oid, [node])
                unsaved.append((namespace, name))
    return {"unneeded": [*unneeded, *uncommitted.values()], "unsaved": unsaved}


@command(upkeep=1 / 4)
def open_snapshot(state: ClusterState, client: int) -> Result:
    """Open a snapshot for a client. -> {"snapshot": its number, "commit": the last commit that it contains}."""
    return {"snapshot": state.versions.open_snapshot(client), "commit": state.versions.commit}


@command(upkeep=1 / 4)
def close_snapshots(state: ClusterState, snapshots: Sequence[int]) -> Result:
    """Close snapshots. -> {}."""
    state.versions.close_snapshots(snapshots)
    return {}


@command(reads=True)
def read_versions(state: ClusterState) -> Result:
    """Wait until this head has applied all earlier commits. -> {"commit": the last one}."""
    return {"commit": state.versions.commit}
