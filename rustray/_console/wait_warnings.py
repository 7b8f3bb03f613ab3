"""Warnings for callers whose wait may never end. Each warning is one line in the cell or task that waits.

`get` prints a warning

- after half a second if no node has the required resources, or a workspace holds them,
- again whenever Slurm has a new reason why that node has not started,
- after 3 seconds if the cluster has no leading head, or a gateway waits for ssh,
- after 10 seconds if other jobs or actors hold the required resources.

The warnings add no work to submitting tasks or waiting for them. The session's regular tick checks the waiting callers.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING

from rustray._base.advice import advise
from rustray._base.model.descriptions import Description
from rustray._base.text import text_of
from rustray._base.wire.messages.queries import CompleteDescription
from rustray._client import clock
from rustray._console import cells

if TYPE_CHECKING:
    from rustray._client.records import Task
    from rustray._client.session import Session

HELD_S = 10.0
"""Seconds after which a warning names the tasks and actors that hold the resources."""
INFEASIBLE_S = 0.5
HEAD_LOST_S = 3.0
"""Longer than the election of a new leader takes."""
LAUNCH_S = 2.0
"""Seconds between two queries about a task that waits for the node of a launcher."""

Write = Callable[[str], None]


class WaitWarnings:
    """Watches one session.

    Parameters
    ----------
    write
        Prints a line.
    waits
        Returns whether a caller waits for objects. Default: whether any thread of this process does.
    place
        Returns an id of the waiting cell or task, or None if there is none. Each place gets one warning.
    """

    def __init__(
        self,
        session: Session,
        write: Write,
        waits: Callable[[], bool] | None = None,
        place: Callable[[], Hashable] = cells.running_cell,
    ) -> None:
        self._session = session
        self._write = write
        self._waits = waits
        self._place = place
        self._waiting_since: float | None = None
        self._stuck_since: dict[bytes, float] = {}
        """For each class or actor, the time when its tasks were first seen without a worker."""
        self._queries: set[tuple[bytes, Hashable, float]] = set()
        """The queries that were sent to the head: class or actor, place, and the seconds of waiting."""
        self._ask_again: dict[bytes, float] = {}
        """When to repeat the query about each class or actor that waits for a launcher."""
        self._warned: set[tuple[object, Hashable]] = set()
        """The subjects of the warnings in the present place."""
        self._last_place: Hashable = None
        session.head.on_wait.append(self.on_head_wait)

    def tick(self, now: float) -> None:
        """Look for callers that have waited for too long. `now` is in monotonic seconds."""
        session = self._session
        if not (session.reactor.is_waited_for if self._waits is None else self._waits()):
            self._waiting_since = None
            return
        if self._waiting_since is None:
            self._waiting_since = now
        place = self._place()
        if place != self._last_place:
            self._last_place = place
            self._queries.clear()
            self._warned.clear()
        with session.objects.lock:
            stuck = {task.target.key: task for task in session.backend.without_worker()}
        self._stuck_since = {key: self._stuck_since.get(key, now) for key in stuck}
        if (stuck and session.head.lost_since is not None) or session.head.link_problem:
            self.on_head_wait(now, self._waiting_since)
            return
        for key in [key for key, due in self._ask_again.items() if due <= now]:
            del self._ask_again[key]
            self._queries.discard((key, place, INFEASIBLE_S))
        for after_s in (INFEASIBLE_S, HELD_S):
            for key, since in self._stuck_since.items():
                query = (key, place, after_s)
                if now - max(since, self._waiting_since) >= after_s and query not in self._queries:
                    self._queries.add(query)
                    self._ask(key, stuck[key], after_s, now)
                    return

    def on_head_wait(self, now: float, since: float) -> None:
        head = self._session.head
        if head.lost_since is not None and now - max(head.lost_since, since) >= HEAD_LOST_S:
            text = (
                f"{head.text(now)}. Running tasks continue. New tasks and actors start once there is a head"
            )
            self._warn((head.lost_since, head.link_problem), head.link_problem or text)

    def _ask(self, key: bytes, task: Task, after_s: float, now: float) -> None:
        """Ask the head why a task has not started, without waiting for the answer."""
        session = self._session
        with session.objects.lock:
            details = session.describer.of_task(task)
        session.requests.query_soon(
            CompleteDescription(details), lambda full: self._on_answer(key, full, after_s, now)
        )

    def _on_answer(self, key: bytes, details: Description, after_s: float, now: float) -> None:
        # A job that starts normally gets one line. Its number and its expected start may change without a new line.
        news: set[object] = set()
        for launch in details.get("lease", {}).get("launches", ()):
            self._ask_again[key] = now + LAUNCH_S
            news.add(launch.problem)
            news |= {
                (node.reason, not node.start)
                for node in launch.nodes
                if node.state == "pending" and node.reason
            }
        cannot_start = details.get("delayed") or details.get("lease", {}).get("state") == "infeasible"
        may_not_end = needs_warning(details, self._session.info.get("job", 0))
        if may_not_end and any("workspace" in row for row in details["lease"].get("holders", ())):
            cannot_start = True
        if cannot_start or (after_s == HELD_S and may_not_end):
            waited = "" if cannot_start else f"get() has been waiting for {after_s:g} s. "
            # A cell or task prints one such warning. Other callers print one per class, actor or reason of a delay.
            subject = (details.get("delayed") or key) if self._place() is None else "tasks"
            self._warn(
                (subject, frozenset(news)),
                f"{waited}{text_of(details).rstrip('.')}. See rustray.explain(ref)",
            )

    def _warn(self, subject: object, text: str) -> None:
        place = self._place()
        if (subject, place) not in self._warned:
            self._warned.add((subject, place))
            advise(f"{text}.", write=self._write)


def needs_warning(details: Description, job: int) -> bool:
    """Return whether a task of `job` may wait forever. `details` is the head's description of the task.

    The wait may never end if every holder of the missing resources is one of these:

    - an actor, because it keeps its resources
    - a task of another job
    - a task that another process of this job has submitted, if more than CPUs are missing. That task may be waiting
      for this task, and a waiting task lends only its CPUs.
    """
    lease = details.get("lease", {})
    only_cpus = not lease.get("missing", {}).keys() - {"CPU"}
    return lease.get("state") == "waiting" and all(
        row["pinned"] or (row["client"] != details.get("client") and not (only_cpus and row["job"] == job))
        for row in lease.get("holders", ())
    )


def attach(
    session: Session,
    waits: Callable[[], bool] | None = None,
    place: Callable[[], Hashable] = cells.running_cell,
) -> None:
    """Watch a session and print its warnings in the running cell, or else on standard error. See `WaitWarnings`."""

    def write(line: str) -> None:
        cells.writer()("stderr", line)

    warnings = WaitWarnings(session, write, waits, place)
    session.on_tick.append(lambda: warnings.tick(clock.now()))
