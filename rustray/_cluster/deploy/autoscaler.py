"""Decides how many nodes of a launcher a cluster needs, and which nodes it can release.

This module does no I/O. `launcher_process` calls `Autoscaler.step` every few seconds and carries out the result.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import ceil, floor
from typing import NamedTuple

from rustray._base.model.launches import LaunchedNode

WAIT_S = 2.0
"""Tasks must wait for this time in seconds before nodes are started for them."""
IDLE_S = 300.0
"""A node without tasks and actors is released after this time in seconds."""
MIN_PAUSE_S = 10.0
MAX_PAUSE_S = 300.0
"""Pauses in seconds after a node that failed to start. Each failure doubles the pause."""
_EPSILON = 1e-6


class SlotDemand(NamedTuple):
    """Tasks or actors wait for this number of slots. Each slot needs these resources."""

    slots: int
    resources: Mapping[str, float]


class ScalingPlan(NamedTuple):
    """The result of `Autoscaler.step`.

    Attributes
    ----------
    start
        How many nodes to start.
    drain
        The ids of nodes that finish their tasks and then leave.
    failed
        How many nodes have ended before they joined the cluster.
    """

    start: int = 0
    drain: tuple[str, ...] = ()
    failed: int = 0


class Autoscaler:
    """Keeps the number of nodes between `minimum` and `maximum`. Both can be changed at any time."""

    def __init__(self, minimum: int, maximum: int) -> None:
        self.minimum = minimum
        self.maximum = maximum
        self._joined: dict[str, bool] = {}  # whether each known node has joined the cluster
        self._draining: set[str] = set()
        self._idle_since: dict[str, float] = {}
        self._waiting_since: float | None = None
        self._size: Mapping[str, float] = {}  # the resources of the latest node
        self._machines = 1  # of the latest node
        self._started = 0  # nodes that the latest step has started
        self._pause = 0.0
        self.retry_at = 0.0
        """No node is started before this time."""

    def step(self, now: float, nodes: Sequence[LaunchedNode], waiting: Sequence[SlotDemand]) -> ScalingPlan:
        """Return what to change. `nodes` are the launcher's nodes, and `waiting` the requests without a free slot."""
        failed = self._track(nodes)
        if failed:
            self.on_failure(now)
        active = [node for node in nodes if not node.draining and node.id not in self._draining]
        if not waiting:
            self._waiting_since = None
        elif self._waiting_since is None:
            self._waiting_since = now
        is_late = self._waiting_since is not None and now - self._waiting_since >= WAIT_S
        for node in active:
            if node.leases or waiting:
                self._idle_since.pop(node.id, None)
            else:
                self._idle_since.setdefault(node.id, now)
        wanted = len(active) + (self._missing(active, waiting) if is_late else 0)
        missing = min(max(wanted, self.minimum), self.maximum) - len(active)
        if missing > 0:
            self._started = missing if now >= self.retry_at else 0
            return ScalingPlan(start=self._started, failed=failed)
        drain = self._surplus(now, active)
        self._draining.update(drain)
        return ScalingPlan(drain=tuple(drain), failed=failed)

    def on_failure(self, now: float) -> None:
        """Handle a failed start: pause before the next attempt."""
        self._started = 0
        self._pause = min(max(2 * self._pause, MIN_PAUSE_S), MAX_PAUSE_S)
        self.retry_at = now + self._pause

    def _track(self, nodes: Sequence[LaunchedNode]) -> int:
        """Record new and ended nodes. Return how many nodes have ended before they joined the cluster."""
        new = sum(node.id not in self._joined for node in nodes)
        ended_at_once = max(0, self._started - new)
        self._started = 0
        gone = self._joined.keys() - {node.id for node in nodes}
        failed = ended_at_once + sum(not self._joined[node_id] for node_id in gone - self._draining)
        for node_id in gone:
            del self._joined[node_id]
            self._idle_since.pop(node_id, None)
        self._draining -= gone
        for node in nodes:
            if node.leases is not None and not self._joined.get(node.id):
                self._pause = 0.0
            self._joined[node.id] = self._joined.get(node.id, False) or node.leases is not None
            self._size = node.resources or self._size
            self._machines = node.machines
        return failed

    def _missing(self, active: Sequence[LaunchedNode], waiting: Sequence[SlotDemand]) -> int:
        """Return how many nodes the waiting requests need, in addition to nodes that are starting or empty."""
        if not self._size:
            return 0 if active else 1  # the first node shows the size of all nodes
        load = sum(request.slots / fitting for request in waiting if (fitting := self._fitting(request)))
        return max(0, ceil(load / self._machines - _EPSILON) - sum(not node.leases for node in active))

    def _fitting(self, request: SlotDemand) -> int:
        """Return how many slots of this kind fit on one node."""
        needed = {name: amount for name, amount in request.resources.items() if amount > 0}
        free_capacities = (
            floor(self._size.get(name, 0.0) / amount + _EPSILON) for name, amount in needed.items()
        )
        return min(free_capacities, default=1)

    def _surplus(self, now: float, active: Sequence[LaunchedNode]) -> list[str]:
        """Return the nodes above the maximum, and idle nodes above the minimum.

        Nodes that have not joined come first, then nodes with the fewest slots in use. Of equal nodes, the newest comes
        first.
        """
        newest_first = active[::-1]
        order = sorted(newest_first, key=lambda node: -1 if node.leases is None else node.leases)
        above = max(0, len(active) - self.maximum)
        idle = [node.id for node in order[above:] if now - self._idle_since.get(node.id, now) >= IDLE_S]
        return [node.id for node in order[:above]] + idle[: max(0, len(active) - above - self.minimum)]
