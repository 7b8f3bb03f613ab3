"""Sends a task to a worker before its arguments are ready, if this worker computes all missing arguments.

Such a task is a *follower*. It has the same scheduling class as the tasks that it follows. So the steps of a chain run
one after another, and none of them waits for a round trip to this process.

- A follower is SENT although `Task.missing` is not 0. Its call names the earlier tasks, whose results the worker keeps.
- The worker returns a follower unstarted unless these results are small values. So errors, retries and large results
  take the usual way. Like each sent task, a follower also comes back if its worker blocks, is slow, or dies.
- A follower that has come back is WAITING again, and is not sent ahead a second time.
- The answer of a follower counts only after the answers of the earlier tasks. Otherwise it could be based on a result
  that was lost, and that differs in the next run.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import TYPE_CHECKING, cast

from rustray.client.records import CLOSED, ERROR, OPEN, PENDING, WAITING, Task
from rustray.wire.messages.tasks import KEPT_ANSWERS

if TYPE_CHECKING:
    from rustray.client.leases import ClientLease, LeaseManager

MAX_REFS = 16
"""A task with more refs as arguments is no follower, because all of them are examined whenever one becomes ready."""
TINY_S = 0.0002
"""Shorter tasks end sooner on one worker than on two, if each step needs a round trip. Longer tasks follow only the
last task of a worker, so that several dependants of one task run in parallel."""


class Followers:
    """The possible followers of one scheduling class. Used under the session's lock."""

    def __init__(self, manager: LeaseManager) -> None:
        self._manager = manager
        self.candidates: dict[ClientLease, deque[Task]] = {}
        """For each lease, the tasks that wait for one of its tasks, and have not been examined since it was sent."""
        self.is_useful = True  # False while the tasks have large results or fail

    def add(self, task: Task) -> ClientLease | None:
        """Note which task a WAITING task waits for. Return the lease of that task if it was sent."""
        if task.limit is not None or type(task.returns) is not int or len(task.deps) > MAX_REFS:
            return None
        last = None
        for _place, entry in task.deps:
            if entry.state == PENDING:
                source = entry.task
                if source is None or source.target is not task.target:
                    return None
                if last is None or source.number > last.number:  # probably the last one to be sent
                    last = source
        if last is None:
            return None
        if last.sent_to is None:
            last.dependants = last.dependants or []
            last.dependants.append(task)
            return None
        lease = cast("ClientLease", last.sent_to)
        self.candidates.setdefault(lease, deque()).append(task)
        return lease

    def on_sent(self, task: Task, lease: ClientLease) -> None:
        dependants, task.dependants = task.dependants or (), None
        self.candidates.setdefault(lease, deque()).extend(dependants)

    def send(self, max_bytes: int) -> None:
        """Send each lease the followers for which it has room."""
        for lease, candidates in list(self.candidates.items()):
            if lease.in_flight and lease.state is OPEN and self.is_useful and not lease.target.queue:
                lease.send(self._take(lease, candidates, max_bytes))
            if not candidates or not lease.in_flight or lease.state is CLOSED:
                del self.candidates[lease]

    def _take(self, lease: ClientLease, candidates: deque[Task], max_bytes: int) -> Iterator[Task]:
        """Yield the candidates that can follow. The caller adds each one to the lease before it takes the next."""
        in_flight, run_times = lease.in_flight, lease.target.run_times
        depth, is_tiny = min(run_times.depth, KEPT_ANSWERS), (run_times.estimate or TINY_S) < TINY_S
        waiting = self._manager.tasks.arguments.waiting
        while candidates and len(in_flight) < depth and max_bytes > 0:
            task = candidates.popleft()
            if task.state is not WAITING or task.is_follower or not task.missing:
                continue
            follows = is_tiny
            for _place, entry in task.deps:
                if entry.state == PENDING:
                    source = entry.task
                    if source is None or source.number not in in_flight or source.returns != 1:
                        break
                    follows = follows or source.number == next(reversed(in_flight))
                elif entry.state == ERROR:
                    break
            else:
                if follows:
                    del waiting[task.number]
                    task.is_follower = True
                    max_bytes -= task.weight
                    yield task
