"""The removal of a node or placement group that an actor needs."""

from __future__ import annotations

from typing import Any

import pytest

from rustray.errors import InfeasibleError, error_packing
from tests.support.head import DRIVER, Bench, dead_causes

G = b"g" * 16
EVICTED = "was stopped because its placement group was removed"


@pytest.fixture
def bench() -> Bench:
    bench = Bench(n1={"CPU": 2.0}, n2={"CPU": 1.0})
    spec = {
        "bundles": [{"CPU": 2.0}],
        "selectors": [],
        "strategy": "PACK",
        "name": "",
        "namespace": "ns",
        "detached": False,
        "actor": b"",
    }
    bench.send("query", DRIVER, 7, "group_create", (G, 1, spec))
    bench.received()
    return bench


def in_group(bench: Bench, **more: Any) -> bytes:
    return bench.create(resources={"CPU": 1.0}, constraint={"group": G}, **more)


def remove_group(bench: Bench) -> list[tuple[Any, ...]]:
    bench.send("query", DRIVER, 8, "group_remove", (G,))
    return [message for message in bench.received() if message[0] == "evict"]


@pytest.mark.parametrize("max_restarts", [0, 1, -1])
@pytest.mark.parametrize("slow", [False, True])
def test_an_actor_dies_with_its_group(bench: Bench, max_restarts: int, slow: bool) -> None:
    actor = in_group(bench, max_restarts=max_restarts)
    lease = bench.up(actor, 2000)
    assert [message[1] for message in remove_group(bench)] == [lease]
    bench.log.held = slow  # then the lease returns before the actor is dead
    bench.send("actor_exited", actor, 2000, "evicted", EVICTED, 0)
    bench.send("returned", lease)
    assert not slow or bench.received() == []
    bench.log.release()
    messages = bench.received()
    assert [message[3] for message in messages if message[0] == "actor_dead"] == ["text"]
    cause = dead_causes(messages)[DRIVER]
    assert cause.startswith(f"its worker {EVICTED}")
    assert ("it cannot be started again: placement group" in cause) == bool(max_restarts)
    assert "start_actor" not in [message[0] for message in messages]
    assert bench.head.state.actors[actor].state == "DEAD"
    assert not bench.head.scheduler.ledger.classes


def test_an_actor_with_a_restart_delay_dies_with_its_group(bench: Bench) -> None:
    actor = in_group(bench, max_restarts=-1)
    for worker in (2000, 2001):
        bench.exited(actor, bench.up(actor, worker), worker)
    assert remove_group(bench) == []  # no node knows the postponed lease
    bench.now += 60.0
    bench.head.tick()
    assert bench.received() == [] and bench.head.state.actors[actor].state == "DEAD"
    assert "cannot be started again" in bench.head.state.actors[actor].cause
    assert bench.head.status.available()["CPU"] == 3


def test_an_actor_that_was_never_alive_is_infeasible(bench: Bench) -> None:
    remove_group(bench)
    in_group(bench)
    ((_op, _client, _actor, kind, packed),) = [m for m in bench.received() if m[0] == "actor_dead"]
    assert kind == "error" and isinstance(error_packing.unpack_error(packed), InfeasibleError)


@pytest.mark.parametrize("max_restarts", [0, -1])
def test_an_actor_dies_with_the_node_that_it_needs(bench: Bench, max_restarts: int) -> None:
    actor = bench.create(resources={"CPU": 1.0}, constraint={"node": "n2"}, max_restarts=max_restarts)
    (start,) = [message for message in bench.received("n2") if message[0] == "start_actor"]
    bench.send("actor_ready", actor, 2000, 0, 77, node="n2")
    assert start[2] == actor
    bench.head.members.on_node_lost("n2", "no message for 3.0 s")
    messages = bench.received()
    assert [message[3] for message in messages if message[0] == "actor_dead"] == ["text"]
    cause = dead_causes(messages)[DRIVER]
    assert "no message for 3.0 s" in cause
    assert ("it cannot be started again: there is no node n2" in cause) == bool(max_restarts)
