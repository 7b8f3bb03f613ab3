"""The life of an actor: creation, names, callers, and the end of its creator."""

from __future__ import annotations

import pytest

from rustray.errors import ActorAlreadyExistsError, ActorNotFoundError, InfeasibleError, error_packing
from rustray.head.actors import UNKNOWN_FOR_S
from tests.support.head import DRIVER, OTHER, Bench, dead_causes


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_an_actor_starts_and_its_callers_are_connected(bench: Bench) -> None:
    actor = bench.create()
    bench.send("connect_actor", DRIVER, actor, 0)
    bench.up(actor, 2000)
    assert bench.received() == [("connect_caller", DRIVER, actor)]
    bench.send("connect_actor", OTHER, actor, 0)
    assert bench.received() == [("connect_caller", OTHER, actor)]
    bench.send("query", DRIVER, 9, "actors", ())
    (row,) = bench.received()[0][-1]
    assert (row["state"], row["pid"]) == ("ALIVE", 77)


def test_an_actor_waits_for_its_arguments(bench: Bench) -> None:
    actor = bench.create(complete=False)
    bench.send("connect_actor", OTHER, actor, 0)
    assert bench.received() == []
    bench.send("actor_arguments", actor, b"args", None)
    (start,) = bench.received()
    assert start[0] == "start_actor" and start[4]["args"] == b"args" and start[4]["incarnation"] == 0
    failing = bench.create(complete=False)
    bench.send("actor_failed", failing, b"packed")
    dead = [message for message in bench.received() if message[0] == "actor_dead"]
    assert dead == [("actor_dead", DRIVER, failing, "constructor", b"packed")]
    bench.send("actor_arguments", failing, b"late", None)
    assert bench.received() == []


def test_a_name_is_reserved_until_the_actor_is_dead(bench: Bench) -> None:
    actor, _lease = bench.alive(registered="it")
    bench.create(request=7, registered="it")
    over, (op, client, request, ok, value) = bench.received()
    assert over[0] == "forget_actor" and (op, client, request, ok) == ("answer", DRIVER, 7, False)
    assert isinstance(error_packing.unpack_error(value), ActorAlreadyExistsError)
    bench.create(request=8, registered="it", get_if_exists=True)
    assert bench.received()[1] == ("answer", DRIVER, 8, True, (actor, {"name": "Counter"}))
    bench.send("query", DRIVER, 9, "actor_named", ("it", "ns"))
    assert bench.received()[0][3:] == (True, (actor, {"name": "Counter"}))
    bench.send("kill_actor", actor, True)
    assert "stop_actor" in bench.ops()
    bench.send("query", DRIVER, 10, "actor_named", ("it", "ns"))
    assert isinstance(error_packing.unpack_error(bench.received()[0][-1]), ActorNotFoundError)


def test_the_creator_and_the_callers_are_notified_of_a_death(bench: Bench) -> None:
    actor, lease = bench.alive()
    bench.send("connect_actor", OTHER, actor, 0)
    bench.received()
    bench.exited(actor, lease, text="was killed by signal 9 (SIGKILL)")
    cause = "its worker was killed by signal 9 (SIGKILL)"
    assert dead_causes(bench.received()) == {DRIVER: cause, OTHER: cause}
    bench.send("connect_actor", OTHER, actor, 2000)
    assert dead_causes(bench.received()) == {OTHER: cause}


def test_an_actor_that_ends_itself_can_be_killed_before_it_has_finished(bench: Bench) -> None:
    actor, lease = bench.alive()
    bench.send("actor_ended", actor, "it has called exit_actor()")
    assert "stop_actor" not in bench.ops()
    bench.send("kill_actor", actor, True)
    assert bench.received() == [("stop_actor", actor, False, "it was killed by rustray.kill()")]
    bench.exited(actor, lease)
    assert bench.received() == []


def test_an_actor_without_handles_ends_after_its_calls(bench: Bench) -> None:
    actor, lease = bench.alive(max_restarts=-1)
    bench.send("actor_unreferenced", actor)
    assert ("stop_actor", actor, True, "") in bench.received()
    bench.exited(actor, lease)
    assert bench.received() == []
    lasting, _lease = bench.alive(detached=True)
    bench.send("actor_unreferenced", lasting)
    assert bench.received() == []


def test_actors_end_with_their_creator_except_detached_ones(bench: Bench) -> None:
    bench.driver(OTHER)
    mortal, _lease = bench.alive(2000, client=OTHER, job=2)
    lasting, _lease = bench.alive(2001, client=OTHER, job=2, detached=True, registered="lasting")
    bench.send("client_gone", OTHER)
    bench.send("job_end", 2)
    stopped = [message[1] for message in bench.received() if message[0] == "end_actor"]
    assert stopped == [mortal]
    assert "%%actor --detached" in bench.head.state.actors[mortal].cause
    # The detached actor can still submit tasks and create actors.
    bench.send("class", b"k" * 16, 2, {"name": "f", "resources": {"CPU": 1.0}}, 0)
    bench.send("demand", b"k" * 16, 2001, 1)
    _job, grant = bench.received()
    assert grant[0] == "grant" and grant[3] == 2001
    child, _lease = bench.alive(2002, client=2001, job=2)
    bench.send("kill_actor", lasting, True)
    bench.send("client_gone", 2001)
    assert {message[1] for message in bench.received() if message[0] in ("stop_actor", "end_actor")} == {
        lasting,
        child,
    }
    assert 2 not in bench.head.scheduler.ledger.jobs


def test_an_infeasible_actor_fails_at_once(bench: Bench) -> None:
    actor = bench.create(resources={"CPU": 3.0})
    (_op, client, dead, kind, packed), _stop, _over = bench.received()
    error = error_packing.unpack_error(packed)
    assert (client, dead, kind) == (DRIVER, actor, "error")
    assert isinstance(error, InfeasibleError) and "3 CPU" in str(error)


def test_unknown_actors_are_dead(bench: Bench) -> None:
    bench.send("connect_actor", DRIVER, bytes(16), 0)
    assert bench.received() == []  # the actor may be registered a moment later
    bench.now += UNKNOWN_FOR_S + 1
    bench.head.tick()
    assert "unknown" in dead_causes(bench.received())[DRIVER]
    for message in (("kill_actor", bytes(16), True), ("actor_unreferenced", bytes(16))):
        bench.send(*message)
    assert bench.received() == []


def test_dead_actors_use_no_memory(bench: Bench) -> None:
    for _ in range(20):
        actor, lease = bench.alive()
        bench.send("connect_actor", DRIVER, actor, 0)
        bench.send("kill_actor", actor, True)
        bench.exited(actor, lease)
        bench.received()
    actors, callers = bench.head.actors, bench.head.callers
    assert not actors.specs and not actors._owned.get(DRIVER)
    assert not callers._waiting and not callers._connected and not callers._errors
    assert not bench.head.scheduler.ledger.classes
