"""The lifecycle of actors: creation, restarts, death, connections of callers, and recovery by a new leader."""

from __future__ import annotations

import logging
import marshal
from typing import Any

from rustray.errors import ActorAlreadyExistsError, InfeasibleError, RustRayError, error_packing
from rustray.head import commands, records
from rustray.head.actor_starts import ActorStarts, actor_event
from rustray.head.commits import NodeLink, Part, Shared, refusal
from rustray.head.jobs import Jobs
from rustray.model import ids

log = logging.getLogger(__name__)

CREATOR_ENDED = (
    "the process that created it has ended. Only detached actors continue: use options(lifetime='detached') or "
    "%%actor --detached"
)
REPLACED = "another process was started for this actor"
UNKNOWN_FOR_S = 5.0
"""Seconds that calls wait for an unknown actor. A process may receive a handle before the actor is registered."""
ERRORS_KEPT = 1_000
"""Maximum number of dead actors whose errors are kept. Callers of other dead actors only receive the cause."""


class Actors(Part):
    """The actors of one cluster."""

    def __init__(self, shared: Shared, jobs: Jobs, starts: ActorStarts, callers: ActorCallers) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._starts = starts
        self._callers = callers
        self.specs = starts.specs
        self._owned: dict[int, set[bytes]] = {}
        """Living actors by the client that created them."""
        self._orphans: dict[bytes, float] = {}
        """By detached actor whose constructor's arguments are not known: the time when its creator ended."""

    # -- creation --------------------------------------------------------------------------------------

    def on_create_actor(
        self, node: str, client: int, request: int, actor: bytes, job: int, spec: dict[str, Any]
    ) -> None:
        """A client creates an actor. `request` is 0 if the client does not wait for an answer."""
        actor_event(actor, job, spec)  # raises before anything is committed
        command = commands.register_actor(
            actor,
            job,
            spec["name"],
            marshal.dumps(spec),
            self._wall(),
            name=spec["registered"],
            namespace=spec["namespace"],
            detached=spec["detached"],
            max_restarts=spec["max_restarts"],
            complete=spec["complete"],
        )

        def registered(result: dict[str, Any]) -> None:
            error = result.get("error")
            if error == "name_taken":
                self._use_existing(client, request, actor, spec, result["actor"])
                return
            if error not in (None, "actor_exists"):
                raise refusal(f"Actor {spec['name']} cannot be created", result)
            if request:
                answer = actor, spec["handle"]
                self._nodes.to_client(client, ("answer", client, request, True, answer))
            if actor in self.specs or self._state.actors[actor].state == records.DEAD:
                return  # the message was sent again
            self.add(actor, job, spec)
            link = self._nodes.by_name.get(node)
            if not spec["detached"] and (link is None or client not in link.clients):
                self.fail(actor, CREATOR_ENDED, restart=False)
            elif spec["complete"]:
                self._starts.demand(actor)

        self._nodes.by_name[node].clients.add(client)
        self._commits.submit(command, registered, retry_on=("busy",))

    def _use_existing(
        self, client: int, request: int, actor: bytes, spec: dict[str, Any], existing: bytes
    ) -> None:
        """Another actor has the name. With `get_if_exists`, the client receives that actor."""
        if not spec["get_if_exists"] or existing not in self.specs:
            raise ActorAlreadyExistsError(
                f"Namespace {spec['namespace']!r} already has an actor named {spec['registered']!r}. Choose another "
                "name, kill that actor, or use it with get_if_exists=True."
            )
        answer = existing, self.specs[existing]["handle"]
        self._nodes.to_client(client, ("forget_actor", actor))
        self._nodes.to_client(client, ("answer", client, request, True, answer))

    def add(self, actor: bytes, job: int, spec: dict[str, Any]) -> None:
        self._callers.add(actor)
        self._owned.setdefault(ids.owner_of(actor), set()).add(actor)
        self._starts.add(actor, job, spec)

    def refuse_create(
        self, _node: str, error: RustRayError, client: int, request: int, actor: bytes, *_spec: Any
    ) -> None:
        """The actor cannot be created. The client raises the error now, or at the first call of the actor."""
        packed = error_packing.pack_system_error(error)
        self._nodes.to_client(client, ("forget_actor", actor))
        if request:
            self._nodes.to_client(client, ("answer", client, request, False, packed))
        else:
            self._callers.keep_error(actor, "error", packed)
            self._callers.on_refused(actor, client)

    def on_actor_arguments(self, _node: str, actor: bytes, args: Any, deps: Any) -> None:
        def stored(result: dict[str, Any]) -> None:
            if result.get("error") in ("bad_payload", "read_only"):
                raise refusal("The arguments of the actor's constructor cannot be stored", result)
            if "error" not in result:
                self._starts.set_arguments(actor, args, deps)

        command = commands.actor_arguments(actor, marshal.dumps((args, deps)))
        self._commits.submit(command, stored, retry_on=("busy",))

    def refuse_arguments(self, _node: str, error: RustRayError, actor: bytes, *_arguments: Any) -> None:
        """The arguments cannot be stored, so the actor cannot start."""
        self._callers.keep_error(actor, "error", error_packing.pack_system_error(error))
        self.fail(actor, str(error), restart=False)

    def on_infeasible(self, actor: bytes, text: str) -> None:
        """The actor has no process, and it fits on no node."""
        record = self._state.actors.get(actor)
        if record is None or record.state == records.DEAD:
            return
        if record.incarnation:
            self.fail(actor, f"{record.cause}, and it cannot be started again: {text}", restart=False)
            return
        error = InfeasibleError(f"Actor {self.specs[actor]['name']} can never be placed: {text}")
        self._callers.keep_error(actor, "error", error_packing.pack_system_error(error))
        self.fail(actor, f"it cannot be placed: {text}", restart=False)

    # -- life ------------------------------------------------------------------------------------------

    def on_actor_ready(self, node: str, actor: bytes, worker: int, incarnation: int, pid: int) -> None:
        record = self._state.actors.get(actor)
        if record is None:
            return

        def alive(result: dict[str, Any]) -> None:
            if record.state != records.ALIVE or (record.node, record.worker) != (node, worker):
                # The actor has died since, or an earlier leader had started this process.
                self._nodes.to_node(node, ("stop_actor", actor, False, REPLACED))
            elif "error" not in result:
                self._starts.backoff.on_alive(actor, self._now())
                self._callers.connect_waiting(record)

        self._commits.submit(commands.actor_alive(actor, incarnation, node, worker, pid), alive)

    def on_client_gone(self, client: int) -> None:
        """A client has ended. The actors that it created end too, except detached ones."""
        for actor in list(self._owned.pop(client, ())):
            if actor in self.specs:
                self.on_creator_ended(self._state.actors[actor])
        self._callers.on_client_gone(client)

    def on_creator_ended(self, record: records.Actor) -> None:
        """End an actor whose creator has ended.

        Detached actors continue. If the constructor's arguments are not known yet, they may still arrive.
        """
        if not record.detached:
            self.fail(record.id, CREATOR_ENDED, restart=False)
        elif not record.complete:
            self._orphans.setdefault(record.id, self._now())

    def tick(self, now: float) -> None:
        """End detached actors whose arguments did not arrive in time."""
        for actor, since in list(self._orphans.items()):
            if now - since > UNKNOWN_FOR_S:
                del self._orphans[actor]
                record = self._state.actors.get(actor)
                if record is not None and not record.complete:
                    cause = "the process that created it ended before the constructor's arguments were known"
                    self.fail(actor, cause, restart=False)

    # -- deaths ----------------------------------------------------------------------------------------

    def on_actor_failed(self, _node: str, actor: bytes, packed: bytes) -> None:
        """The constructor raised, or one of its arguments is an error. Another start would fail again."""
        self._callers.keep_error(actor, "constructor", packed)
        self.fail(actor, "its constructor failed", restart=False)

    def on_actor_exited(
        self, node: str, actor: bytes, worker: int, kind: str, text: str, incarnation: int
    ) -> None:
        """The process of an actor has ended.

        `kind`: "killed" if RustRay killed it, "job" if it was not started because the job has ended, "unstarted" if an
        argument of the constructor must first be created again.
        """
        self._starts.on_exit(actor)
        if kind == "unstarted":
            self._starts.pause(actor)
            return
        record = self._state.actors.get(actor)
        if record is not None and record.state == records.ALIVE and worker not in (0, record.worker):
            return  # the actor has another process
        if record is not None and record.incarnation == incarnation:
            self._starts.backoff.on_death(actor, self._now())
        cause = text if kind == "killed" else f"its worker {text}"
        self.fail(actor, cause, restart=kind != "job", incarnation=incarnation)

    def on_kill_actor(self, _node: str, actor: bytes, no_restart: bool) -> None:
        record = self._state.actors.get(actor)
        if record is None:
            return
        cause = "it was killed by rustray.kill()"
        if record.state == records.DEAD:
            # The actor may have exited by itself, and its last calls may still be running. Its node is no longer known.
            self._nodes.to_all(("stop_actor", actor, False, cause))
            return
        link = self._nodes.by_name.get(record.node)
        if record.state == records.ALIVE and not no_restart and link is not None:
            link.send(("stop_actor", actor, False, cause))
            return  # the node will report the end of the process

        def killed(result: dict[str, Any]) -> None:
            if "error" not in result:
                if result["state"] == records.RESTARTING:  # a node may be starting it
                    self._nodes.to_all(("stop_actor", actor, False, cause))
                self.after_failure(actor, kill=True)

        self._starts.submit_end(actor, commands.kill_actor(actor, cause, self._wall(), no_restart), killed)

    def on_actor_unreferenced(self, _node: str, actor: bytes) -> None:
        """No process has a handle to the actor. It ends after its current calls, unless it is detached."""
        record = self._state.actors.get(actor)
        if record is None or record.state == records.DEAD or record.detached:
            return
        was_alive, node = record.state == records.ALIVE, record.node

        def ended(result: dict[str, Any]) -> None:
            if "error" in result:
                return
            self.after_failure(actor, stop=not was_alive)
            if was_alive:
                self._nodes.to_node(node, ("stop_actor", actor, True, ""))

        cause = "no process has a handle to it"
        command = commands.actor_failed(actor, record.incarnation, cause, self._wall(), restart=False)
        self._starts.submit_end(actor, command, ended)

    def fail(
        self, actor: bytes, cause: str, restart: bool, stop: bool = True, incarnation: int | None = None
    ) -> None:
        """End an incarnation of the actor, by default the current one. With `restart`, it may start again.

        With `stop`, its process is stopped if it still runs.
        """
        record = self._state.actors.get(actor)
        if record is None or record.state == records.DEAD:
            return

        def failed(result: dict[str, Any]) -> None:
            if "error" not in result:
                self.after_failure(actor, stop)

        if incarnation is None:
            incarnation = record.incarnation
        command = commands.actor_failed(actor, incarnation, cause, self._wall(), restart)
        self._starts.submit_end(actor, command, failed)

    def after_failure(self, actor: bytes, stop: bool = True, kill: bool = False) -> None:
        """Notify the callers, after the replicated state shows that the actor restarts or is dead."""
        record = self._state.actors.get(actor)
        if record is not None and record.state == records.RESTARTING:
            self._callers.on_restarting(record)
            self._starts.start_postponed(actor)
        elif actor in self.specs:
            self.on_dead(actor, stop, kill)

    def on_dead(self, actor: bytes, stop: bool = True, kill: bool = False) -> None:
        """The actor is dead. Notify its callers and remove it.

        With `stop`, its process is stopped if it still runs. With `kill`, it is stopped immediately.
        """
        self._callers.on_dead(actor)
        self._owned.get(ids.owner_of(actor), set()).discard(actor)
        record = self._state.actors.get(actor)
        if self._starts.remove(actor) and record is not None:
            if stop:
                message = ("stop_actor", actor, False) if kill else ("end_actor", actor)
                self._nodes.to_all((*message, record.cause))
            self._nodes.to_all(("forget_actor", actor))
            self._jobs.forget(record.job)

    # -- recovery by a new leader --------------------------------------------------------------------------
    # The replicated state has all actors. The reports from the nodes show which of them are running.

    def restore(self) -> None:
        """Add the actors of the replicated state."""
        for record in list(self._state.actors.values()):
            if record.state == records.DEAD:
                continue
            try:
                spec = marshal.loads(record.spec)
                if record.arguments:
                    spec["args"], spec["deps"] = marshal.loads(record.arguments)
                    spec["complete"] = True
                self.add(record.id, record.job, spec)
            except Exception as error:  # the spec of another version
                log.exception("cannot restore actor %s", record.id.hex())
                cause = f"the new leader cannot read its description: {type(error).__name__}: {error}"
                self.fail(record.id, cause, restart=False)
            else:
                self._starts.wait_for_report(record.id)

    def on_report(self, link: NodeLink, report: dict[str, Any], clients: set[int]) -> None:
        """A node has joined and reports its actors, including actors that are starting."""
        workers = {}
        for actor, worker, incarnation in report.get("actors", ()):
            workers[actor] = worker
            record = self._state.actors.get(actor)
            if record is None or record.state == records.DEAD or record.incarnation != incarnation:
                link.send(("stop_actor", actor, False, REPLACED))
            elif actor in self._starts.unreported:
                self._starts.demand(actor)
        for record in list(self._state.actors.values()):
            if record.state == records.ALIVE and record.node == link.name:
                if workers.get(record.id) == record.worker:
                    self._callers.connect_waiting(record)
                else:
                    self._starts.demand(record.id)  # its process has ended, and the node will report how
            if record.state == records.DEAD:
                if record.detached and record.job in link.jobs:
                    link.send(("forget_actor", record.id))  # the node may not know that the actor is dead
            else:
                owner = ids.owner_of(record.id)
                if ids.node_of(owner) == link.number and owner not in clients:
                    self.on_creator_ended(record)

    def on_all_joined(self) -> None:
        """All nodes have reported. Start the actors that no node runs, and end the actors whose creator has ended."""
        members = {node.number for node in self._state.nodes.values() if node.removed is None}
        for record in list(self._state.actors.values()):
            if record.state != records.DEAD and ids.owner_node_of(record.id) not in members:
                self.on_creator_ended(record)
        self._start_unreported()

    def remove_node(self, name: str) -> None:
        """A node was lost. Start its unreported actors on other nodes."""
        self._starts.remove_node(name)
        self._start_unreported()

    def _start_unreported(self) -> None:
        for actor in list(self._starts.unreported):
            record = self._state.actors.get(actor)
            if record is not None and record.state in (records.PENDING, records.RESTARTING):
                self._starts.on_not_running(actor)

    def end_created_on(self, number: int) -> None:
        """A node was lost. End the actors that its clients created."""
        for record in list(self._state.actors.values()):
            if record.state != records.DEAD and ids.owner_node_of(record.id) == number:
                self.on_creator_ended(record)


class ActorCallers(Part):
    """Connects clients to the actors that they call, and notifies them when an actor restarts or dies."""

    def __init__(self, shared: Shared) -> None:
        super().__init__(shared)
        self._waiting: dict[bytes, set[int]] = {}
        """By actor, the clients that wait until it is alive."""
        self._connected: dict[bytes, set[int]] = {}
        """By actor, the clients that are connected to it."""
        self._unknown: dict[bytes, tuple[float, set[int]]] = {}
        """By unregistered actor: the time of the first call, and the waiting clients."""
        self._errors: dict[bytes, tuple[str, bytes]] = {}

    def add(self, actor: bytes) -> None:
        """Add a living actor. Clients that have already called it wait for it."""
        self._connected[actor] = set()
        _since, clients = self._unknown.pop(actor, (0.0, set()))
        self._waiting[actor] = clients

    # -- connecting ------------------------------------------------------------------------------------

    def on_connect_actor(self, node: str, client: int, actor: bytes, lost: int) -> None:
        """A client wants to call an actor.

        `lost`: the worker of the client's previous connection, which has ended. 0 if there was none.
        """
        self._nodes.by_name[node].clients.add(client)
        record = self._state.actors.get(actor)
        if record is None:
            self._unknown.setdefault(actor, (self._now(), set()))[1].add(client)
        elif record.state == records.DEAD:
            self._send_dead(client, actor)
        elif record.state == records.ALIVE and record.worker != lost:
            self._connect(client, record)
        else:
            self._waiting[actor].add(client)
            if record.state == records.RESTARTING:
                self._send_restarting(client, record)

    def _connect(self, client: int, record: records.Actor) -> None:
        link = self._nodes.by_name.get(record.node)
        if link is None:
            self._waiting[record.id].add(client)  # until the node joins again, or the actor restarts
            return
        self._waiting[record.id].discard(client)
        self._connected[record.id].add(client)
        link.send(("connect_caller", client, record.id))

    def connect_waiting(self, record: records.Actor) -> None:
        for client in sorted(self._waiting.get(record.id, ())):
            self._connect(client, record)

    def on_client_gone(self, client: int) -> None:
        for clients in (*self._waiting.values(), *self._connected.values()):
            clients.discard(client)
        for _since, clients in self._unknown.values():
            clients.discard(client)

    def tick(self, now: float) -> None:
        """Fail the calls of actors that were not registered in time."""
        for actor, (since, clients) in list(self._unknown.items()):
            if now - since > UNKNOWN_FOR_S:
                del self._unknown[actor]
                for client in clients:
                    self._send_dead(client, actor)

    # -- restarts and deaths ---------------------------------------------------------------------------

    def on_restarting(self, record: records.Actor) -> None:
        """The process of the actor has ended. Its callers wait for the next one."""
        clients, self._connected[record.id] = self._connected.get(record.id, set()), set()
        self._waiting.setdefault(record.id, set()).update(clients)
        for client in clients:
            self._send_restarting(client, record)

    def on_dead(self, actor: bytes) -> None:
        """Notify the creator and the callers of a dead actor."""
        clients = self._connected.pop(actor, set()) | self._waiting.pop(actor, set())
        for client in {ids.owner_of(actor), *clients}:
            self._send_dead(client, actor)

    def on_refused(self, actor: bytes, creator: int) -> None:
        """The actor was not registered. Notify the creator and the waiting clients."""
        _since, clients = self._unknown.pop(actor, (0.0, set()))
        for client in {creator, *clients}:
            self._send_dead(client, actor)

    def keep_error(self, actor: bytes, kind: str, packed: bytes) -> None:
        """Keep the error that calls of a dead actor raise."""
        self._errors[actor] = kind, packed
        if len(self._errors) > ERRORS_KEPT:
            del self._errors[next(iter(self._errors))]

    def _send_restarting(self, client: int, record: records.Actor) -> None:
        self._nodes.to_client(client, ("actor_restarting", client, record.id, record.cause))

    def _send_dead(self, client: int, actor: bytes) -> None:
        record = self._state.actors.get(actor)
        cause = record.cause if record is not None else "it is unknown to this cluster, or died long ago"
        kind, details = self._errors.get(actor, ("text", cause))
        self._nodes.to_client(client, ("actor_dead", client, actor, kind, details))
