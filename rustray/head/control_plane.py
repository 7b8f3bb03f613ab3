"""The control plane of a cluster: creates the parts of the head, and passes messages and decisions to them.

Nodes send messages. Their handlers commit commands to the replicated state and pass events to the scheduler. The
scheduler's decisions go to the nodes as messages. There is no I/O and no clock here, so tests can run a head with a
`LocalLog` and a simulated clock.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from typing import Any

from rustray.head import commands
from rustray.head.actor_starts import ActorStarts
from rustray.head.actors import ActorCallers, Actors
from rustray.head.commits import Commits, Done, Log, NodeLinks, Shared
from rustray.head.durable_stores import DurableStores
from rustray.head.jobs import Jobs, RunTimes, TaskClasses
from rustray.head.leases import Leases
from rustray.head.metrics import History, NodeMetrics
from rustray.head.nodes import NodeMembership
from rustray.head.placement_groups import PlacementGroups
from rustray.head.queries import Queries, RemoteQueries
from rustray.head.version_queries import NamedObjects, VersionQueries
from rustray.scheduler import events
from rustray.scheduler.core import Scheduler
from rustray.wire.frames import Message
from rustray.wire.schema import ErrorBoundary


class Head:
    """The control plane of one cluster, on the head that is the leader.

    Parameters
    ----------
    now, wall: return monotonic seconds, and seconds since the epoch.
    log: commits commands; `log.state` is the replicated state.
    epoch: the number of this leader. The numbers of its leases start with it.
    may_grow: whether nodes can join later. If so, tasks that fit on no node wait.
    history: metrics from the time before this head was the leader.
    wake_at: called with the time when `tick` is needed, if that is sooner than usual.
    accepts_connections: returns whether something listens at the address of a node, or None if that is not known yet.
    disconnect: disconnect(node, cause) closes the connection of a node and calls `members.on_node_lost`.
    """

    def __init__(
        self,
        now: Callable[[], float],
        wall: Callable[[], float],
        log: Log,
        epoch: int = 1,
        may_grow: bool = False,
        history: History | None = None,
        wake_at: Callable[[float], None] = lambda _time: None,
        accepts_connections: Callable[[str], bool | None] = lambda _address: False,
        disconnect: Callable[[str, str], None] | None = None,
    ) -> None:
        self._now = now
        self._wake_at = wake_at
        self.epoch = epoch
        self._boundary = ErrorBoundary("head", logging.getLogger(__name__))
        self.state = log.state
        nodes = self.nodes = NodeLinks()
        commits = self.commits = Commits(
            log, nodes, f"epoch{epoch}" if may_grow else "", self._handle, self.refuse, self._on_result
        )
        self.scheduler = Scheduler(first_lease=epoch << 32, recovering=True)
        status, step = self.scheduler.status, self.step
        self.status = status
        shared = Shared(log.state, now, wall, commits, nodes, status, step, wake_at)
        classes = TaskClasses()
        metrics = self.metrics = NodeMetrics(shared, history or History(), epoch)
        run_times = self.run_times = RunTimes(shared, classes)
        groups = self._groups = PlacementGroups(shared)
        jobs = Jobs(shared, classes, lambda actor: self.actors.on_dead(actor))
        starts = self.starts = ActorStarts(shared, jobs, lambda actor: self._leases.check_actor(actor))
        callers = self.callers = ActorCallers(shared)
        actors = self.actors = Actors(shared, jobs, starts, callers)
        leases = self._leases = Leases(shared, classes, run_times, jobs, starts, actors, may_grow)
        members = self.members = NodeMembership(
            shared, metrics, jobs, leases, actors, starts, accepts_connections, disconnect
        )
        remote = self._remote = RemoteQueries(shared, classes, actors, run_times)
        named = self._named_objects = NamedObjects(shared)
        durable = self._durable = DurableStores(shared)
        self._versions = VersionQueries(shared, named, durable)
        self.queries = Queries(
            shared, log, classes, actors, metrics, (run_times, groups, remote, self._versions, named, durable)
        )
        self._handlers: dict[str, Callable[..., None]] = {
            "job_start": jobs.on_job_start,
            "job_end": lambda _node, job: jobs.end(job),
            "class": leases.on_class,
            "unused": leases.on_unused,
            "demand": leases.on_demand,
            "returned": lambda _node, lease: step(events.LeaseReturned(lease)),
            "worker_blocked": lambda _node, lease: step(events.LeaseBlocked(lease)),
            "worker_unblocked": lambda _node, lease: step(events.LeaseUnblocked(lease)),
            "suspended": leases.on_suspended,
            "resumed": lambda _node, lease: step(events.LeaseResumed(lease)),
            "create_actor": actors.on_create_actor,
            "actor_arguments": actors.on_actor_arguments,
            "actor_ready": actors.on_actor_ready,
            "actor_failed": actors.on_actor_failed,
            "actor_ended": lambda _node, actor, text: actors.fail(actor, text, restart=False, stop=False),
            "actor_exited": actors.on_actor_exited,
            "kill_actor": actors.on_kill_actor,
            "actor_unreferenced": actors.on_actor_unreferenced,
            "connect_actor": callers.on_connect_actor,
            "client_gone": self._on_client_gone,
            "draining": self._on_draining,
            "workers_delayed": members.on_workers_delayed,
            "unreachable": members.on_unreachable,
            "sample": metrics.on_sample,
            "task_metrics": metrics.on_task_metrics,
            "custom_metrics": lambda _node, rows: metrics.custom.add(rows),
            "run_times": run_times.on_run_times,
            "worker_memory": run_times.on_worker_memory,
            "gathered": remote.on_gathered,
            "kept": named.on_kept,
            "copied": named.on_copied,
            "replicate": named.on_replicate,
            "backups": named.on_backups,
            "locate": named.on_locate,
            "durable_records": durable.on_records,
            "durable_written": durable.on_written,
            "durable_loaded": durable.on_loaded,
            "explained": remote.on_explained,
            "query": self.queries.on_query,
        }
        """The handlers of messages by name: handler(node, *fields)."""
        self._refusals: dict[str, Callable[..., None]] = {
            "job_start": jobs.refuse,
            "class": leases.refuse_class,
            "create_actor": actors.refuse_create,
            "actor_arguments": actors.refuse_arguments,
            "query": self.queries.refuse,
        }
        """For messages whose sender waits for an answer: refuse(node, error, *fields) sends the error."""
        self._actions: dict[type[Any], Callable[[Any], None]] = {
            events.Grant: leases.on_grant,
            events.Revoke: lambda action: nodes.to_client(
                action.client, ("revoke", action.lease, action.client)
            ),
            events.Suspend: lambda action: nodes.to_node(action.node, ("suspend", action.lease)),
            events.Resume: lambda action: nodes.to_node(action.node, ("resume", action.lease)),
            events.Requeue: lambda action: nodes.to_node(action.node, ("requeue", action.lease)),
            events.Evict: starts.on_evict,
            events.Infeasible: leases.on_infeasible,
            events.GroupPlaced: lambda action: commits.submit(
                commands.group_placed(action.group, action.nodes)
            ),
        }
        """The functions that carry out the decisions of the scheduler, by type."""
        jobs.restore()
        groups.restore()
        actors.restore()
        members.restore()

    def receive(self, node: str, message: Message, operation: str = "", done: Done | None = None) -> None:
        """Handle a message from a node. For `operation` and `done` see `Commits.receive`."""
        self.commits.receive(self.nodes.by_name[node], message, operation, done)

    def _handle(self, node: str, message: Message) -> None:
        op, *fields = message
        self._handlers[op](node, *fields)

    def refuse(self, node: str, message: Message, error: Exception) -> None:
        """Log the error of a message that could not be handled, and send it to the client that waits for an answer."""
        refused = self._boundary.refuse(node, message[0], error)
        refuse = self._refusals.get(message[0])
        if refuse is not None:
            with contextlib.suppress(Exception):  # the fields may be invalid
                refuse(node, refused, *message[1:])

    def _on_result(self, result: dict[str, Any]) -> None:
        self._groups.release(result.get("groups_removed", ()))
        self._named_objects.release(result.get("released", ()))
        self._durable.advance()
        self._versions.wake_watchers()

    def _on_draining(self, node: str) -> None:
        self.step(events.NodeDraining(node))
        self._named_objects.on_draining(node)

    def _on_client_gone(self, node: str, client: int) -> None:
        self.members.on_client_gone(node, client)
        self._versions.on_client_gone(client)

    def step(self, event: events.Event) -> None:
        """Pass an event to the scheduler, and carry out its decisions."""
        for action in self.scheduler.step(event, self._now()):
            self._actions[type(action)](action)
        wake = self.scheduler.next_wake()
        if wake is not None:
            self._wake_at(wake)

    @property
    def is_idle(self) -> bool:
        """Whether `tick` may be called only once a second. Parts that need an exact time use `wake_at`."""
        return self.members.is_idle and self.commits.is_idle and self.scheduler.is_idle

    def tick(self) -> None:
        """Check all timeouts, and submit postponed commands again. Called every 0.1 s, or less often if `is_idle`."""
        now = self._now()
        self.commits.retry()
        self.members.tick(now)
        self.actors.tick(now)
        self.callers.tick(now)
        self.starts.tick(now)
        self._remote.tick(now)
        self._versions.tick(now)
        self._durable.tick(now)
        self.step(events.Tick())
