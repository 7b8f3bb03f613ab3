"""Answers queries about named values, and decides which nodes keep their objects."""

from __future__ import annotations

import itertools
import math
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from rustray.errors import (
    ConflictError,
    DurableStoreError,
    NotCommittedError,
    ObjectNotFoundError,
    OutcomeUnknownError,
    RustRayError,
    error_packing,
)
from rustray.head import version_commands
from rustray.head.commits import Part, Shared, refusal
from rustray.head.durable_stores import DurableStores
from rustray.head.queries import Answer
from rustray.head.versions import Name, Selector, Version, new_change
from rustray.model.ids import node_client, node_of, owner_node_of

WAIT_S = 2.0
"""Maximum time that a query waits for a new version. The client then repeats the query, perhaps to another head."""
SENT_NAMES = 256
"""Maximum number of names that a client receives when it opens a snapshot. It reads them without further queries."""
FOLLOWING_NAMES = 64
"""Number of names that a client receives when it reads one name of a larger snapshot."""
SENT_VALUES_BYTES = 64 << 10
"""Maximum size of the small values that one list of names contains."""


class VersionQueries(Part):
    """The named values of the cluster, on the leading head. `wire.messages.QUESTIONS` describes the queries."""

    def __init__(self, shared: Shared, objects: NamedObjects, durable: DurableStores) -> None:
        super().__init__(shared)
        self.objects = objects
        self._durable = durable
        self._watched_commit = 0
        self._waiting: list[tuple[float, Callable[[], bool], Answer]] = []
        """Clients that wait for a version: deadline, function that answers if the version exists, and client."""

    # -- changes ---------------------------------------------------------------------------------------

    def ask_version_commit(self, answer: Answer, client: int, namespace: str, *fields: Any) -> None:
        """Commit a change. For the arguments see `versions.Change`."""
        change = new_change(namespace, self._wall(), *fields)
        change["node"] = node_of(client)

        def done(result: dict[str, Any]) -> None:
            if "error" in result:
                needed = self._state.versions.nodes_of_objects()  # an unknown outcome may be a commit
                objects = [(put["object"], put["nodes"]) for _name, _keep, put in change["puts"]]
                self.objects.release([(oid, nodes) for oid, nodes in objects if oid and oid not in needed])
            _answer(answer, result, lambda: {name: result[name] for name in ("commit", "versions")})

        self._durable.commit(change, done)

    def wake_watchers(self) -> None:
        """Answer the clients that wait for a version that exists now."""
        if self._watched_commit != self._state.versions.commit:
            self._watched_commit = self._state.versions.commit
            self._waiting = [each for each in self._waiting if not each[1]()]

    def _check_stores(self) -> None:
        """Raise DurableStoreError if a store cannot be read. An answer could then lack names or versions."""
        for problem in self._state.durable.problems.values():
            raise DurableStoreError(problem)

    def ask_snapshot_open(self, answer: Answer, client: int, namespace: str) -> None:
        def done(result: dict[str, Any]) -> None:
            _answer(answer, result, lambda: (result["snapshot"], result["commit"], names(result["commit"])))
            if "snapshot" in result and self._state.durable.problems:
                self._commits.submit(version_commands.close_snapshots([result["snapshot"]]))

        def names(commit: int) -> list[dict[str, Any]] | None:
            self._check_stores()
            found = list(
                itertools.islice(self._state.versions.list_from(namespace, "", commit), SENT_NAMES + 1)
            )
            return self._rows(found, SENT_VALUES_BYTES) if len(found) <= SENT_NAMES else None

        self._commits.submit(version_commands.open_snapshot(client), done)

    def ask_snapshot_close(self, answer: Answer, snapshot: int) -> None:
        self._commits.submit(
            version_commands.close_snapshots([snapshot]), lambda result: _answer(answer, result, lambda: None)
        )

    def on_client_gone(self, client: int) -> None:
        """A client has ended. Close its snapshots."""
        if snapshots := self._state.versions.snapshots_of(client):
            self._commits.submit(version_commands.close_snapshots(snapshots))

    # -- reads -----------------------------------------------------------------------------------------

    def _read(self, answer: Answer, read: Callable[[], Any]) -> None:
        """Answer with `read()` after all earlier changes."""
        self._commits.submit(
            version_commands.read_versions(), lambda result: _answer(answer, result, read), retry_on=()
        )

    def ask_version_find(self, answer: Answer, namespace: str, name: str, version: Selector) -> None:
        def find() -> dict[str, Any] | None:
            found = self._state.versions.find(namespace, name, version)
            if found is None or found.key:
                self._check_stores()
            return self._rows([(name, found)])[0] if found is not None else None

        self._read(answer, find)

    def ask_version_names(self, answer: Answer, namespace: str, prefix: str) -> None:
        def find() -> list[dict[str, Any]]:
            self._check_stores()
            index = self._state.versions
            return [
                {**row, "origins": index.names[namespace, row["name"]].origins()}
                for row in self._rows(index.list_names(namespace, prefix), 0)
            ]

        self._read(answer, find)

    def ask_version_copies(self, answer: Answer, namespace: str, names: list[str]) -> None:
        def find() -> list[tuple[bool, int]]:
            newest = [self._state.versions.find(namespace, name) for name in names]
            if any(each is None for each in newest):
                self._check_stores()  # the name may be durable
            found = [each for each in newest if each is not None]
            # A transaction may move a value to a new name, so a new name is as safe as all others.
            safest = any(each.key for each in found), max((each.replicas for each in found), default=1)
            return [(bool(each.key), each.replicas) if each is not None else safest for each in newest]

        if self._durable.open_reports:
            self._read(answer, find)
        else:
            _answer(answer, {}, find)

    def snapshot_find(
        self, namespace: str, name: str, version: Selector, commit: int
    ) -> list[dict[str, Any]]:
        index = self._state.versions
        if version is None:
            found = list(itertools.islice(index.list_from(namespace, name, commit), FOLLOWING_NAMES))
        else:
            selected = index.find(namespace, name, version, commit)
            found = [(name, selected)] if selected is not None else []
        return self._rows(found, SENT_VALUES_BYTES)

    def snapshot_names(self, namespace: str, prefix: str, commit: int) -> list[dict[str, Any]]:
        names = self._state.versions.list_names(namespace, prefix, commit)
        return self._rows(names, SENT_VALUES_BYTES)

    def ask_version_list(self, answer: Answer, namespace: str, name: str) -> None:
        def find() -> list[dict[str, Any]]:
            self._check_stores()
            record = self._state.versions.names.get((namespace, name))
            if record is None:
                return []
            return [
                {**row, "aliases": self._state.versions.aliases_of(namespace, name, row["version"])}
                for row in self._rows([(name, each) for each in record.versions if not each.ended], 0)
            ]

        self._read(answer, find)

    def ask_version_wait(self, answer: Answer, namespace: str, name: str, first: int) -> None:
        def look() -> bool:
            last = self._state.versions.last_number(namespace, name)
            if last < first:
                return False
            record = self._state.versions.names.get((namespace, name), Name())
            later = [each for each in record.versions if not each.ended and each.number >= first]
            answer(True, (last, self._rows([(name, version) for version in later])))
            return True

        if self._state.durable.problems and self._state.versions.find(namespace, name) is None:
            _answer(answer, {}, self._check_stores)
        elif not look():
            deadline = self._now() + WAIT_S
            self._waiting.append((deadline, look, answer))
            self._wake_at(deadline)

    def tick(self, now: float) -> None:
        """Answer the clients that have waited long enough."""
        self.objects.tick(now)
        for deadline, _look, answer in self._waiting:
            if now >= deadline:
                answer(True, (0, []))
        self._waiting = [each for each in self._waiting if now < each[0]]

    def _rows(
        self, named: Iterable[tuple[str, Version]], values_bytes: float = math.inf
    ) -> list[dict[str, Any]]:
        """Describe versions for a client. If their small values are larger than `values_bytes` together, omit some."""
        members = self._state.member_numbers()
        rows = []
        for name, version in named:
            # A durable value is loaded again, instead of waiting for a node that may be lost.
            nodes = [
                node for node in version.nodes if node in (self._nodes.by_number if version.key else members)
            ]
            if version.value is not None:
                values_bytes -= version.size
            rows.append(
                {
                    "name": name,
                    "version": version.number,
                    "time": version.time,
                    "size": version.size,
                    "value": version.value if values_bytes >= 0 else None,
                    "object": version.object,
                    "nodes": nodes,
                    "copies": len(nodes) if version.value is None else None,
                    "key": version.key,
                    "durable": bool(version.key),
                    "replicas": version.replicas,
                    "info": version.info,
                }
            )
        return rows


Objects = list[tuple[bytes, list[int]]]
"""Objects, and the nodes that keep each of them."""


@dataclass(slots=True)
class _Copying:
    """An object that nodes are copying. `then` receives all nodes that keep it."""

    nodes: list[int]
    missing: set[int]
    then: Callable[[list[int]], None]


CHECK_S = 1.0
"""Seconds between two searches for objects with too few copies."""
MAX_COPYING = 8
"""Maximum number of objects that are copied at the same time to replace lost copies."""


class NamedObjects(Part):
    """Decides which nodes keep the objects of named values."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._copying: dict[bytes, _Copying] = {}
        self._draining: set[int] = set()
        self._backups: dict[int, set[bytes]] = {}
        """For each node, the objects of other nodes that it keeps if their owner node is lost."""
        self._next_check = 0.0

    def ask_version_copy(
        self, answer: Answer, oid: bytes, nodes: list[int], replicas: int, preferred: list[int], keep: bool
    ) -> None:
        self._copy(oid, nodes, replicas, lambda nodes: answer(True, nodes), keep, preferred)

    def on_replicate(self, _node: str, oid: bytes, nodes: list[int], replicas: int) -> None:
        """An object without a name needs more copies, or the list of nodes with a copy has changed.

        Its owner node counts the copies. The nodes with a copy also keep it if the owner node is lost.
        """
        for node in nodes[:replicas]:
            if node != owner_node_of(oid) and oid not in self._backups.get(node, ()):
                self._nodes.to_client(node_client(node), ("copy", oid, False))
        # A node reports a new copy to the head and to the owner node. The second report may still be on its way.
        reported = [node for node, oids in self._backups.items() if oid in oids and node not in nodes]
        self._copy(oid, nodes + reported, replicas, lambda _nodes: None, keep=False)

    def _copy(
        self,
        oid: bytes,
        nodes: list[int],
        replicas: int,
        then: Callable[[list[int]], None],
        keep: bool = True,
        preferred: Sequence[int] = (),
    ) -> None:
        """Copy an object to more nodes, first to the preferred ones. If there are too few nodes, use all."""
        if (copying := self._copying.get(oid)) is not None:
            copying.then = then  # the request was repeated
            return
        others = self._usable_nodes() - set(nodes)
        candidates = [node for node in preferred if node in others]
        candidates += random.sample(sorted(others.difference(preferred)), len(others.difference(preferred)))
        targets = candidates[: max(0, replicas - len(nodes))]
        if not targets:
            then(nodes)
            return
        self._copying[oid] = _Copying(list(nodes), set(targets), then)
        for node in targets:
            self._nodes.to_client(node_client(node), ("copy", oid, keep))

    def _usable_nodes(self) -> set[int]:
        return {
            link.number for link in self._nodes.by_name.values() if not link.info.get("gateway")
        } - self._draining

    def on_copied(self, node: str, oid: bytes, ok: bool) -> None:
        number, copying = self._nodes.by_name[node].number, self._copying.get(oid)
        if copying is not None and number in copying.missing:
            copying.missing.discard(number)
            if ok:
                copying.nodes.append(number)
            self._finish(oid, copying)

    def _finish(self, oid: bytes, copying: _Copying) -> None:
        if not copying.missing:
            del self._copying[oid]
            copying.then(copying.nodes)

    def ask_version_abandon(self, answer: Answer, objects: Objects) -> None:
        self.release(objects)
        answer(True, None)

    def on_draining(self, node: str) -> None:
        """The node will leave. Other nodes copy its objects."""
        self._draining.add(self._nodes.by_name[node].number)

    def tick(self, now: float) -> None:
        """Replace lost copies."""
        connected = set(self._nodes.by_number)
        for oid, copying in list(self._copying.items()):
            if not copying.missing <= connected:
                copying.missing &= connected
                self._finish(oid, copying)
        for number in self._backups.keys() - connected:
            del self._backups[number]
        if now < self._next_check:
            return
        self._next_check = now + CHECK_S
        self._draining &= connected
        usable = self._usable_nodes()
        if not usable:
            for node in self._draining:  # no other node can copy its objects, so it does not wait
                objects = self._state.versions.objects().items()
                self.release([(oid, [node]) for oid, version in objects if node in version.nodes], False)
            return
        for oid, version in self._state.versions.objects().items():
            if len(self._copying) >= MAX_COPYING:
                break
            nodes = [node for node in version.nodes if node in usable]
            is_missing = len(nodes) < min(version.replicas, len(usable))
            if is_missing and not connected.isdisjoint(version.nodes) and oid not in self._copying:
                self._copy(oid, nodes, version.replicas, partial(self._place, oid, list(version.nodes)))

    def _place(self, oid: bytes, before: list[int], nodes: list[int]) -> None:
        """Other nodes keep an object now."""

        def placed(result: dict[str, Any]) -> None:
            if "error" not in result:
                self.release([(oid, [node for node in before if node not in nodes])])

        if nodes and set(nodes) != set(before):
            self._commits.submit_own(version_commands.place_object(oid, nodes), placed)

    def release(self, objects: Iterable[tuple[bytes, list[int]]], is_removed: bool = True) -> None:
        """Nodes can forget these objects: their versions were removed, or other nodes keep them now."""
        by_node: dict[int, list[bytes]] = {}
        for oid, nodes in objects:
            owner = self._nodes.by_number.get(owner_node_of(oid))
            # A gateway keeps the objects of its program too, although no version lists it.
            gateway = [owner.number] if owner is not None and owner.info.get("gateway") else []
            for node in (*nodes, *gateway):
                by_node.setdefault(node, []).append(oid)
        for node, oids in by_node.items():
            self._nodes.to_client(node_client(node), ("unkeep", oids, is_removed))

    def on_kept(self, node: str, objects: list[bytes]) -> None:
        """A node asks which objects it must keep. All earlier changes from this node are committed."""
        needed = self._state.durable.queued_objects() | self._state.versions.nodes_of_objects()
        number = self._nodes.by_name[node].number
        settled = [oid for oid in objects if oid not in self._copying]
        removed = [oid for oid in settled if oid not in needed]
        elsewhere = [oid for oid in settled if oid in needed and number not in needed[oid]]
        self._nodes.to_node(node, ("unkeep", removed, True))
        self._nodes.to_node(node, ("unkeep", elsewhere, False))

    def on_backups(self, node: str, oids: list[bytes], exist: bool) -> None:
        backups = self._backups.setdefault(self._nodes.by_name[node].number, set())
        (backups.update if exist else backups.difference_update)(oids)

    def on_locate(self, node: str, oid: bytes) -> None:
        """A node needs an object whose owner node is lost.

        Other nodes may have copies because of `replicas=`, or because it is the object of a named value. Otherwise, a
        named value may contain its ref. The nodes with a copy of that value also have the object.
        """
        objects = self._state.versions.objects()
        versions = [objects[oid]] if oid in objects else objects.values()
        nodes = {
            number: None
            for version in versions
            if oid in objects or version.info.get("has_refs")
            for number in version.nodes
            if number in self._nodes.by_number
        }
        backups = [
            number
            for number, oids in self._backups.items()
            if oid in oids and number in self._nodes.by_number
        ]
        self._nodes.to_node(node, ("located", oid, list(dict.fromkeys([*backups, *nodes]))))


def _answer(answer: Answer, result: dict[str, Any], value: Callable[[], Any]) -> None:
    if "error" in result:
        answer(False, error_packing.pack_system_error(_error(result)))
        return
    try:
        found = value()
    except DurableStoreError as error:
        answer(False, error_packing.pack_system_error(error))
    else:
        answer(True, found)


def _error(result: dict[str, Any]) -> RustRayError:
    """Return the error for the client whose command was refused."""
    match result["error"]:
        case "conflict":
            return ConflictError(
                f"Nothing was written: {result['message']}. Read the values again and repeat the change, or use "
                "rustray.transact().",
                name=result["name"],
            )
        case "unknown_version":
            return ObjectNotFoundError(result["message"])
        case "not_written":
            return NotCommittedError(f"The change was not committed. {result['message']}")
        case "outcome_unknown":
            return OutcomeUnknownError(
                f"The outcome of the change is unknown: {result['message']}. Read the values before you repeat it."
            )
        case _:
            return refusal("The named values could not be read or changed", result)
