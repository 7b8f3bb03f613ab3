"""Scheduling classes at the head: known as long as a client uses them."""

from __future__ import annotations

from typing import Any

from tests.support.head import DRIVER, Bench

SPEC = {"name": "f", "resources": {"CPU": 1.0}}


def two_nodes() -> Bench:
    bench = Bench()
    bench._received["n2"] = []
    bench.head.members.on_node_up("n2", {"CPU": 1.0}, {}, {}, bench._received["n2"].append)
    bench.received(), bench.received("n2")
    return bench


def test_a_class_is_kept_while_a_client_of_any_node_uses_it() -> None:
    bench = two_nodes()
    bench.send("class", b"key", 1, SPEC, DRIVER)
    bench.send("class", b"key", 1, SPEC, 2001, node="n2")
    bench.received("n2")
    bench.send("unused", [b"key"])
    assert bench.head.status.knows(b"key") and not bench.received()
    bench.send("unused", [b"key"], node="n2")
    assert not bench.head.status.knows(b"key")
    assert [bench.received(node) for node in ("n1", "n2")] == [[("unused", [b"key"])]] * 2
    bench.send("class", b"key", 1, SPEC, DRIVER)
    bench.send("demand", b"key", DRIVER, 1)
    assert bench.ops() == ["grant"]


def test_a_class_is_removed_after_its_last_lease() -> None:
    bench = two_nodes()
    bench.send("class", b"key", 1, SPEC, DRIVER)
    bench.send("demand", b"key", DRIVER, 1)
    ((_op, lease, *_),) = (message for message in bench.received() if message[0] == "grant")
    bench.send("unused", [b"key"])
    assert bench.head.status.knows(b"key")
    bench.send("demand", b"key", DRIVER, 0)
    bench.send("returned", lease)
    bench.send("class", b"other", 1, SPEC, DRIVER)
    bench.send("unused", [b"other"])
    assert not bench.head.status.knows(b"key") and not bench.head.status.knows(b"other")


def test_the_last_report_decides_which_nodes_use_a_class() -> None:
    bench = two_nodes()
    bench.send("class", b"key", 1, SPEC, DRIVER)
    bench.send("class", b"old", 1, SPEC, DRIVER)
    numbers: list[Any] = []
    report = {"jobs": [1], "clients": [(DRIVER, 1)], "classes": [(b"key", 1, SPEC, True)]}
    info = {"number": bench.head.nodes.by_name["n1"].number}
    bench.head.members.on_node_up("n1", {"CPU": 1.0}, {}, info, numbers.append, report=report)
    assert bench.head.status.knows(b"key") and not bench.head.status.knows(b"old")
    bench.head.members.on_node_lost("n1", "gone")
    assert not bench.head.status.knows(b"key")
