"""Restarts of actors."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.head import DRIVER, Bench, dead_causes


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_an_actor_restarts_on_a_new_lease(bench: Bench) -> None:
    actor, lease = bench.alive(max_restarts=1, resources={"CPU": 2.0})
    bench.send("connect_actor", DRIVER, actor, 0)
    bench.received()
    bench.send("actor_exited", actor, 2000, "signal", "was killed", 0)
    assert [message[:3] for message in bench.received()] == [("actor_restarting", DRIVER, actor)]
    bench.send("connect_actor", DRIVER, actor, 2000)
    assert bench.ops() == ["actor_restarting"]
    bench.send("returned", lease)
    (start,) = bench.received()
    assert start[0] == "start_actor" and start[1] != lease and start[4]["incarnation"] == 1
    bench.send("actor_ready", actor, 2001, bench.incarnation(actor), 77)
    assert bench.received() == [("connect_caller", DRIVER, actor)]
    bench.exited(actor, start[1], 2001)
    assert dead_causes(bench.received())[DRIVER] == "its worker was killed"


def test_a_client_is_not_connected_to_a_lost_process_again(bench: Bench) -> None:
    """The client may notice the death before the node does."""
    actor, lease = bench.alive(max_restarts=1)
    bench.send("connect_actor", DRIVER, actor, 2000)
    assert bench.received() == []
    bench.exited(actor, lease)
    bench.up(actor, 2001)
    assert bench.received() == [("connect_caller", DRIVER, actor)]


def test_kill_with_and_without_restart(bench: Bench) -> None:
    actor, lease = bench.alive(max_restarts=1)
    bench.send("kill_actor", actor, False)
    assert bench.ops() == ["stop_actor"]
    bench.send("actor_exited", actor, 2000, "killed", "it was killed by rustray.kill()", 0)
    bench.send("returned", lease)
    second = bench.up(actor, 2001)
    bench.send("kill_actor", actor, True)
    messages = bench.received()
    assert dead_causes(messages) == {DRIVER: "it was killed by rustray.kill()"}
    bench.exited(actor, second, 2001)
    assert bench.received() == []


def test_an_actor_that_ends_itself_is_not_stopped_and_not_restarted(bench: Bench) -> None:
    actor, lease = bench.alive(max_restarts=-1)
    bench.send("actor_ended", actor, "it called exit_actor()")
    assert bench.ops() == ["actor_dead", "forget_actor"]
    bench.exited(actor, lease)
    assert bench.received() == []


def crash(bench: Bench, actor: bytes, start: tuple[Any, ...]) -> None:
    """The process that was started dies before its constructor has returned."""
    bench.send("actor_exited", actor, 2000, "exit", "ended", start[4]["incarnation"])
    bench.send("returned", start[1])


def test_the_delay_grows_while_an_actor_keeps_dying(bench: Bench) -> None:
    wakes = bench.wakes
    actor = bench.create(max_restarts=-1)
    (start,) = bench.received()
    crash(bench, actor, start)
    (start,) = bench.received()  # at once
    for pause in (0.1, 0.2, 0.4):
        crash(bench, actor, start)
        assert bench.received() == [] and bench.now + pause in wakes
        bench.now += pause - 0.01
        bench.head.tick()
        assert bench.received() == []
        bench.now += 0.02
        bench.head.tick()
        (start,) = bench.received()
    assert start[0] == "start_actor" and start[4]["incarnation"] == 4
    bench.send("actor_ready", actor, 2001, 4, 77)
    bench.now += 60.0
    bench.exited(actor, start[1], 2001)
    (start,) = bench.received()
    assert start[4]["incarnation"] == 5


def test_an_actor_that_is_killed_during_its_delay_does_not_start(bench: Bench) -> None:
    actor = bench.create(max_restarts=-1)
    for _ in range(2):
        (start,) = bench.received()
        crash(bench, actor, start)
    bench.send("kill_actor", actor, True)
    assert "start_actor" not in bench.ops()
    bench.now += 60.0
    bench.head.tick()
    assert bench.ops() == [] and not bench.head.scheduler.ledger.classes


def test_an_actor_restarts_after_its_node_has_reported_the_end_of_the_last_process(bench: Bench) -> None:
    there: list[tuple[Any, ...]] = []

    def join(**report: Any) -> None:
        bench.head.members.on_node_up("n2", {"CPU": 1.0}, {}, {}, there.append, report=report)

    def starts() -> list[int]:
        """Return the incarnations that the head has started since the previous call, on both nodes."""
        messages = [*there, *bench.received()]
        there.clear()
        return [message[4]["incarnation"] for message in messages if message[0] == "start_actor"]

    join()
    constraint = {"node": "n2", "soft": True}
    actor = bench.create(max_restarts=2, resources={"CPU": 1.0}, constraint=constraint)
    assert starts() == [0]
    # The actor has died. The connection was lost before the node could report that.
    join(exits=[(actor, 0)])
    assert starts() == []
    bench.send("actor_exited", actor, 2000, "exit", "ended", 0, node="n2")
    assert starts() == [1] and bench.head.state.actors[actor].restarts == 1
    # The command to start it was lost, and is sent again.
    join()
    assert starts() == [1] and bench.head.state.actors[actor].restarts == 1
    # A lost node will not report anything.
    join(exits=[(actor, 1)])
    assert starts() == []
    bench.head.members.on_node_lost("n2", "it is lost")
    assert starts() == [1] and bench.head.state.actors[actor].restarts == 1
