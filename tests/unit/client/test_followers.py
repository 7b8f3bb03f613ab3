"""Tasks that are sent to the worker that computes their missing arguments."""

from __future__ import annotations

import contextlib
import pickle
import random
from collections import Counter, deque
from collections.abc import Iterator
from typing import Any

import pytest

from rustray.client.cancellation import Stop
from rustray.client.records import CANCELLED, ERROR, FAILED, FINISHED, SENT, VALUE, WAITING, Task
from rustray.client.task_queue import TINY_S
from rustray.errors.error_packing import pack_error
from rustray.model.ids import ClientNumber
from rustray.wire.messages.client_node import TasksWithdrawn
from rustray.wire.messages.tasks import (
    Call,
    CancelTask,
    Failure,
    Pickled,
    ReturnTasks,
    RunTasks,
    TaskAnswer,
    TasksDone,
    TasksReturned,
    TaskWaits,
)
from rustray.worker.channel import Channel
from tests.support import seeds
from tests.support.leases import Bench, Worker, nothing, numbers
from tests.support.task_invariants import check_session

FAILURE = Failure(pack_error(ValueError("no"), "f"))


@pytest.fixture
def bench() -> Iterator[Bench]:
    with contextlib.closing(Bench()) as made:
        yield made


def submit(bench: Bench, *sources: Task, retries: int = 1, retry_on: bool = False, limit: Any = None) -> Task:
    args = tuple(next(ref for ref in bench.refs if ref._entry is task.entries[0]) for task in sources)
    ref = bench.session.tasks.submit(bench.target, "", args, {}, 1, retries, retry_on, nothing, limit=limit)
    bench.refs.append(ref)
    return ref._entry.task


def measured(bench: Bench, seconds: float = 1e-5) -> Worker:
    """Return an idle worker whose first task took `seconds`."""
    worker, first = bench.worker(), bench.submit()
    worker.received()
    worker.answer(*numbers(first), seconds=seconds)
    return worker


def calls(worker: Worker) -> list[Call]:
    return [call for one in worker.connection.receive() if isinstance(one, RunTasks) for call in one.calls]


def test_a_chain_is_sent_before_its_first_result(bench: Bench) -> None:
    worker = measured(bench)
    first = submit(bench)
    second = submit(bench, first)
    third = submit(bench, first, second)
    assert [call.earlier for call in calls(worker)] == [
        None,
        {0: first.number},
        {0: first.number, 1: second.number},
    ]
    worker.answer(first.number, second.number, third.number)
    assert third.state is FINISHED and not bench.session.tasks.arguments.waiting


def test_a_chain_that_waits_follows_as_soon_as_its_run_time_is_known(bench: Bench) -> None:
    chain = [submit(bench)]
    for _ in range(9):
        chain.append(submit(bench, chain[-1]))
    worker = bench.worker()
    assert worker.received() == [chain[0].number]
    worker.answer(chain[0].number, seconds=1e-5)
    assert worker.received() == [task.number for task in chain[1:]]


@pytest.mark.parametrize(("seconds", "ahead"), [(TINY_S / 2, 3), (TINY_S * 2, 1), (1.0, 0)])
def test_only_tiny_dependants_of_one_task_share_its_worker(bench: Bench, seconds: float, ahead: int) -> None:
    measured(bench, seconds)
    first = submit(bench)
    dependants = [submit(bench, first) for _ in range(3)]
    assert [task.state for task in dependants] == [SENT] * ahead + [WAITING] * (3 - ahead)


def test_a_task_with_arguments_on_two_workers_follows_the_slower_one(bench: Bench) -> None:
    one, other = measured(bench), bench.worker()
    first, second = submit(bench), submit(bench)
    both = submit(bench, first, second)
    assert both.state is WAITING
    one.answer(first.number)
    assert [call.earlier for call in calls(other)] == [None, {1: second.number}]


def test_a_task_with_a_limit_waits(bench: Bench) -> None:
    measured(bench)
    limit = bench.session.tasks.limit_of(nothing, 1)
    assert submit(bench, submit(bench, limit=limit), limit=limit).state is WAITING


def test_a_follower_fails_with_its_argument(bench: Bench) -> None:
    worker = measured(bench)
    first = submit(bench)
    second = submit(bench, first)
    worker.send(TasksDone([TaskAnswer(first.number, FAILURE)], 0.0), TasksReturned([second.number]))
    assert second.state is FAILED and second.entries[0].payload == FAILURE.error


def test_the_follower_of_a_dead_worker_waits_and_keeps_its_retries(bench: Bench) -> None:
    worker = measured(bench)
    first = submit(bench)
    second = submit(bench, first, retries=0)
    worker.start(first.number)
    worker.die()
    other = bench.worker()
    assert second.state is WAITING and other.received() == [first.number]
    other.answer(first.number)
    assert other.received() == [second.number]


def test_an_answer_that_overtakes_the_answer_for_its_argument_does_not_count(bench: Bench) -> None:
    worker = measured(bench)
    first = submit(bench)
    second = submit(bench, first)
    third = submit(bench, second)
    bench.leases.on_withdrawn(TasksWithdrawn(worker.lease, third.number, [TaskAnswer(second.number, b"")]))
    assert second.state is WAITING


def test_a_stop_cancels_the_followers(bench: Bench) -> None:
    worker = measured(bench)
    first = submit(bench)
    second = submit(bench, first)
    Stop(bench.session, [second]).interrupt()
    worker.send(TasksReturned([second.number]))
    assert (first.state, second.state) == (SENT, CANCELLED)


class Runner:
    """A worker whose results differ in each run. It completes the arguments with the code of a real worker."""

    def __init__(self, bench: Bench, runs: dict[bytes, list[bytes]]) -> None:
        self.end, self.runs, self.queue = bench.worker(), runs, deque[Call]()
        self.channel = Channel(1, ClientNumber(1), self.end.connection, self.end.page, {}, None)

    def receive(self) -> None:
        for message in self.end.connection.receive():
            if isinstance(message, RunTasks):
                self.queue += message.calls
            elif isinstance(message, ReturnTasks | CancelTask):
                self.give_back()

    def give_back(self) -> None:
        self.channel.send(TasksReturned([self.queue.popleft().number for _ in range(len(self.queue))]))

    def run(self, kind: str) -> None:
        call = self.queue.popleft()
        if call.earlier and not self.channel.complete(call):
            self.channel.send(TasksReturned([call.number]))
            return
        self.channel.begin(call.number)
        result = pickle.dumps(len(self.runs))
        self.runs[result] = [dep.value for dep in sorted(call.deps, key=lambda dep: dep.place)]
        answer = TaskAnswer(call.number, FAILURE if kind == "fail" else result)
        self.channel.recent.append(answer)
        self.channel.answer(answer, 1e-5)


@pytest.mark.parametrize("seed", seeds(60, quick=4))
def test_each_result_is_based_on_the_published_arguments_after_random_events(bench: Bench, seed: int) -> None:
    rng, runs, events = random.Random(seed), {}, Counter[str]()
    runners, sources = [Runner(bench, runs)], dict[Task, list[Task]]()

    def happen(event: str) -> None:
        runner = rng.choice(runners)
        runner.receive()
        if event == "submit":
            usable = [task for task in list(sources)[-4:] if not (task.cancelled or task.state is FAILED)]
            chosen = rng.sample(usable, min(len(usable), rng.choice((0, 1, 1, 1, 2))))
            sources[submit(bench, *chosen, retries=rng.choice((0, 2, -1)), retry_on=rng.random() < 0.7)] = (
                chosen
            )
        elif event in ("run", "fail") and runner.queue:
            runner.run(event)
        elif event == "flush":
            runner.channel.flush()
        elif event == "block":
            runner.give_back()
            runner.channel.send(TaskWaits(True), TaskWaits(False))
        elif event == "cancel" and sources:
            bench.session.tasks.cancel(rng.choice(list(sources)[-8:]), False, True)
        elif event == "lease" and len(runners) < 3:
            runners.append(Runner(bench, runs))
        elif event == "die":
            runners.remove(runner)
            runner.end.connection.close()
            bench.leases.on_lease_lost(
                runner.end.lease, "signal", "ended", None, runner.end.page.progress()[1]
            )
            runners.append(Runner(bench, runs))
        bench.turn()
        bench.to_node.receive()
        check_session(bench.session, sources)

    events.update(submit=20, run=24, flush=8, fail=2, block=1, cancel=1, lease=1, die=1)
    for event in rng.choices(list(events.elements()), k=250):
        happen(event)
    for _ in range(10_000):
        if all(task.ended for task in sources):
            break
        happen(rng.choice(("run", "flush")))
    assert all(task.ended for task in sources) and any(task.is_follower for task in sources)
    for task, chosen in sources.items():
        if task.entries[0].state == VALUE:
            assert runs[task.entries[0].payload] == [source.entries[0].payload for source in chosen]
        elif any(source.entries[0].state == ERROR for source in chosen):
            assert task.state in (FAILED, CANCELLED)


@pytest.mark.parametrize("outcome", [FAILURE, Pickled(b"", (), (b"ref",)), None])
def test_a_worker_passes_on_only_small_values_without_refs(bench: Bench, outcome: Any) -> None:
    channel = Runner(bench, {}).channel
    channel.recent.append(TaskAnswer(1 if outcome else 7, outcome or b""))
    assert not channel.complete(Call(2, earlier={0: 1}))
