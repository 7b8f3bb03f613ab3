"""Checks what happens to calls when their caller or their actor ends: the table in docs/tasks-and-actors.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rustray._client.records import Task
from rustray._cluster.head import state_records
from rustray._cluster.head.control_plane import Head

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster
    from tests.simulation.workers import SimulatedWorker

HAND_OVER_S = 0.3
"""A caller needs this time to hand over a call. The manual allows a second."""
NOTICE_S = 1.0
"""Workers notice the end of a caller within this time, unless there are faults."""

Key = tuple[int, int]
"""The client and the number of a task."""


class Ends:
    """The calls of one run, and the ends of their callers."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._calls: dict[Key, tuple[bytes, float]] = {}
        """The actor of each call, and the time of its submission."""
        self._started: set[Key] = set()
        self._last: dict[tuple[SimulatedWorker, int], int] = {}
        """The call that each process of an actor has started last, by caller."""
        self._ended: dict[int, float] = {}

    def on_submitted(self, client: int, task: Task) -> None:
        if task.target.is_actor:
            self._calls[client, task.number] = task.target.key, self._cluster.clock.now

    def on_caller_ended(self, client: int) -> None:
        self._ended.setdefault(client, self._cluster.clock.now)

    def on_started(self, worker: SimulatedWorker, client: int, number: int) -> None:
        """Calls keep their order, and plain tasks end with their owner."""
        cluster = self._cluster
        self._started.add((client, number))
        if worker.actor is not None:
            if number <= self._last.get((worker, client), 0) and cluster.calm:
                cluster.fail(f"call {client:x}:{number} started after a later call of its caller")
            self._last[worker, client] = number
        elif cluster.calm and cluster.clock.now > self._ended.get(client, cluster.clock.now) + NOTICE_S:
            cluster.fail(f"task {client:x}:{number} started after the end of its owner")

    def on_call_failed(self, client: int, number: int, error: str) -> None:
        """The error of a call says truly what has happened to it."""
        if "was not called" in error and (client, number) in self._started:
            self._cluster.fail(f"call {client:x}:{number} has started, but its error is: {error}")

    def lost_calls(self, head: Head) -> Iterator[str]:
        """Iterate over the calls of ended callers that have not run, although their actor has never died."""
        if not self._cluster.calm:
            return  # a call may be lost with a head or a node
        for (client, number), (actor, submitted) in self._calls.items():
            record = head.state.actors.get(actor)
            has_lasted = record is not None and record.state == state_records.ALIVE and not record.incarnation
            is_handed_over = self._ended.get(client, 0.0) > submitted + HAND_OVER_S
            if has_lasted and is_handed_over and (client, number) not in self._started:
                yield f"call {client:x}:{number} of the actor {actor.hex()} was lost with its caller"
