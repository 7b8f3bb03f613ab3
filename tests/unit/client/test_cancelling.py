"""Stopped tasks are counted as dropped, interrupted or killed."""

from __future__ import annotations

import contextlib
import threading
from types import SimpleNamespace
from typing import Any

from rustray.client.cancellation import Stop, Stopped
from rustray.client.records import ERROR, Entry, Task
from tests.support.leases import Bench


class Lease:
    def __init__(self, started: int = 0) -> None:
        self.page = SimpleNamespace(started=started)


class World:
    """Tasks of a class with some leases. `cancelled` has the calls of `cancel`: task number, and whether with force."""

    def __init__(self, *leases: Lease) -> None:
        self.target = SimpleNamespace(
            kind="function",
            leases=list(leases),
            is_running=lambda task: task.sent_to.page.started == task.number,
        )
        self.cancelled: list[tuple[int, bool]] = []
        self.session: Any = SimpleNamespace(
            objects=SimpleNamespace(lock=threading.RLock()),
            reactor=SimpleNamespace(shield=contextlib.nullcontext()),
            tasks=SimpleNamespace(
                cancel=self._cancel, take_from_queues=lambda _tasks: [], drop=lambda _tasks: None
            ),
        )

    def task(self, number: int, where: Lease | None = None) -> Task:
        task = Task(number, self.target, b"", b"", 1, 0, None)
        task.sent_to = where
        task.entries = (Entry(bytes(16), True, task),)
        return task

    def _cancel(self, task: Task, force: bool, _recursive: bool) -> None:
        self.cancelled.append((task.number, force))
        if task.sent_to is None:
            end(task)


def end(task: Task) -> None:
    task.sent_to = None
    task.entries[0].settle(ERROR, b"")


def test_task_that_its_worker_drops_counts_as_not_started() -> None:
    lease = Lease(started=1)
    world = World(lease)
    first, behind = world.task(1, lease), world.task(2, lease)
    stop = Stop(world.session, [first, behind])
    stop.interrupt()
    end(behind)
    stop.kill()
    assert world.cancelled == [(1, False), (2, False), (1, True)]
    world.target.leases.remove(lease)  # the page of a removed lease is closed
    end(first)
    assert stop.outcome() == Stopped(dropped=1, killed=1)


def test_waiting_tasks_are_dropped_before_running_ones_are_interrupted() -> None:
    bench = Bench()
    try:
        tasks = [entry.task for entry in bench.submit(5)]
        worker = bench.worker()
        assert worker.received() == [tasks[0].number]
        worker.start(tasks[0].number)
        interrupt = bench.target.interrupt

        def ends_at_once(task: Task, force: bool, recursive: bool) -> None:
            interrupt(task, force, recursive)
            worker.answer(task.number)

        bench.target.interrupt = ends_at_once  # type: ignore[method-assign]
        stop = Stop(bench.session, tasks)
        stop.interrupt()
        assert worker.received() == []
        assert stop.outcome() == Stopped(dropped=4, interrupted=1)
        assert bench.target.queued == 0 and bench.target.metrics.cancelled == 4
    finally:
        bench.close()
