"""The tasks of one scheduling class at their client: the queue, the demand for workers, and the locality of arguments.

A single task is sent at once by the thread that submits it. If more tasks are waiting, they are sent in batches. A
worker gets as many tasks as it can run in about 5 ms. So hundreds of short tasks cost one system call, and long tasks
wait here until a worker is idle.
"""

from __future__ import annotations

import heapq
from collections import Counter, defaultdict, deque
from collections.abc import Container, Iterable, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any, cast

from rustray._base import logs
from rustray._base.entity import entity
from rustray._base.model.descriptions import Description
from rustray._base.model.ids import NO_NODE, LeaseNumber, NodeNumber, owner_node_of
from rustray._base.wire.messages.client_node import NeedLeases, PrefetchOn
from rustray._base.wire.messages.specs import ClassSpec
from rustray._base.wire.messages.tasks import Stored
from rustray._client import clock
from rustray._client.functions import Code
from rustray._client.records import BLOCK, CLOSED, OPEN, REVOKED, UNKNOWN_BYTES, Entry, Task, TaskMetrics
from rustray._client.warm_ups import is_warm_up, warm_up_for

if TYPE_CHECKING:
    from rustray._client.leases import ClientLease, LeaseManager

WORK_AHEAD_S = 0.005
"""Seconds of expected work that a worker may have."""
MAX_DEPTH = 1024
"""Maximum number of tasks that a worker may have."""
BATCH = 256
"""Number of new tasks after which the submitting thread tries to send them to busy workers."""
BUSY_TASKS = 4
"""If each worker has this number of short tasks, new tasks are collected and sent together."""
MAX_FRAME_BYTES = 1 << 18
MAX_DEMAND = 4096


class SchedulingClass:
    """Tasks with the same function, resources and environment: their queue, and the demand for workers."""

    is_actor = False
    is_internal = False

    def __init__(self, manager: LeaseManager, key: bytes, code: Code, spec: ClassSpec) -> None:
        self._manager = manager
        self._lock = manager.lock
        self.key = key
        self.code = code
        self.name = code.name
        self.is_counted = not code.is_batch
        self.spec = spec
        self.recipes = () if code.is_batch else spec.get("recipes", ())
        """The labels for `warm_ups`. The function of a map arrives only with its batches."""
        self.queue: deque[Task] = deque()
        """The waiting tasks. Any thread may append without the lock. So code that iterates over it uses a copy."""
        self._cancelled = 0
        """Number of cancelled tasks in the queue. They are skipped, and removed when there are many."""
        self._may_collect = 0
        """Number of new tasks that may wait for the next answer of a worker, without a request for more workers."""
        self.demand = 0  # the number of requested leases, including leases in use
        self._max_demand = MAX_DEMAND  # or less, if this process may not open enough files
        self._wanted = 0  # see `want_workers`
        self.run_times = RunTimes()
        self.metrics: dict[str, TaskMetrics] = defaultdict(TaskMetrics)  # by name
        self.is_serial = False
        """Whether it returns its lease right after its task, and prefers the node of the last such class.

        A node takes its most recently used idle worker. So consecutive cells get one worker, with its imports.
        """
        # Only `_client.leases` changes the following attributes.
        self.leases: list[ClientLease] = []
        self.idle: dict[LeaseNumber, ClientLease] = {}  # leases without a task, the longest idle first
        self.warming: set[ClientLease] = set()  # leases whose only task is a warm-up
        self.has_remote_leases = False  # whether another node has granted a lease
        self.false_starts = 0  # workers in a row that have died before they started a task
        self.limiting_memory = 0  # the bytes of one task, once they have limited how many run at once
        self.has_memory_notice = False  # whether the user has seen that memory limits its tasks
        self.has_file_notice = False  # the same for the limit of open files
        self.unused_since = clock.now()

    # -- the queue -------------------------------------------------------------------------------------

    def enqueue(self, task: Task) -> None:
        """Queue a task. It is sent at once if a worker is idle."""
        queue = self.queue
        queue.append(task)
        length = len(queue)
        if length < self._may_collect and not self.idle:
            return
        if self.idle or length % BATCH == 0 or length + len(self.leases) > self.demand < self._max_demand:
            manager = self._manager
            with self._lock:
                if manager.error is not None:
                    if task in queue:  # otherwise it has failed together with all other tasks
                        queue.remove(task)
                        manager.tasks.fail(task, manager.error)
                    return
                if self.leases:
                    self.dispatch()
                self.raise_demand()

    retry = enqueue

    @property
    def queued(self) -> int:
        return max(0, len(self.queue) - self._cancelled)

    def resume(self, task: Task) -> None:
        """Handle the cancellation of a queued task. The caller has the lock."""
        self._cancelled += 1
        queue = self.queue
        while queue and queue[0].cancelled:
            queue.popleft()
            self._cancelled -= 1
        if 2 * self._cancelled >= len(queue):
            self._remove(())
        if 2 * self._needed() <= self.demand:
            self.lower_demand()

    def withdraw(self, tasks: Container[Task]) -> list[Task]:
        """Remove `tasks` from the queue, and return the tasks that were in it. The caller has the lock."""
        removed = self._remove(tasks)
        self.lower_demand()
        return removed

    def _remove(self, tasks: Container[Task]) -> list[Task]:
        queue = self.queue
        removed = []
        for _ in range(len(queue)):  # reuse the deque, because another thread may be appending to it
            task = queue.popleft()
            if task in tasks:
                removed.append(task)
            elif not task.cancelled:
                queue.append(task)
        self._cancelled = 0
        return removed

    def take_all(self) -> list[Task]:
        """Empty the queue and return its tasks, without the cancelled ones. The caller has the lock."""
        queue = self.queue
        tasks = [queue.popleft() for _ in range(len(queue))]  # reuse the deque: see `_remove`
        self._cancelled = self._may_collect = 0
        return [task for task in tasks if not task.cancelled]

    # -- the demand for workers ------------------------------------------------------------------------

    def want_workers(self, count: int) -> None:
        """Request at least `count` leases while tasks wait, because more tasks will follow."""
        if count != self._wanted:
            with self._lock:
                self._wanted = count
                self.lower_demand()
                self.raise_demand()

    def _needed(self) -> int:
        queued = self.queued
        needed = queued + len(self.leases) - len(self.idle)
        if self.warming:  # each of these workers stands for a waiting task
            needed -= min(queued, len(self.warming))
        if not queued:
            return needed
        self._max_demand = min(MAX_DEMAND, self._manager.allowed_leases(self))
        return min(max(needed, self._wanted), self._max_demand)

    def raise_demand(self) -> None:
        """Ask the node for more leases if there are more tasks than leases. The caller has the lock."""
        needed = self._needed()
        manager = self._manager
        if needed > self.demand:
            self.demand = needed
            if self._wanted < needed < self._max_demand:
                # Round up, so that not each new task needs a message.
                self.demand = min(1 << (needed - 1).bit_length(), self._max_demand)
            manager.cache.add(self)
            logs.debug("requesting leases for %s(): %d", self.name, self.demand)
            message = NeedLeases(self.key, self.demand)
            if self.queue and self.queue[0].deps and (places := bytes_by_node(self.queue)) is not None:
                message.near = places
            elif self.is_serial and manager.last_serial_node != NO_NODE:
                message.near = {manager.last_serial_node: 1}
            offers = [target.lowered_demand() for target in manager.idle_classes()]
            manager.send(*filter(None, offers), message)
        if self.queue and not self.leases:
            manager.waiting.add(self)

    def lower_demand(self) -> None:
        """Notify the node if this class needs fewer leases than it has requested. The caller has the lock."""
        if (message := self.lowered_demand()) is not None:
            self._manager.send(message)

    def lowered_demand(self) -> NeedLeases | None:
        """Lower the demand to the present need. Return the message for the node, None if the demand was not higher."""
        if not self.queue and not self.leases:
            self._manager.waiting.discard(self)
        needed = self._needed()
        if needed >= self.demand:
            return None
        self.demand = needed
        if self._needed() > needed:  # another thread has enqueued a task meanwhile
            self.raise_demand()
            return None
        return NeedLeases(self.key, needed)

    # -- sending tasks ---------------------------------------------------------------------------------

    def stop_collecting(self) -> None:
        """Send the collected tasks, or request workers for them. The caller has the lock."""
        self._may_collect = 0
        if self.queue:
            self.dispatch()
            self.raise_demand()

    def dispatch(self) -> None:
        """Send as many tasks as the workers can take, and prefetch arguments of the next tasks.

        The caller has the lock.
        """
        self._send_tasks()
        if not self.queue or not self.leases or not has_big(self.queue[0]):
            return
        if self.has_remote_leases or missing_arguments(self.queue[0], self.leases[0].node):
            leases = Counter(lease.node for lease in self.leases if lease.state not in (REVOKED, CLOSED))
            for node, oids in bind_to_nodes(self.queue, leases).items():
                self._manager.send(PrefetchOn(node, oids))

    def _send_tasks(self) -> None:
        queue = self.queue
        self._may_collect = 0
        share = -(-len(queue) // max(1, len(self.leases)))
        depth = 1 if self.code.is_batch else self.run_times.depth
        cold = self._cold_leases() if self.recipes else {}
        while queue and (lease := self._last_idle(cold)):
            self._send_to(lease, min(depth, max(1, share)))
        if cold:
            self._warm_up(cold)
        if depth == 1 or (self.idle and not queue):
            return
        # Short tasks may also wait at busy workers. The worker with the fewest tasks comes first.
        ready = self.leases
        if cold or self.warming:
            ready = [lease for lease in ready if lease not in cold and lease not in self.warming]
        busy = [(len(lease.in_flight), lease.id, lease) for lease in ready if lease.state is OPEN]
        heapq.heapify(busy)
        while busy:
            load, _id, lease = busy[0]
            if load >= depth or not queue or not lease.accepts(queue[0]):
                if load >= BUSY_TASKS:
                    self._may_collect = BATCH  # an answer comes within milliseconds
                return
            self._send_to(lease, min(depth - load, max(1, share)))
            heapq.heapreplace(busy, (len(lease.in_flight), lease.id, lease))

    def _cold_leases(self) -> dict[ClientLease, set[bytes]]:
        """Return the leases whose workers lack values, each with the labels of these values: see `warm_ups`."""
        used = {label for lease in self.leases for label in lease.labels}.intersection(self.recipes)
        return {lease: used - lease.labels for lease in self.leases if not used <= lease.labels}

    def _warm_up(self, cold: Mapping[ClientLease, set[bytes]]) -> None:
        for lease, labels in cold.items():
            if lease.state is OPEN and not lease.in_flight and len(self.warming) < self.queued:
                lease.warm_up(warm_up_for(self.queue[0], self._manager.next_number(), labels), labels)

    def _last_idle(self, cold: Container[ClientLease]) -> ClientLease | None:
        """Return the open lease that has become idle last. So surplus leases stay idle, and are returned."""
        for lease in reversed(self.idle.values()):
            if lease.state is OPEN and lease not in cold:
                return lease
        return None

    def _send_to(self, lease: ClientLease, count: int) -> None:
        queue = self.queue
        if self.has_remote_leases and has_big(queue[0]):
            bring_forward(queue, lease.node)
            count = 1
        tasks: list[Task] = []
        prefetch: list[bytes] = []
        # An idle worker requests the arguments of its first task at once. Prefetch the arguments of later tasks. For a
        # new lease, prefetch all arguments, because its worker may still be starting.
        starts_later = bool(lease.in_flight) or lease.code is None
        size = 0
        code = lease.code if lease.in_flight else queue[0].target.code  # type: ignore[attr-defined]
        while queue and count > 0 and size < MAX_FRAME_BYTES and queue[0].target.code == code:  # type: ignore[attr-defined]
            task = queue.popleft()
            if task.cancelled:
                self._cancelled -= 1
                continue
            if task.pins and starts_later and task.bound != lease.node and has_big(task):
                prefetch += missing_arguments(task, lease.node)
            starts_later = True
            tasks.append(task)
            size += task.weight
            count -= 1
        if not queue:
            self._cancelled = 0
        if tasks:
            lease.send(tasks)
        if prefetch:
            self._manager.send(PrefetchOn(lease.node, prefetch))

    def why_not_repeat(self, lost: Container[Entry]) -> str:
        return ""

    def metrics_of(self, task: Task) -> TaskMetrics:
        return self.metrics[task.target.name]

    def name_of(self, task: Task) -> str:
        return task.target.name

    def unfinished(self) -> list[Task]:
        sent = (task for lease in self.leases for task in lease.in_flight.values())
        return [task for task in (*tuple(self.queue), *sent) if not (task.ended or is_warm_up(task))]

    def describe(self, task: Task) -> Description:
        lease = cast("ClientLease | None", task.sent_to)
        if lease is None or task.number not in lease.in_flight:
            waiting = (other for other in tuple(self.queue) if not other.cancelled)
            position = next((index for index, other in enumerate(waiting, 1) if other is task), 0)
            details: Description = {
                "class": self.key,
                "state": "queued" if self.leases else "waiting for a lease",
                "position": position,
                "queued": self.queued,
                "leases": len(self.leases),
                "ran_s": min((lease.running_s() for lease in self.leases), default=0.0),
            }
            if self.leases and not any(lease.page.pid for lease in self.leases):
                details |= {"worker": self.leases[0].worker, "pid": 0}  # no worker process has started yet
            return details
        numbers = list(lease.in_flight)
        started = lease.page.started
        behind = numbers.index(task.number)
        details = {"class": self.key, "state": "sent", "worker": lease.worker, "pid": lease.page.pid}
        if started in lease.in_flight:
            behind -= numbers.index(started)
            if behind <= 0:
                details["state"] = "running"
                details["since_s"] = lease.running_s() if lease.oldest == task.number else 0.0
        if details["state"] == "sent":
            details["ran_s"] = lease.running_s()
        revoked = lease.state is REVOKED
        return details | {"behind": max(0, behind), "suspended": lease.suspended, "revoked": revoked}


class Variant:
    """A function with other variables or another name. Its tasks use the queue and the leases of the `shared` class."""

    def __init__(self, shared: SchedulingClass, code: Code) -> None:
        self._shared = shared
        self.code = code
        self.name = code.name

    def __getattr__(self, name: str) -> Any:
        return getattr(self._shared, name)


REPORT_EVERY_S = 0.5
NOTABLE = 0.2
"""The relative change of the mean run time that justifies another report."""


@entity
class RunTimes:
    """The run times of one scheduling class: an estimate for the client, and measurements for the head."""

    estimate: float | None = None  # expected seconds of one task
    depth: int = 1  # number of tasks that a worker may have at a time
    count: int = 0  # tasks since the last report
    seconds: float = 0.0  # their total run time
    _reported: int = 0
    _mean: float = 0.0
    _reported_at: float = float("-inf")

    def expect(self, run_s: float) -> None:
        self.estimate = run_s = max(1e-6, run_s)
        self.depth = max(1, min(MAX_DEPTH, int(WORK_AHEAD_S / run_s)))

    def add(self, count: int, elapsed: float) -> None:
        self.count += count
        self.seconds += elapsed
        run_s = elapsed / count
        estimate = self.estimate
        # A much longer run time replaces the estimate at once, so that no worker gets too many long tasks.
        if estimate is None or run_s > estimate * 4:
            self.expect(run_s)
        else:
            # All tasks have the same weight, so that one delay of a worker does not cause small batches for long.
            self.expect(run_s + 0.75**count * (estimate - run_s))

    def take(self, now: float | None = None) -> tuple[int, float] | None:
        """Return (count, seconds) for a report, and start again from 0. Return None if there is nothing to report.

        With a time `now`, a report is due only when the number of tasks has doubled or the mean has changed by
        `NOTABLE`. Such reports are at least `REPORT_EVERY_S` apart.
        """
        if not self.count:
            return None
        mean = self.seconds / self.count
        if now is not None:
            is_news = self.count >= self._reported or abs(mean - self._mean) > NOTABLE * self._mean
            if now - self._reported_at < REPORT_EVERY_S or not is_news:
                return None
            self._reported_at = now
        report = self.count, self.seconds
        self._mean = mean
        self._reported += self.count
        self.count = 0
        self.seconds = 0.0
        return report


# The locality of large arguments. A task should run on a node that has its arguments. Otherwise they are copied to its
# node before it starts.
#
# If tasks take long, the next task of a lease waits in this process. To copy its arguments in the meantime, the client
# *binds* one of the first tasks to the node of each lease. A bound task usually runs on this node, but not always.

FIRST_TASKS = 16
"""Number of tasks at the front of a queue whose arguments are considered."""


def first_of(queue: Iterable[Task]) -> list[Task]:
    """Return the first tasks of a queue to which other threads may be appending."""
    return list(islice(queue, FIRST_TASKS))  # the interpreter does not switch threads inside this call


def node_with(entry: Entry) -> NodeNumber:
    """Return the number of a node that has a copy, as far as this process knows."""
    return entry.node or owner_node_of(entry.id)


def bytes_by_node(tasks: Iterable[Task]) -> dict[NodeNumber, int] | None:
    """Return the bytes of the first tasks' arguments on each node, by node number. None without arguments."""
    sizes: dict[NodeNumber, int] = {}
    for task in first_of(tasks):
        for _position, entry in task.deps:
            if entry.state == BLOCK:
                size = entry.payload.size if entry.payload is not None else UNKNOWN_BYTES
                node = node_with(entry)
                sizes[node] = sizes.get(node, 0) + size
    return sizes or None


def missing_arguments(task: Task, node: NodeNumber) -> list[bytes]:
    """Return the ids of the large arguments that `node` does not have, as far as this process knows."""
    missing = [
        entry.id for _position, entry in task.deps if entry.state == BLOCK and node_with(entry) != node
    ]
    if isinstance(task.args, Stored) and owner_node_of(task.args.id) != node:
        missing.append(task.args.id)
    return missing


def has_big(task: Task) -> bool:
    """Return whether an argument may be in an object store."""
    return bool(task.deps) or type(task.args) is Stored


def _nearest(task: Task) -> NodeNumber:
    """Return the node that stores the most bytes of the large arguments, or 0 if there are none."""
    sizes = bytes_by_node((task,))
    return max(sizes, key=sizes.__getitem__) if sizes else NO_NODE


def bring_forward(queue: deque[Task], node: NodeNumber) -> None:
    """Move the best task for `node` to the front of the queue.

    The best task is the first one that is bound to the node or has its arguments there. A task that is bound to another
    node is chosen only if there is no such task.
    """
    best = -1
    for index, task in enumerate(first_of(queue)):
        if task.bound == node or _nearest(task) == node:
            if task.bound in (0, node):
                best = index
                break
            if best < 0:
                best = index
    if best > 0:
        task = queue[best]
        del queue[best]
        queue.appendleft(task)


def bind_to_nodes(queue: Iterable[Task], leases: Mapping[NodeNumber, int]) -> dict[NodeNumber, list[bytes]]:
    """Bind one of the first tasks to each lease. Return the ids of the arguments to copy, by node.

    `leases` contains the number of leases by node.
    """
    tasks = [task for task in first_of(queue) if has_big(task)]
    free = Counter(leases)
    for task in tasks:
        if task.bound in leases:
            free[task.bound] -= 1
        else:
            task.bound = NO_NODE
    missing: dict[NodeNumber, list[bytes]] = {}
    # First bind tasks to the nodes that have their arguments. Then bind other tasks to the remaining leases.
    for to_arguments in (True, False):
        for task in tasks:
            if task.bound:
                continue
            node = (
                _nearest(task) if to_arguments else next((node for node in free if free[node] > 0), NO_NODE)
            )
            if free[node] <= 0:
                continue
            task.bound = node
            free[node] -= 1
            if oids := missing_arguments(task, node):
                missing.setdefault(node, []).extend(oids)
    return missing
