"""The head after a change of the leader, with a log that refuses commands, and with an unknown query."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import pytest

from rustray.errors import NotCommittedError, error_packing
from rustray.head.commits import LocalLog
from rustray.head.control_plane import Head
from rustray.head.nodes import NODE_TIMEOUT_S, SETTLE_S
from rustray.wire.messages.queries import KvPut
from tests.support import invariants
from tests.support.head import DRIVER, OTHER, Bench


@pytest.fixture
def bench() -> Bench:
    return Bench()


def infeasible_after(event: Callable[[Head], None]) -> list[tuple[Any, ...]]:
    """Return the errors of a class that needs node n2, when a new leader starts without n2 and `event` follows."""
    now, messages, report = [0.0], [], {}
    log = LocalLog()
    for epoch in (1, 2):
        head = Head(lambda: now[0], lambda: now[0], log, epoch, may_grow=True)
        info = {"number": 1} if epoch == 2 else {}
        head.members.on_node_up("n1", {"CPU": 1.0}, {}, info, messages.append, report=report)
        if epoch == 1:
            head.members.on_node_up("n2", {"CPU": 1.0}, {}, {}, lambda _message: None)
            head.receive("n1", ("job_start", DRIVER, {"namespace": "ns", "env": {}}))
            spec = {"name": "f", "resources": {"CPU": 1.0}, "constraint": {"node": "n2"}}
            report.update(
                jobs=[1],
                clients=[(DRIVER, 1)],
                classes=[(b"key", 1, spec, True)],
                demands=[(b"key", DRIVER, 1)],
            )
    now[0] = SETTLE_S + 0.1
    head.tick()
    event(head)
    now[0] = NODE_TIMEOUT_S + 0.1
    head.tick()
    return [message for message in messages if message[0] == "infeasible"]


def test_tasks_for_a_node_are_infeasible_only_if_it_does_not_join_the_new_leader() -> None:
    assert len(infeasible_after(lambda _head: None)) == 1
    back = {"number": 2}
    assert not infeasible_after(
        lambda head: head.members.on_node_up("n2", {"CPU": 1.0}, {}, back, lambda _message: None, report={})
    )


def test_an_unknown_query_is_an_error(bench: Bench) -> None:
    bench.send("query", DRIVER, 3, "weather", ())
    (answer,) = bench.received()
    assert answer[:4] == ("answer", DRIVER, 3, False) and "weather" in str(
        error_packing.unpack_error(answer[4])
    )


class RefusingLog(LocalLog):
    """A log that refuses commands while it has an `error`."""

    error = ""

    def submit(self, op: str, payload: dict[str, Any], then: Callable[[dict[str, Any]], None]) -> None:
        if self.error:
            then({"error": self.error, "message": "not now"})
        else:
            super().submit(op, payload, then)


@pytest.mark.parametrize("error", ["busy", "unknown_outcome"])
def test_refused_commands_are_submitted_again_in_the_same_order(error: str) -> None:
    log, received, acknowledged = RefusingLog(), list[tuple[Any, ...]](), list[int]()
    head = Head(lambda: 1.0, lambda: 1.0, log, may_grow=True)
    head.members.on_node_up("n1", {"CPU": 2.0}, {}, {"number": 0}, received.append)
    log.error = error
    head.receive("n1", ("job_start", DRIVER, {}), "node1.1", lambda: acknowledged.append(1))
    head.receive("n1", ("job_start", OTHER, {}), "node1.2", lambda: acknowledged.append(2))
    head.receive("n1", ("job_end", 1), "node1.3", lambda: acknowledged.append(3))
    head.tick()
    assert not acknowledged and not received
    log.error = ""
    head.tick()
    assert acknowledged == [1, 2, 3]
    assert [message[:3] for message in received] == [
        ("job_started", DRIVER, 1),
        ("job_started", OTHER, 2),
        ("job_ended", 1),
    ]


def test_with_full_disks_new_programs_are_refused_and_others_end_later() -> None:
    log, received, acknowledged = RefusingLog(), list[tuple[Any, ...]](), list[int]()
    head = Head(lambda: 1.0, lambda: 1.0, log, may_grow=True)
    head.members.on_node_up("n1", {"CPU": 2.0}, {}, {"number": 0}, received.append)
    head.receive("n1", ("job_start", DRIVER, {}), "node1.1")
    received.clear()
    log.error = "read_only"
    head.receive("n1", ("job_start", OTHER, {}), "node1.2", lambda: acknowledged.append(2))
    (refused,) = received
    assert refused[:2] == ("job_refused", OTHER) and acknowledged == [2]
    assert isinstance(error_packing.unpack_error(refused[2]), NotCommittedError)
    head.receive("n1", ("job_end", 1), "node1.3", lambda: acknowledged.append(3))
    assert acknowledged == [2]
    log.error = ""
    head.tick()
    assert acknowledged == [2, 3] and received[1:] == [("job_ended", 1)]


def test_a_lost_node_is_removed_when_the_log_accepts_the_command() -> None:
    log, dead = RefusingLog(), list[str]()
    head = Head(lambda: 1.0, lambda: 1.0, log, may_grow=True)
    head.members.on_node_up("n1", {"CPU": 2.0}, {}, {}, lambda _message: None)
    log.error = "read_only"
    head.members.on_node_lost("n1", "it was silent")
    head.members.on_node_up(
        "n1", {"CPU": 2.0}, {}, {}, lambda _m: None, refused=lambda r: dead.append(r["error"])
    )
    assert dead == ["read_only"] and head.state.nodes["n1"].removed is None
    log.error = ""
    head.tick()
    assert head.state.nodes["n1"].removed is not None
    invariants.check(head.scheduler)


def test_a_refused_write_is_an_error() -> None:
    log, answers = RefusingLog(), list[bool]()
    head = Head(lambda: 1.0, lambda: 1.0, log, may_grow=True)
    log.error = "read_only"
    head.queries.ask(KvPut(("ns", b"key", b"value", True), lambda ok, _value: answers.append(ok)))
    assert answers == [False]


SMALL = {
    "digest": b"",
    "size": 1,
    "value": b"1",
    "object": b"",
    "nodes": [],
    "replicas": 1,
    "key": b"",
    "info": {},
}


def test_a_command_that_may_be_applied_is_never_reported_as_not_committed() -> None:
    log, answers = RefusingLog(), list[bool]()
    head = Head(lambda: 1.0, lambda: 1.0, log, may_grow=True)
    log.error = "unknown_outcome"
    head.queries.ask(KvPut(("ns", b"key", b"value", True), lambda ok, _value: answers.append(ok)))
    for error in ("read_only", ""):
        log.error = error
        head.tick()
    assert answers == [True]


@pytest.mark.parametrize("is_written", [False, True])
def test_a_new_leader_finishes_a_durable_commit(is_written: bool) -> None:
    log, received, acknowledged = RefusingLog(), list[tuple[Any, ...]](), list[int]()
    puts = [("a", 0, {**SMALL, "value": None, "object": b"o" * 16, "nodes": [1], "key": b"k" * 16})]
    query = "query", DRIVER, 1, "version_commit", (DRIVER, "", 0, [], [], puts, [], [])

    def lead(epoch: int) -> Head:
        head = Head(lambda: 1.0, lambda: 1.0, log, epoch, may_grow=True)
        head.members.on_node_up("n1", {"CPU": 2.0}, {}, {"number": epoch - 1}, received.append, report={})
        log.error = "read_only" if epoch == 2 else ""
        head.receive("n1", query, "node1.1", lambda: acknowledged.append(epoch))
        log.error = ""
        return head

    first = lead(1)
    ((_op, write),) = received
    assert not acknowledged and log.state.versions.find("", "a") is None
    written = "durable_written", write["number"], "written", "store", ""
    if is_written:
        first.receive("n1", written, "node1.2")  # the node misses the answer
    received.clear()
    lead(2).receive("n1", written, "node1.2")
    assert [message[0] for message in received] == ["durable_write", "answer"][is_written:]
    assert received[-1][3:] == (True, {"commit": 2, "versions": {"a": 1}}) and acknowledged[-1:] == [2]


def test_snapshots_are_read_while_a_commit_is_pending(bench: Bench) -> None:
    bench.send("query", DRIVER, 1, "snapshot_open", (DRIVER, ""))
    ((*_, (_number, commit, names)),) = bench.received()
    assert names == []
    bench.log.held = True
    bench.send("query", OTHER, 2, "version_commit", (OTHER, "", 0, [], [], [("a", 0, SMALL)], [], []))
    bench.send("query", OTHER, 3, "version_find", ("", "a", None))  # it must contain the new version
    bench.send("query", DRIVER, 4, "snapshot_find", ("", "a", None, commit))
    assert bench.received() == [("answer", DRIVER, 4, True, [])]
    bench.log.release()
    assert [(request, bool(found)) for _op, _client, request, _ok, found in bench.received()] == [
        (2, True),
        (3, True),
    ]


def commit_names(bench: Bench, namespace: str, puts: Sequence[str] = (), deletes: Sequence[str] = ()) -> None:
    changes = [(name, 0, SMALL) for name in puts], [(name, 0) for name in deletes], []
    bench.send("query", OTHER, 1, "version_commit", (OTHER, namespace, 0, [], [], *changes))
    assert bench.received()[0][3]


def snapshot_names(bench: Bench) -> tuple[int, list[str] | None]:
    bench.send("query", DRIVER, 2, "snapshot_open", (DRIVER, ""))
    ((*_, (_number, commit, rows)),) = bench.received()
    return commit, None if rows is None else [row["name"] for row in rows]


def test_a_snapshot_contains_its_names_if_its_namespace_has_few(bench: Bench) -> None:
    many = [f"{number:03}" for number in range(300)]
    commit_names(bench, "other", puts=many)
    commit_names(bench, "", puts=many)
    assert snapshot_names(bench)[1] is None
    commit_names(bench, "", deletes=many[1:])
    assert snapshot_names(bench)[1] == ["000"]


def test_a_read_from_a_large_snapshot_also_returns_the_following_names(bench: Bench) -> None:
    many = [f"{number:03}" for number in range(300)]
    commit_names(bench, "", puts=many)
    commit, _names = snapshot_names(bench)
    found = []
    for name, version in (("010", None), ("280", None), ("010", 1), ("010", 2)):
        bench.send("query", DRIVER, 3, "snapshot_find", ("", name, version, commit))
        ((*_, rows),) = bench.received()
        found.append([row["name"] for row in rows])
    assert found == [many[10:74], many[280:], ["010"], []]


def test_commits_of_one_node_do_not_wait_for_each_other(bench: Bench) -> None:
    bench.log.held = True
    for number in range(3):
        bench.send("query", DRIVER, number, "kv_put", ("ns", b"%d" % number, b"", True))
    assert len(bench.log.waiting) == 3
