"""A message whose handling fails is refused. Later messages are handled as usual."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import pytest

from rustray.errors import OptionError, SessionError, error_packing
from rustray.head.commits import LocalLog
from rustray.head.control_plane import Head
from rustray.wire.schema import ErrorBoundary, FieldError
from tests.support import invariants
from tests.support.head import DRIVER, OTHER, Bench


class LateLog(LocalLog):
    """Commits when the test calls `commit`, as a replicated log commits after a while."""

    def __init__(self) -> None:
        super().__init__()
        self.waiting: list[Callable[[], None]] = []

    def submit(self, op: str, payload: dict[str, Any], then: Callable[[dict[str, Any]], None]) -> None:
        if payload.get("name") == "large":
            self.waiting.append(lambda: then({"error": "bad_payload", "message": "the command is too large"}))
        else:
            self.waiting.append(lambda: LocalLog.submit(self, op, payload, then))

    def commit(self) -> None:
        while self.waiting:
            self.waiting.pop(0)()


class Cluster:
    """A head with one node and a `LateLog`."""

    def __init__(self) -> None:
        self.log = LateLog()
        self.received: list[tuple[Any, ...]] = []
        self.acknowledged: list[int] = []
        self.lead(1)

    def lead(self, epoch: int) -> None:
        self.head = Head(lambda: 1.0, lambda: 1.0, self.log, epoch, may_grow=True)
        self.head.members.on_node_up("n1", {"CPU": 1.0}, {}, {"number": epoch - 1}, self.received.append)
        self.log.commit()

    def send(self, number: int, *message: Any) -> None:
        self.head.receive("n1", message, f"node1.{number}", lambda: self.acknowledged.append(number))


def test_refused_job_does_not_delay_other_jobs() -> None:
    cluster = Cluster()
    cluster.send(1, "job_start", DRIVER, {"env": {}, "name": "large"})
    cluster.send(2, "query", OTHER, 5, "kv_put", ("ns", b"key", b"value", True))
    cluster.send(3, "job_start", OTHER, {"env": {}})
    cluster.log.commit()
    refused, answer, started = cluster.received
    assert refused[:2] == ("job_refused", DRIVER)
    assert isinstance(error_packing.unpack_error(refused[2]), OptionError)
    assert answer == ("answer", OTHER, 5, True, True)
    assert started[:2] == ("job_started", OTHER)
    assert sorted(cluster.acknowledged) == [1, 2, 3]  # so the node does not send them to the next leader


@pytest.mark.parametrize("options", [{"weight": "heavy"}, {"unknown": 1}, 7])
def test_invalid_options_of_a_job_are_not_committed(options: Any) -> None:
    cluster = Cluster()
    cluster.send(1, "job_start", DRIVER, {"env": {}, "options": options})
    cluster.send(2, "job_start", OTHER, {"env": {}})
    cluster.log.commit()
    assert cluster.acknowledged == [1, 2]
    cluster.lead(2)
    invariants.check(cluster.head.scheduler)


def test_new_leader_ignores_invalid_records() -> None:
    cluster = Cluster()
    time = 1.0
    job = {
        "client": DRIVER,
        "name": "",
        "namespace": "",
        "driver_info": b"x",
        "time": time,
        "options": {"weight": "x"},
    }
    group = {"group": bytes(16), "job": 1, "actor": b"", "selectors": [], "strategy": "PACK", "name": ""}
    actor = {"actor": bytes(16), "job": 1, "class_name": "A", "spec": b"junk", "time": time, "name": "A"}
    for op, payload in (
        ("start_job", job),
        (
            "create_group",
            {**group, "bundles": [{"CPU": "1"}], "namespace": "", "detached": False, "time": time},
        ),
        (
            "register_actor",
            {**actor, "namespace": "", "detached": False, "max_restarts": 0, "complete": True},
        ),
    ):
        assert "error" not in cluster.log.state.apply(op, payload)
    cluster.lead(2)
    assert cluster.head.state.actors[bytes(16)].state == "DEAD"
    cluster.send(1, "job_start", OTHER, {"env": {}})
    cluster.log.commit()
    assert cluster.received[-1][:2] == ("job_started", OTHER)


@pytest.mark.parametrize(
    ("message", "answer"),
    [
        (("create_actor", DRIVER, 7, bytes(16), 1, {"resources": 3}), ("answer", DRIVER, 7, False)),
        (("query", DRIVER, 7, "kv_put", (1, 2)), ("answer", DRIVER, 7, False)),
        (
            ("class", b"key", 1, {"name": "f", "resources": {"CPU": "x"}}, DRIVER),
            ("class_refused", DRIVER, b"key"),
        ),
    ],
)
def test_client_of_a_refused_message_receives_a_typed_error(message: Any, answer: Any) -> None:
    bench = Bench()
    bench.send(*message)
    refused = bench.received()[-1]
    assert refused[: len(answer)] == answer
    assert isinstance(error_packing.unpack_error(refused[-1]), OptionError | SessionError)


def test_repeated_failures_do_not_fill_the_log(caplog: pytest.LogCaptureFixture) -> None:
    boundary = ErrorBoundary("node", logging.getLogger("test"))
    with caplog.at_level(logging.INFO):
        for _ in range(1000):
            error = boundary.refuse("client 1", "hold", FieldError("objects: int is not a list"))
    assert len(caplog.records) == 10
    assert isinstance(error, OptionError) and "'hold'" in str(error) and "objects" in str(error)


def test_defect_is_logged_with_its_traceback(caplog: pytest.LogCaptureFixture) -> None:
    boundary = ErrorBoundary("node", logging.getLogger("test"))
    try:
        raise KeyError("lease")
    except KeyError as error:
        refused = boundary.refuse("client 1", "return", error)
    assert caplog.records[0].exc_info is not None
    assert isinstance(refused, SessionError) and "KeyError" in str(refused)
