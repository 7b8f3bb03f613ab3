"""The checks of the simulation: during the run, and at the end when the cluster is idle (`Checks.problems`)."""

from __future__ import annotations

import marshal
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rustray._base.model import ids
from rustray._base.wire.messages.node_head import Grant
from rustray._client.actors import ActorChannel
from rustray._client.records import Task
from rustray._cluster.head import state_records
from rustray._cluster.head.control_plane import Head
from tests.simulation.clients import error_text
from tests.simulation.ends import Ends
from tests.support import invariants

if TYPE_CHECKING:
    from tests.simulation.clients import Session
    from tests.simulation.cluster import Cluster
    from tests.simulation.drivers import SimulatedDriver
    from tests.simulation.heads import SimulatedHead
    from tests.simulation.nodes import SimulatedNode
    from tests.simulation.workers import SimulatedWorker

SANITY_SHARE = 0.05
"""Part of the scheduler's steps after which its ledger is checked."""


class Checks:
    """The history of one run. `Cluster.fail` receives each violation."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.ends = Ends(cluster)
        self.leases: set[int] = set()
        self.epochs: set[int] = set()
        self.written: dict[bytes, SimulatedDriver] = {}
        self.jobs: dict[int, int] = {}
        self.actors: dict[bytes, dict[str, Any]] = {}
        self.submitted: dict[tuple[int, int], Task] = {}
        self.published: set[tuple[int, int]] = set()
        self.started: dict[tuple[int, int], list[str]] = {}
        self._once: set[tuple[int, int]] = set()
        """Tasks that may start only once."""
        self._hosted: dict[tuple[bytes, int, int], int] = {}
        """Number of the node by (actor, incarnation, epoch of the leader that started it)."""
        self._seen: dict[tuple[int, bytes], int] = {}
        """Latest incarnation that answered, by (caller, actor)."""

    # -- during the run

    def on_new_leader(self, process: SimulatedHead) -> None:
        """Check that the new leader has all acknowledged data, and watch the leases that it grants."""
        head = process.head
        assert head is not None
        cluster, state = self._cluster, head.state
        if head.epoch in self.epochs:
            cluster.fail(f"two leaders of epoch {head.epoch}")
        self.epochs.add(head.epoch)
        for key in self.written:
            if key not in state.kv.get("sim", {}):
                cluster.fail(f"the new leader {process.name} lacks the acknowledged key {key!r}")
        for job, client in self.jobs.items():
            at = state.jobs.get(job)
            if at is None or at.client != client:
                cluster.fail(f"the new leader {process.name} lacks the acknowledged job {job} of {client:x}")
        scheduler, random = head.scheduler, cluster.clock.random
        step = scheduler.step

        def checked(event: Any, now: float) -> list[Any]:
            decided = step(event, now)
            cluster.trace("sched", process.name, event, decided)
            for action in decided:
                if isinstance(action, Grant):
                    if action.lease in self.leases:
                        cluster.fail(f"lease {action.lease:x} was granted twice")
                    self.leases.add(action.lease)
            if cluster.strict or random.random() < SANITY_SHARE:
                invariants.check(scheduler)
            return decided

        scheduler.step = checked  # type: ignore[method-assign]

    def on_driver(self, driver: SimulatedDriver) -> None:
        assert driver.session is not None
        job, client = driver.session.info["job"], driver.session.client
        if self.jobs.setdefault(job, client) != client:
            self._cluster.fail(f"two drivers have the job {job}")

    def on_actor_created(self, _driver: SimulatedDriver, actor: bytes, spec: dict[str, Any]) -> None:
        self.actors[actor] = spec

    def on_submitted(self, session: Session, task: Task) -> None:
        self.submitted[session.client, task.number] = task
        self.ends.on_submitted(session.client, task)
        if task.retries == 0:
            self._once.add((session.client, task.number))

    def on_started(self, worker: SimulatedWorker, client: int, number: int) -> None:
        """A worker starts a task."""
        key = client, number
        before = self.started.setdefault(key, [])
        self._cluster.trace("task", f"{client:x}:{number}", f"starts on {worker.loop.name}")
        if before and key in self._once:
            details = f"started on {worker.loop.name} after {before}"
            self._cluster.fail(f"task {client:x}:{number} must not be repeated, but {details}")
        before.append(worker.loop.name)
        self.ends.on_started(worker, client, number)

    def on_published(self, client: int, number: int, ok: bool, payload: Any) -> None:
        key = client, number
        result = marshal.loads(payload) if ok else error_text(payload)
        self._cluster.trace("task", f"{client:x}:{number}", f"{'finished' if ok else 'failed'}: {result}")
        if key in self.published:
            self._cluster.fail(f"task {client:x}:{number} has two results")
        self.published.add(key)
        target = self.submitted[key].target
        if ok and isinstance(target, ActorChannel):
            incarnation = result[1]
            if incarnation < self._seen.get((client, target.id), 0):
                self._cluster.fail(
                    f"{client:x} received an answer of an old incarnation of {target.id.hex()}"
                )
            self._seen[client, target.id] = incarnation
        if not ok and isinstance(target, ActorChannel):
            self.ends.on_call_failed(client, number, result)
        if not ok and self._cluster.calm:
            self._check_error(result)

    def _check_error(self, error: str) -> None:
        """Without faults, a task can fail only because of its user."""
        expected = (
            "never be scheduled",
            "is dead",
            "an error of the task",
            "died while it ran",
            "exit code 1",
            "it",
        )
        if not any(text in error for text in expected):
            self._cluster.fail(f"a task failed without a fault: {error}")

    def on_written(self, driver: SimulatedDriver, key: bytes, ok: bool, added: Any) -> None:
        self._cluster.trace("kv", driver.name, key, ok, added)
        if not ok:
            self._cluster.fail(f"{driver.name} could not write: {error_text(added)}")
        elif added is not True:
            self._cluster.fail(f"{driver.name} wrote {key!r} once, but the cluster wrote it twice")
        self.written[key] = driver

    def on_hosted(self, worker: SimulatedWorker) -> None:
        """Check that no other process of the node hosts the actor, except a process that is being killed."""
        assert worker.actor is not None
        self._cluster.trace(
            "actor", worker.actor, f"incarnation {worker.incarnation} starts on {worker.loop.name}"
        )
        self._start_once(worker, worker.actor)
        for other in worker.node.workers.values():
            if other is not worker and other.actor == worker.actor and not other.dead:
                agent = worker.node.agent
                at = agent.pool.workers.get(other.client) if agent is not None else None
                if at is not None and at.termination is None:
                    self._cluster.fail(f"{worker.actor!r} was started twice on {worker.node._name}")

    def _start_once(self, worker: SimulatedWorker, actor: bytes) -> None:
        """Check that a leader starts an incarnation on another node only after the first node is lost."""
        agent = worker.node.agent
        process = agent.pool.workers.get(worker.client) if agent is not None else None
        for lease in process.leases if process is not None else ():
            epoch = lease >> 32
            before = self._hosted.get((actor, worker.incarnation, epoch), 0)
            if before and self._is_member(before, epoch):
                details = f"incarnation {worker.incarnation} of {actor.hex()} started on {worker.node._name}"
                self._cluster.fail(f"{details} after it was on node {before}, by the leader of epoch {epoch}")
            self._hosted[actor, worker.incarnation, epoch] = worker.node.number

    def _is_member(self, number: int, epoch: int) -> bool:
        """Return whether the leader of this epoch still leads and has this node."""
        for process in self._cluster.heads.values():
            if process.head is not None and process.head.epoch == epoch:
                nodes = process.head.state.nodes.values()
                return any(node.number == number and node.removed is None for node in nodes)
        return False

    def while_disconnected(self, gateway: SimulatedNode) -> Iterator[str]:
        """Iterate over the leases that a gateway still has after a long silence, although their workers are idle."""
        for node in self._cluster.nodes:
            for lease, (process, client, _key) in node.agent.leases.here.items() if node.agent else ():
                worker = node.workers.get(process.client)
                if ids.node_of(client) == gateway.number and worker is not None and worker.current is None:
                    yield f"{gateway._name} is disconnected, but has the idle lease {lease:x} on {node._name}"

    # -- at the end

    def problems(self) -> Iterator[str]:
        """Iterate over the problems that remain when the cluster should be idle."""
        cluster = self._cluster
        leading = [process for process in cluster.heads.values() if process.head is not None]
        if len(leading) != 1:
            yield f"{len(leading)} heads are leaders"
            return
        head = leading[0].head
        assert head is not None
        yield from self._links(head)
        yield from self._drivers()
        if cluster.drivers_idle():
            yield from self._leases(head)
            yield from self._jobs(head)
            yield from self._actors(head)
            yield from self._workers(head)
            yield from self._replicas()
            yield from self.ends.lost_calls(head)
        invariants.check(head.scheduler)

    def _links(self, head: Head) -> Iterator[str]:
        names = {node._name for node in self._cluster.nodes}
        linked = {link.name for link in head.nodes.by_name.values()}
        if linked != names:
            yield f"the head is connected to {sorted(linked)}, but the nodes are {sorted(names)}"
        members = {name for name, node in head.state.nodes.items() if node.removed is None}
        if members != names:
            yield f"the replicated state has the nodes {sorted(members)}, but the nodes are {sorted(names)}"
        for node in self._cluster.nodes:
            session = node._link.session
            if not node.joined:
                yield f"{node._name} is {session.state}: {session.trouble}"
            elif session.epoch != head.epoch:
                yield f"{node._name} follows epoch {session.epoch}, not {head.epoch}"
            if session._kept:
                yield f"{node._name} still has unacknowledged messages: {session._kept}"
        for link in head.nodes.by_name.values():
            if link.busy or link.waiting:
                yield f"the head runs {link.busy} commands of {link.name}, and {len(link.waiting)} wait"
        if not head.members.settled:
            yield "the head still waits for nodes"

    def _drivers(self) -> Iterator[str]:
        for driver in self._cluster.drivers:
            if driver.alive and not driver.idle:
                session = driver.session
                if session is None or not driver.welcome:
                    yield f"{driver.name} is not connected"
                else:
                    waiting = {
                        number: (getattr(task.target, "name", "?"), task.sent_to is not None)
                        for number, (task, _done) in session.tasks.waiting.items()
                    }
                    asked = list(session._requests)
                    yield f"{driver.name} ({session.client:x}) waits for the tasks {waiting} and the answers {asked}"

    def _leases(self, head: Head) -> Iterator[str]:
        for node in self._cluster.nodes:
            agent = node.agent
            if agent is None:
                continue
            known, had = set(head.status.leases_on(node._name)), set(agent.leases.here)
            if known != had:
                text = f"only the head has {_hex(known - had)}, and only the node has {_hex(had - known)}"
                yield f"leases on {node._name}: {text}"
            for lease, (_worker, client, _key) in agent.leases.here.items():
                if client:
                    yield f"client {client:x} still has the lease {lease:x} on {node._name}"
            if agent.remote_leases.leases:
                yield f"{node._name} has the leases {_hex(agent.remote_leases.leases)} of other nodes"
            if agent.leases.of_remote_clients:
                yield f"{node._name} still has the remote clients {agent.leases.of_remote_clients}"
            awaited = {at.client: at.awaited for at in agent.clients.connected.values() if at.awaited}
            if awaited:
                yield f"clients on {node._name} wait for actors: {awaited}"
        for row in head.status.waiting():
            if not row["infeasible"]:
                yield f"a demand still waits: {row}"

    def _jobs(self, head: Head) -> Iterator[str]:
        running = {job.id: job.client for job in head.state.jobs.values() if job.end is None}
        alive = {
            driver.session.info["job"]: driver.session.client
            for driver in self._cluster.drivers
            if driver.alive and driver.session is not None
        }
        if running != alive:
            yield f"the running jobs are {running}, but the drivers are {alive}"
        for node in self._cluster.nodes:
            for job in node.agent.jobs.by_number if node.agent is not None else ():
                if job not in running and not _has_detached(head, job):
                    yield f"{node._name} still has the ended job {job}"

    def _actors(self, head: Head) -> Iterator[str]:
        hosting: dict[bytes, list[tuple[str, int]]] = {}
        for node in self._cluster.nodes:
            for worker in node.workers.values():
                if worker.actor is not None:
                    hosting.setdefault(worker.actor, []).append((node._name, worker.incarnation))
        for record in head.state.actors.values():
            place = f"incarnation {record.incarnation}, on {record.node or '-'}"
            details = f"actor {record.id.hex()} is {record.state}, {place}"
            hosts = hosting.pop(record.id, [])
            if record.state == state_records.DEAD:
                if hosts:
                    yield f"{details}, but runs on {hosts}"
                continue
            if record.state == state_records.ALIVE and hosts != [(record.node, record.incarnation)]:
                yield f"{details}, but runs on {hosts}"
            if record.state != state_records.ALIVE and (
                record.complete or record.state != state_records.PENDING
            ):
                yield f"{details}, but does not become alive ({hosts})"
            owner = ids.owner_of(record.id)
            if not record.detached and owner not in self._clients():
                yield f"{details}, but its owner {owner:x} is gone"
            if waiting := head.callers._waiting.get(record.id):
                yield f"{details}, but {waiting} still wait for it"
        for actor, hosts in hosting.items():
            yield f"the unknown actor {actor.hex()} runs on {hosts}"
        if unreported := head.starts.unreported:
            yield f"no node has reported the actors {unreported}"

    def _clients(self) -> set[int]:
        return {
            client
            for node in self._cluster.nodes
            if node.agent is not None
            for client in node.agent.clients.connected
        }

    def _workers(self, head: Head) -> Iterator[str]:
        for node in self._cluster.nodes:
            for worker in node.workers.values():
                job = head.state.jobs.get(worker.job)
                over = job is None or job.end is not None
                if worker.job and over and not _has_detached(head, worker.job):
                    yield f"{worker.loop.name} still runs, but its job {worker.job} has ended"
                if worker.session.leases._leases:
                    yield f"{worker.loop.name} still has the leases {_hex(worker.session.leases._leases)}"
        for driver in self._cluster.drivers:
            if driver.alive and driver.session is not None and driver.session.leases._leases:
                yield f"{driver.name} still has the leases {_hex(driver.session.leases._leases)}"

    def _replicas(self) -> Iterator[str]:
        states = [process.replica.state.to_dict() for process in self._cluster.heads.values()]
        if any(state != states[0] for state in states):
            yield "the heads have different states"


def _has_detached(head: Head, job: int) -> bool:
    return any(
        a.job == job and a.detached and a.state != state_records.DEAD for a in head.state.actors.values()
    )


def _hex(numbers: Any) -> list[str]:
    return [f"{number:x}" for number in sorted(numbers)]
