"""The actors that workers of this node host, and the actors that its clients wait for. The head manages them."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from rustray.errors import RustRayError
from rustray.errors.error_packing import pack_system_error
from rustray.model.ids import is_internal_code, owner_of
from rustray.node.clients import Clients, WorkerProcess
from rustray.node.jobs import Jobs
from rustray.node.leases import Leases
from rustray.node.object_store import StoreService
from rustray.node.worker_pool import WorkerPool
from rustray.wire.frames import Message

log = logging.getLogger(__name__)


@dataclass(eq=False)
class Actors:
    """Starts actors, connects their callers, and reports how they end."""

    _clients: Clients
    _jobs: Jobs
    _leases: Leases
    _pool: WorkerPool
    _store: StoreService
    _head: Callable[[Message], None]
    hosted: dict[bytes, WorkerProcess] = field(default_factory=dict, init=False)
    _last_channel: int = field(default=-1, init=False)
    """Number of the last connection to an actor. It is negative, because leases have positive numbers."""

    # -- creators and callers --------------------------------------------------------------------------

    def on_create(self, client: int, request: int, actor: bytes, spec: dict[str, Any]) -> None:
        """A client of this node creates an actor. `request` is 0 if the client does not wait for an answer."""
        job = self._clients.connected[client].job
        if spec["detached"]:
            self._jobs.keep_for(actor, job)
            self._store.keep(actor)
        self._head(("create_actor", client, request, actor, job, spec))

    def refuse_create(
        self, client: int, error: RustRayError, request: int, actor: bytes, *_spec: Any
    ) -> None:
        """The actor was refused. Its creator receives `error` as the answer, or from its first call of the actor."""
        if owner_of(actor) == client:
            self.on_over(actor)
        if request:
            self._clients.send(client, ("answer", request, False, pack_system_error(error)))
        else:
            self._clients.send(client, ("actor_dead", actor, "error", pack_system_error(error)))

    def on_connect(self, client: int, actor: bytes, lost: int) -> None:
        """A client needs a connection to the actor, but not to the worker `lost`."""
        self._clients.connected[client].awaited[actor] = lost
        self._head(("connect_actor", client, actor, lost))

    def request_again(self) -> None:
        """Request all missing connections again. A new leader or another node may not know of the first request."""
        for client in self._clients.connected.values():
            for actor, lost in client.awaited.items():
                self._head(("connect_actor", client.client, actor, lost))

    def on_connect_caller(self, client: int, actor: bytes) -> None:
        worker = self.hosted.get(actor)
        if worker is None or worker.exited or worker.termination is not None:
            return  # the head will receive "actor_exited" and inform the client
        self._last_channel -= 1
        local = self._clients.connected.get(client)
        if local is not None:
            local.awaited.pop(actor, None)
        message = ("actor_channel", actor, worker.client)
        self._leases.open_lease_channel(worker, client, self._last_channel, message, {})

    def on_dead(self, client: int, actor: bytes, kind: str, cause: Any) -> None:
        local = self._clients.connected.get(client)
        if local is not None:
            local.awaited.pop(actor, None)
        self._clients.send(client, ("actor_dead", actor, kind, cause))

    # -- hosted actors ---------------------------------------------------------------------------------

    def on_start(self, lease: int, actor: bytes, job: int, spec: dict[str, Any]) -> None:
        if job not in self._jobs.by_number:
            text = "was not started because its job has ended"
            self._head(("actor_exited", actor, 0, "job", text, spec["incarnation"]))
            self._head(("returned", lease))
            return
        if spec["detached"]:
            self._jobs.keep_for(actor, job)
        worker = self._leases.open(lease, 0, actor, job, spec)
        worker.actor = actor
        worker.incarnation = spec["incarnation"]
        worker.is_internal = is_internal_code(spec["name"])
        self.hosted[actor] = worker
        self._clients.send(worker.client, ("host", actor, spec))

    def on_ready(self, client: int, actor: bytes, borrowed: list[bytes]) -> None:
        worker = self._worker_of(client, actor)
        if worker is not None:
            self._store.borrow(client, actor, borrowed)
            self._head(("actor_ready", actor, client, worker.incarnation, worker.pid))

    def on_failed(self, client: int, actor: bytes, error: bytes) -> None:
        """The constructor has raised an exception, or the actor's creator could not provide the arguments."""
        if owner_of(actor) == client or self._worker_of(client, actor) is not None:
            self._head(("actor_failed", actor, error))

    def on_ended(self, client: int, actor: bytes, text: str) -> None:
        worker = self._worker_of(client, actor)
        if worker is not None and worker.termination is None:
            worker.actor_end = text

    def on_unstarted(self, client: int, actor: bytes) -> None:
        worker = self._worker_of(client, actor)
        if worker is not None and worker.termination is None:
            worker.termination = (
                "unstarted",
                "ended before its constructor started, because an argument is lost",
            )

    def _worker_of(self, client: int, actor: bytes) -> WorkerProcess | None:
        worker = self._clients.connected[client].worker
        if worker is None or worker.actor != actor:
            log.warning("ignored a message: client %x does not host actor %s", client, actor.hex())
            return None
        return worker

    def on_exited(self, worker: WorkerProcess, kind: str, text: str) -> None:
        assert worker.actor is not None
        if self.hosted.get(worker.actor) is worker:
            del self.hosted[worker.actor]
        if worker.actor_end:
            self._head(("actor_ended", worker.actor, worker.actor_end))
        self._head(("actor_exited", worker.actor, worker.client, kind, text, worker.incarnation))

    def on_stop(self, actor: bytes, when_idle: bool, text: str) -> None:
        worker = self.hosted.get(actor)
        if worker is None:
            return
        if when_idle:
            self._clients.send(worker.client, ("exit_when_idle",))
        else:
            self._pool.kill(worker, "killed", text)

    def on_end(self, actor: bytes, text: str) -> None:
        worker = self.hosted.get(actor)
        if worker is not None:
            self._pool.terminate(worker, "killed", text)

    def on_over(self, actor: bytes) -> None:
        """The actor has ended and does not restart."""
        self._jobs.on_actor_over(actor)
        self._store.unkeep(actor)
