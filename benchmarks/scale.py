"""Measures how many decisions per second the scheduler of a head makes, in clusters of different sizes.

    python benchmarks/scale.py [--quick]

The scheduler is real. Drivers and nodes are simulated, with a simulated clock. Only the processor time of the scheduler
is measured. Each cluster has 100 jobs, and 10 scheduling classes for each node. A node has 16 CPUs. The loads are:

- long queues: all CPUs are in use, and thousands of classes wait. The scheduler grants each returned lease again.
- many short functions: each class runs 10 tasks (100 in the last run) within seconds. The scheduler grants and revokes
  leases, and suspends and resumes workers.

A decision is a granted or revoked lease, a suspended or resumed worker, or a task that returns to its queue.
"""

from __future__ import annotations

import argparse
import gc
import random
import resource
import time
from collections import Counter, deque
from dataclasses import dataclass, field
from heapq import heappop, heappush

from report import table

from rustray._base.model.ids import ClientNumber, JobNumber, LeaseNumber
from rustray._base.model.resources import Resources
from rustray._cluster.deploy.daemon import GC_THRESHOLDS
from rustray._cluster.scheduler import events
from rustray._cluster.scheduler.core import Scheduler
from rustray._cluster.scheduler.events import Action, Grant, Resume, Revoke, Suspend

SLOTS = 16
CLASSES_A_NODE = 10
TASKS_A_CLASS = 100
TASKS_OF_GROWTH = 10
TURNOVERS = 100_000
HEADER = [
    "load",
    "nodes",
    "classes",
    "tasks",
    "decisions",
    "suspended",
    "µs per decision",
    "decisions/s",
    "peak memory, MiB",
]
SIZES = (100, 1000, 4000)
FULL = 1000
JOBS = 100
LATENCY_S = 0.001
"""Simulated time until a decision of the scheduler has an effect, in seconds."""
TICK_S = 0.1
MAX_DEMAND = 4096


@dataclass(slots=True)
class Driver:
    """The driver of one scheduling class, with its queue and its last demand."""

    key: bytes
    client: int
    run_s: float
    queued: int
    running: int = 0
    asked: int = 0
    held: set[int] = field(default_factory=set)


@dataclass(slots=True)
class Worker:
    """A worker with a lease. `ends` is the end of its task. `left` is the remaining run time while it is suspended."""

    driver: Driver
    node: str
    busy: bool = False
    revoked: bool = False
    ends: float = 0.0
    left: float = -1.0  # negative while the worker is not suspended


class Cluster:
    """Simulated nodes and drivers, and their clock."""

    def __init__(self, nodes: int, classes: int, tasks: int, seed: int = 1) -> None:
        self.random = random.Random(seed)
        self.scheduler = Scheduler()
        self.now = 0.0
        self.spent = 0.0
        self.decisions: Counter[str] = Counter()
        self.events = 0
        self.done = 0
        self.tasks = tasks
        self.workers: dict[int, Worker] = {}
        self.drivers: dict[int, Driver] = {}
        self._agenda: list[tuple[float, int, str, int]] = []
        self._numbered = 0
        for node in range(nodes):
            self.step(events.NodeAdded(f"n{node}", Resources.of(CPU=SLOTS)))
        shapes = [Resources.of(CPU=1)] * 8 + [Resources.of(CPU=2), Resources.of(CPU=0.5)]
        for n in range(classes):
            key = b"c%d" % n
            request = self.random.choice(shapes)
            self.step(events.ClassAdded(key, JobNumber(n % JOBS), key.decode(), request))
            run_s = min(2.0, self.random.lognormvariate(-3.0, 1.2))
            self.drivers[n] = Driver(key, n, run_s, tasks // classes)
            self.at(self.random.random() * 2.0, "submit", n)
        self.at(TICK_S, "tick", 0)

    def at(self, when: float, what: str, which: int) -> None:
        self._numbered += 1
        heappush(self._agenda, (when, self._numbered, what, which))

    def run(self) -> None:
        while self.done < self.tasks:
            self.now, _, what, which = heappop(self._agenda)
            getattr(self, "_on_" + what)(which)

    def step(self, event: events.Event) -> None:
        start = time.thread_time()
        actions = self.scheduler.step(event, self.now)
        self.spent += time.thread_time() - start
        self.events += 1
        for action in actions:
            self._obey(action)

    def _obey(self, action: Action) -> None:
        self.decisions[type(action).__name__] += 1
        if isinstance(action, Grant):
            driver = self.drivers[action.client]
            self.workers[action.lease] = Worker(driver, action.node)
            driver.held.add(action.lease)
            self.at(self.now + LATENCY_S, "granted", action.lease)
        elif isinstance(action, Revoke):
            self.at(self.now + LATENCY_S, "revoke", action.lease)
        elif isinstance(action, Suspend):
            self.at(self.now + LATENCY_S, "suspend", action.lease)
        elif isinstance(action, Resume):
            self.at(self.now + LATENCY_S, "resume", action.lease)

    def _on_tick(self, _which: int) -> None:
        self.step(events.Tick())
        self.at(self.now + TICK_S, "tick", 0)

    def _on_submit(self, client: int) -> None:
        self._ask(self.drivers[client])

    def _ask(self, driver: Driver) -> None:
        """Send the driver's demand. Like a real driver, it rounds a growing demand up to a power of two."""
        wanted = driver.queued + driver.running
        if driver.queued and wanted > driver.asked:
            driver.asked = min(1 << (wanted - 1).bit_length(), MAX_DEMAND)
        elif not driver.queued and driver.asked > driver.running:
            driver.asked = driver.running
        else:
            return
        self.step(events.DemandChanged(driver.key, ClientNumber(driver.client), driver.asked))

    def _on_granted(self, lease: int) -> None:
        self._next_task(lease, self.workers[lease])

    def _next_task(self, lease: int, worker: Worker) -> None:
        driver = worker.driver
        if worker.revoked or not driver.queued:
            if worker.revoked:
                self._return(lease, worker)
            self._ask(driver)
            return
        driver.queued -= 1
        driver.running += 1
        worker.busy = True
        worker.ends = self.now + driver.run_s * self.random.uniform(0.8, 1.2)
        self.at(worker.ends, "task_over", lease)

    def _on_task_over(self, lease: int) -> None:
        worker = self.workers.get(lease)
        if worker is None or not worker.busy or worker.left >= 0 or self.now < worker.ends:
            return
        worker.busy = False
        worker.driver.running -= 1
        self.done += 1
        self._next_task(lease, worker)

    def _on_revoke(self, lease: int) -> None:
        worker = self.workers.get(lease)
        if worker is not None:
            worker.revoked = True
            if not worker.busy:
                self._return(lease, worker)

    def _return(self, lease: int, worker: Worker) -> None:
        del self.workers[lease]
        worker.driver.held.discard(lease)
        self.step(events.LeaseReturned(LeaseNumber(lease)))

    def _on_suspend(self, lease: int) -> None:
        worker = self.workers.get(lease)
        if worker is not None and worker.busy:
            worker.left = max(0.0, worker.ends - self.now)
            self.step(events.LeaseSuspended(LeaseNumber(lease)))

    def _on_resume(self, lease: int) -> None:
        worker = self.workers.get(lease)
        if worker is not None and worker.left >= 0:
            worker.ends = self.now + worker.left
            worker.left = -1.0
            self.at(worker.ends, "task_over", lease)
            self.step(events.LeaseResumed(LeaseNumber(lease)))


def storm(nodes: int, tasks: int) -> dict[str, float]:
    """Run the load "many short functions"."""
    cluster = Cluster(nodes, nodes * CLASSES_A_NODE, tasks)
    cluster.run()
    return {
        "nodes": nodes,
        "tasks": tasks,
        "decisions": sum(cluster.decisions.values()),
        "suspensions": cluster.decisions["Suspend"],
        "spent": cluster.spent,
    }


def turnover(nodes: int, rounds: int) -> dict[str, float]:
    """Run the load "long queues": fill the cluster, then return the oldest lease again and again."""
    scheduler = Scheduler()
    leases: deque[int] = deque()
    classes = nodes * CLASSES_A_NODE
    for node in range(nodes):
        scheduler.step(events.NodeAdded(f"n{node}", Resources.of(CPU=SLOTS)), 0.0)
    for n in range(classes):
        key = b"c%d" % n
        scheduler.step(
            events.ClassAdded(key, JobNumber(n % JOBS), key.decode(), Resources.of(CPU=1), predicted=60.0),
            0.0,
        )
        for action in scheduler.step(events.DemandChanged(key, ClientNumber(n), TASKS_A_CLASS), 0.0):
            if isinstance(action, Grant):
                leases.append(action.lease)
    spent, granted, now = 0.0, 0, 0.0
    for begun in range(0, rounds, 1000):
        start = time.thread_time()
        for _ in range(min(1000, rounds - begun)):
            now += 1e-5
            for action in scheduler.step(events.LeaseReturned(LeaseNumber(leases.popleft())), now):
                if isinstance(action, Grant):
                    leases.append(action.lease)
                    granted += 1
        spent += time.thread_time() - start
    return {"nodes": nodes, "tasks": classes * TASKS_A_CLASS, "decisions": granted, "spent": spent}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true", help="a tenth of the work")
    quick = parser.parse_args().quick
    gc.set_threshold(*GC_THRESHOLDS)  # as in a head
    share = 10 if quick else 1
    rows = [HEADER]
    for nodes in SIZES:
        rows.append(row("long queues", turnover(nodes, TURNOVERS // share)))
    for nodes, tasks in [*((nodes, TASKS_OF_GROWTH) for nodes in SIZES), (FULL, TASKS_A_CLASS)]:
        found = storm(nodes, nodes * CLASSES_A_NODE * max(1, tasks // share))
        rows.append(row("many short functions", found))
    print(table(rows[0], rows[1:]))


def row(load: str, found: dict[str, float]) -> list[str]:
    return [
        load,
        f"{found['nodes']:,}",
        f"{found['nodes'] * CLASSES_A_NODE:,}",
        f"{found['tasks']:,}",
        f"{found['decisions']:,}",
        f"{found.get('suspensions', 0):,}",
        f"{1e6 * found['spent'] / found['decisions']:.1f}",
        f"{found['decisions'] / found['spent']:,.0f}",
        f"{resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024:,.0f}",
    ]


if __name__ == "__main__":
    main()
