"""The node agent manages one machine: its workers and object store, and the messages from clients, other nodes and the
head.

It creates the parts of a node, and tables that show which part handles which message. No part depends on the agent.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import deque
from collections.abc import Callable
from typing import Any

from rustray.errors.error_packing import unpack_error
from rustray.model.ids import node_of, owner_of
from rustray.node.actors import Actors
from rustray.node.client_messages import ClientMessages, HeadOutage, Queries
from rustray.node.clients import Client, Clients, WorkerProcess
from rustray.node.durable_values import DurableValues
from rustray.node.jobs import Jobs, TaskClasses
from rustray.node.leases import GpuSlots, Leases, RemoteLeases
from rustray.node.metrics import MetricsCollector
from rustray.node.named_objects import NamedObjects
from rustray.node.neighbours import Neighbours
from rustray.node.object_store import StoreService, default_spill_folder
from rustray.node.relays import Relays
from rustray.node.spawner import Spawner
from rustray.node.worker_pool import WorkerLogs, WorkerPool
from rustray.system.limits import can_open_files
from rustray.wire.frames import Message
from rustray.wire.schema import ErrorBoundary

log = logging.getLogger(__name__)

CONNECT_S = 2.0
"""Seconds between two requests for missing connections to actors."""
PING_S = 1.0
"""Seconds between two measurements of the round trips to other nodes."""
OPENS_FILES = frozenset(("grant", "start_actor", "connect_caller"))
"""Messages from the head that make the node open sockets and pages."""
TOO_MANY_FILES = "Too many open files (the node has reached its limit, see ulimit -n)"
MAX_PRESTART = 8
"""Maximum number of workers that start with a new job, before its first task."""

Handlers = dict[str, Callable[..., None]]


class NodeAgent:
    """One node of the cluster.

    Parameters
    ----------
    resources: such as {"CPU": 2.0}.
    folder: session folder.
    object_store_memory: bytes. None: the default for this machine.
    neighbours: sends messages to other nodes.
    head: sends a message to the head. In an embedded server this is a function call, otherwise a `HeadLink`.
    on_driver_gone: called when a driver has disconnected.
    spill_folder: for objects that do not fit into memory; "" for the default folder.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        name: str,
        resources: dict[str, float],
        folder: str,
        spawner: Spawner,
        object_store_memory: int | None,
        neighbours: Neighbours,
        head: Callable[[Message], None],
        on_driver_gone: Callable[[], None] = lambda: None,
        spill_folder: str = "",
    ) -> None:
        self.neighbours = neighbours
        self.head = head
        self._on_driver_gone = on_driver_gone
        self._loop = loop
        self._next_connect = self._next_ping = 0.0
        self._waiting: deque[Message] = deque()
        """Messages from the head that wait until this process may open more files."""
        self._boundary = ErrorBoundary("node", log)
        cpus, gpus = int(resources.get("CPU", 0)), int(resources.get("GPU", 0))

        clients = self.clients = Clients(neighbours)
        store = self.store = StoreService(
            loop,
            object_store_memory,
            spill_folder or default_spill_folder(folder),
            clients.send,
            neighbours,
            lambda client, oid: self.named_objects.locate(client, oid),
        )
        store.ledger.describe_clients(clients.describe)
        self.named_objects = NamedObjects(loop, clients, store, not resources, neighbours, head)
        self.durable = DurableValues(loop, store, self.named_objects, not resources, head)
        self.outage = HeadOutage(loop, clients)
        details = {"node": name, "folder": folder, "store_bytes": store.ledger.stats()["capacity"]}
        messages = self.messages = ClientMessages(loop, details, clients, store, self.outage, head)
        logs = WorkerLogs(os.path.join(folder, "logs"))
        pool = self.pool = WorkerPool(spawner, clients, messages.add_worker, logs, keep=max(2, cpus))
        self.task_metrics = MetricsCollector(pool)
        self.queries = Queries(clients, pool, store, self.durable.refresh, head)

        classes = self.classes = TaskClasses(clients, head)
        prestart = min(cpus, MAX_PRESTART)
        jobs = self.jobs = Jobs(clients, classes, pool, prestart, messages.welcome, head)
        self.remote_leases = RemoteLeases(clients, neighbours)
        relays = self.relays = Relays(loop, neighbours, self.remote_leases.deliver, clients.receive_all)
        self.leases = Leases(
            clients, classes, jobs, pool, relays, GpuSlots(gpus), head, store.ledger.has_declared
        )
        self.actors = Actors(clients, jobs, self.leases, pool, store, head)

        refusals: Handlers = {
            "class": classes.refuse,
            "create_actor": self.actors.refuse_create,
            "query": self.queries.refuse,
        }
        messages.serve(self._client_handlers(spawner), refusals, self.on_client_closed)
        self._head_handlers = self._make_head_handlers()
        neighbours.serve(self._node_handlers(), self._on_node_down)

    # -- which part handles which message --------------------------------------------------------------

    def _client_handlers(self, spawner: Spawner) -> Handlers:
        head, send = self.head, self.clients.send
        return {
            **self.store.handlers,
            "class": self.classes.on_class,
            "unused": self.classes.on_unused,
            "demand": self.classes.on_demand,
            "return": self._on_return,
            "blocked": lambda client: self.leases.on_blocked(client, True),
            "unblocked": lambda client: self.leases.on_blocked(client, False),
            "kill_worker": self._on_kill,
            "started": spawner.on_started,
            "setup_failed": self.pool.on_setup_failed,
            "still_busy": self.pool.on_still_busy,
            "terminating": self.pool.on_terminating,
            "task_counts": self.task_metrics.on_task_counts,
            "tasks_ran": self.task_metrics.on_tasks_ran,
            "tasks_owned": self.task_metrics.on_tasks_owned,
            "custom_metrics": self.task_metrics.on_custom_metrics,
            "explained": lambda _client, *fields: head(("explained", *fields)),
            "run_times": lambda _client, rows: head(("run_times", rows)),
            "create_actor": self.actors.on_create,
            "connect_actor": self.actors.on_connect,
            "actor_arguments": lambda _client, *fields: head(("actor_arguments", *fields)),
            "actor_log": lambda _client, owner, *fields: send(owner, ("actor_log", *fields)),
            "cancel": lambda _client, oid, *how: send(owner_of(oid), ("cancel", oid, *how)),
            "kill_actor": lambda _client, *fields: head(("kill_actor", *fields)),
            "actor_unreferenced": lambda _client, actor: head(("actor_unreferenced", actor)),
            "actor_ready": self.actors.on_ready,
            "actor_failed": self.actors.on_failed,
            "actor_ended": self.actors.on_ended,
            "actor_unstarted": self.actors.on_unstarted,
            "keep": self.named_objects.on_keep,
            "replicate": self.named_objects.on_replicate,
            "query": self.queries.on_query,
            "ask_client": self.queries.on_ask_client,
            "client_answer": self.queries.on_client_answer,
        }

    def _make_head_handlers(self) -> Handlers:
        def to_client(name: str) -> Callable[..., None]:
            return lambda client, *fields: self.clients.send(client, (name, *fields))

        return {
            "job_started": self.jobs.on_started,
            "job_refused": self._on_job_refused,
            "job": self.jobs.on_job,
            "job_ended": self.jobs.on_ended,
            "class": self.classes.add,
            "class_refused": lambda client, key, error: self.classes.refuse(client, unpack_error(error), key),
            "unused": self.classes.on_unused_everywhere,
            "grant": self.leases.on_grant,
            "revoke": self._on_revoke,
            "suspend": self.leases.on_suspend,
            "resume": self.leases.on_resume,
            "requeue": self.leases.on_requeue,
            "evict": self.leases.on_evict,
            "infeasible": lambda key, client, text: self.clients.send(client, ("infeasible", key, text)),
            "node_up": self.on_node_up,
            "node_down": lambda number, _cause: self.neighbours.remove(number),
            "start_actor": self.actors.on_start,
            "stop_actor": self.actors.on_stop,
            "end_actor": self.actors.on_end,
            "connect_caller": self.actors.on_connect_caller,
            "actor_restarting": to_client("actor_restarting"),
            "actor_dead": self.actors.on_dead,
            "forget_actor": self.actors.on_over,
            "unkeep": self.named_objects.on_unkeep,
            "copy": self.named_objects.on_copy,
            "durable_write": self.durable.on_write,
            "durable_load": self.durable.on_load,
            "located": self.named_objects.on_located,
            "answer": to_client("answer"),
            "explain": self.queries.on_explain,
            "gather": self.queries.on_gather,
        }

    def _node_handlers(self) -> Handlers:
        return {
            **self.relays.handlers,
            "to_client": self.clients.on_to_client,
            "return_lease": _of_own_client(self.leases.on_return),
            "client_gone": _of_own_client(self.leases.on_remote_client_gone),
            "kill_worker": _of_own_client(self.pool.on_kill),
            "objects": self.store.on_objects,
            "ask_needed": self.named_objects.on_ask_needed,
            "needed": self.named_objects.on_needed,
        }

    # -- messages from the head ------------------------------------------------------------------------

    def from_head(self, message: Message) -> None:
        """Handle a message from the head. A failure does not affect later messages."""
        if message[0] in OPENS_FILES and (self._waiting or not can_open_files()):
            if not self._waiting:
                self.on_delayed(TOO_MANY_FILES)
            self._waiting.append(message)
            return
        self._handle_from_head(message)

    def _handle_from_head(self, message: Message) -> None:
        op, *fields = message
        try:
            self._head_handlers[op](*fields)
        except Exception as error:
            refusal = self._boundary.refuse("the head", op, error)
            if op == "grant":
                self.leases.refuse_grant(str(refusal), *fields)

    def _on_job_refused(self, number: int, error: bytes) -> None:
        client = self.clients.connected.get(number)
        if client is not None:
            self.messages.disconnect(client, unpack_error(error))

    # -- leases and workers of this node or of another node --------------------------------------------

    def _on_revoke(self, lease: int, client: int) -> None:
        if lease not in self.leases.here:
            self.remote_leases.on_revoke(lease)
        self.clients.send(client, ("revoke", lease))

    def _on_return(self, client: int, lease: int) -> None:
        if lease in self.leases.here:
            self.leases.on_return(client, lease)
        else:
            self.remote_leases.on_return(client, lease)

    def _on_kill(self, client: int, worker: int, reason: str) -> None:
        if self.clients.is_ours(worker):
            self.pool.on_kill(client, worker, reason)
        else:
            self.neighbours.send(node_of(worker), ("kill_worker", client, worker, reason))

    def on_node_up(self, number: int, name: str, address: str) -> None:
        self.remote_leases.on_node_up(number, name)
        self.neighbours.add(number, address)

    def _on_node_down(self, node: int) -> None:
        self.leases.on_node_down(node)
        self.relays.on_node_down(node)
        self.remote_leases.on_node_down(node)
        self.named_objects.on_node_down(node)
        self.store.on_node_down(node)
        self.durable.refresh()  # the head may not know yet that this node has the same store

    # -- clients that disconnect and workers that end --------------------------------------------------

    def on_client_closed(self, client: Client) -> None:
        if client.worker is not None:
            # The zygote will report the end of the process. A worker without a connection is useless, so it is killed.
            if not self.pool.is_exiting(client.client):
                self.pool.end(client.worker)
            return
        self._forget(client)
        if client.job:
            self.jobs.on_driver_gone(client.job)
        self._on_driver_gone()

    def on_worker_exited(self, number: int, exit_code: int) -> None:
        worker = self.pool.on_exited(number)
        if worker is None:
            return
        kind, text = worker.exit_reason(exit_code)
        crashed = worker.termination is None and exit_code != 0
        self.pool.logs.on_exited(worker.log, worker.setting.job, crashed)
        client = self.clients.connected.get(number)
        if client is not None and client.peer is not None:
            client.peer.receive_all()  # messages that the worker sent before its end
            client.peer.close()
        if worker.actor is not None:
            # Report the exit first. When the lease ends, the head grants the actor a new one.
            self.actors.on_exited(worker, kind, text)
        self._end_leases(worker, kind, text)
        self.task_metrics.on_exited(number, kind, time.time())
        if client is not None:
            self._forget(client)
        self.jobs.forget_if_over(worker.setting.job)

    def _end_leases(self, worker: WorkerProcess, kind: str, text: str) -> None:
        for lease, client in list(worker.leases.items()):
            if lease in self.leases.here:
                relay = worker.relays.get(lease)
                self.leases.close(lease)
                message = ("lease_lost", lease, kind, text)
                if relay is not None:
                    self.relays.end(relay, message)
                elif client:
                    self.clients.send(client, message)
        for relay in worker.relays.values():
            self.relays.end(relay, None)

    def _forget(self, client: Client) -> None:
        self.clients.connected.pop(client.client, None)
        self.head(("client_gone", client.client))
        self.classes.on_client_gone(client.client)
        self.remote_leases.on_client_gone(client)
        self.leases.on_client_gone(client.leases)
        self.store.disconnect(client.client)
        self.named_objects.on_client_gone(client.client)
        self.task_metrics.forget(client.client)

    @property
    def is_idle(self) -> bool:
        """Whether one call of `tick` a second is enough."""
        return not (self.leases.here or self._waiting or self.relays.is_active)

    def tick(self) -> None:
        """Do the periodic work. Called ten times a second, or once a second while the node is idle."""
        while self._waiting and can_open_files():
            self._handle_from_head(self._waiting.popleft())
            if not self._waiting:
                self.on_delayed("")
        self.pool.tick(time.monotonic())
        self.relays.tick()
        self.neighbours.tick()
        self.pool.logs.limit([worker.log for worker in self.pool.workers.values()])
        now = self._loop.time()
        if now >= self._next_connect:
            self._next_connect = now + CONNECT_S
            self.actors.request_again()
        if now >= self._next_ping:
            self._next_ping = now + PING_S
            self.neighbours.ping()
            if unreachable := self.neighbours.unreachable():
                self.head(("unreachable", unreachable))

    def on_delayed(self, reason: str) -> None:
        """Workers cannot start because of `reason`. An empty reason means that they can start again."""
        self.head(("workers_delayed", reason))
        if reason:
            self.pool.make_room()

    def report(self) -> dict[str, Any]:
        """Return the state of this node, for a new head or after a lost connection."""
        self._waiting.clear()  # the report does not contain these leases, so the head grants new ones
        clients = self.clients.connected.values()
        return {
            "jobs": list(self.jobs.by_number),
            "clients": [(client.client, client.job) for client in clients],
            "classes": self.classes.report({lease.key for lease in self.leases.here.values()}),
            "demands": [
                (key, client.client, count) for client in clients for key, count in client.demands.items()
            ],
            "leases": [
                (lease, key, client, worker.blocked, worker.suspended)
                for lease, (worker, client, key) in self.leases.here.items()
            ],
            "actors": [
                (actor, worker.client, worker.incarnation)
                for actor, worker in self.actors.hosted.items()
                if worker.termination is None
            ],
        }

    def close(self) -> None:
        for worker in list(self.pool.workers.values()):
            self.pool.kill(worker, "node", "was stopped because its node is shutting down")
        for client in list(self.clients.connected.values()):
            if client.peer is not None:
                client.peer.close()
        self.relays.close()
        self.durable.close()
        self.store.close()


def _of_own_client(handle: Callable[..., None]) -> Callable[..., None]:
    """Return a handler that ignores a message if its client does not belong to the sending node."""

    def checked(node: int, client: int, *fields: Any) -> None:
        if node_of(client) != node:
            log.warning(
                "ignored a message from node %d about client %x, which belongs to another node", node, client
            )
        else:
            handle(client, *fields)

    return checked
