"""The process of a node. It runs a `NodeAgent` and connects it to the head, to other nodes, and to drivers.

`deploy.processes` starts this process. It must fork the zygote first, while it has only one thread.

If the cluster has removed the node, for example after a long network failure, the node ends its workers. It then joins
again as a new node, with a new agent. A gateway ends instead.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import signal
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from rustray._base.errors import (
    AuthenticationError,
    ClusterStartError,
    SessionError,
    VersionMismatchError,
)
from rustray._base.model.exits import ExitKind, WorkerExit
from rustray._base.model.ids import NO_NODE, ClientNumber, NodeNumber, new_node_name
from rustray._base.model.launches import LABEL
from rustray._base.runtime_env.versions import installed
from rustray._base.system import batch_jobs
from rustray._base.system.processes import file_system_view
from rustray._base.text import short_duration
from rustray._base.wire.builds import VERSIONS, with_remedy
from rustray._base.wire.messages import Message
from rustray._base.wire.messages.directions import NodeToHead
from rustray._base.wire.messages.node_head import (
    DISCONNECTED_S,
    ActorExited,
    Draining,
    Join,
    Joined,
    Leaving,
    NodeReport,
    PackagesChanged,
    SlurmJobChanged,
    StopNode,
    ToClient,
)
from rustray._base.wire.messages.node_node import NeighbourHello, PullHello, ViaHello
from rustray._base.wire.messages.specs import NodeSpec
from rustray._cluster.deploy.daemon import Daemon, Ticks, read_settings
from rustray._cluster.deploy.processes import NodeSettings, ServerSettings
from rustray._cluster.node import zygote
from rustray._cluster.node.agent import NodeAgent
from rustray._cluster.node.interpreters import Spawners
from rustray._cluster.node.neighbours import Neighbours
from rustray._cluster.node.object_store import store_capacity

if TYPE_CHECKING:
    from rustray._base.wire.channels import Channel, Dial
    from rustray._base.wire.security import Security
    from rustray._cluster.grpc_api.service import GrpcServer
    from rustray._cluster.node.head_link import HeadLink
    from rustray._cluster.node.monitor import Monitor

log = logging.getLogger(__name__)

DIAL_S = 3.0
VERSIONS_S = 2.0
"""Seconds between two looks at the installed packages and at the end of the Slurm job."""
REASON_S = 2.0
"""Seconds between two reports to clients about an outage."""
LONELY_S = 30.0
"""Seconds after which a gateway without a driver ends."""
LAST_SEARCH_S = 30.0
"""After a sleep of more than `DISCONNECTED_S`, a gateway waits this many seconds for a head, which may have slept."""
DRAIN_S = 60.0
"""Maximum number of seconds that a draining node waits for its tasks, and for other nodes to copy its objects."""
EVACUATE_S = 0.2
"""Seconds after which a draining node asks other nodes again to copy its objects."""
_REFUSALS = {"token": AuthenticationError, "version": VersionMismatchError}


def main() -> None:
    """Run a node. It reads its settings from standard input."""
    settings = read_settings(NodeSettings)
    NodeProcess(settings, *zygote.start()).run()


class NodeProcess(Daemon[NodeSettings]):
    """The process of a node.

    SIGTERM ends the node immediately, and its running tasks are lost. SIGUSR1 drains the node first, for up to
    `DRAIN_S`. SIGUSR2 drains it until all tasks have finished, and so does SIGUSR1 in the job of a launcher.
    """

    def __init__(self, settings: NodeSettings, zygote_pid: int, zygote_socket: socket.socket) -> None:
        super().__init__(settings, "node")

        self._name = new_node_name()
        self._gateway = settings.gateway
        self._versions = {} if self._gateway else installed()
        self._next_versions = 0.0
        self._address = self._own_address = ""
        """Where other nodes connect, and where this process listens. They differ if another process forwards."""
        self._job = SlurmJobChanged(batch_jobs.end_time(), is_suspended=False)
        self._draining = False
        self._reported_lost = False
        self._next_reason = 0.0
        self._ticks = Ticks(self.loop, self._tick, self._pause_s)
        self._host = NodeHost(self.loop, settings, zygote_pid, zygote_socket)
        self._monitor: Monitor | None = None
        self._security: Security
        self._dial: Dial | None = None
        """Replaces `channels.dial`."""
        self._grpc: GrpcServer | None = None
        self._link: HeadLink | None = None
        self._first_join: asyncio.Future[None] = self.loop.create_future()

    async def _listen(self) -> None:
        from rustray._base.wire.security import Security, reachable_address, reachable_host
        from rustray._cluster.grpc_api.service import GrpcServer

        settings = self.settings
        self._security = Security.load(settings.token, settings.tls_folder, insecure=settings.insecure)
        host = settings.host or reachable_host(settings.heads[0])
        self._grpc = GrpcServer(settings.socket, self._security, self._on_channel)
        bound = await self._grpc.start(host, settings.port)
        self._address = self._own_address = reachable_address(bound, settings.heads[0])

    async def begin(self) -> None:
        from rustray._cluster.node.head_link import HeadLink

        settings = self.settings
        await self._listen()
        self._link = HeadLink(self.loop, self, settings.heads, self._security, self._dial)
        self._link.start()
        try:
            await asyncio.wait_for(asyncio.shield(self._first_join), settings.join_timeout)
        except TimeoutError:
            raise ClusterStartError(
                f"No head accepted this node within {settings.join_timeout:g} s. "
                f"Tried: {', '.join(settings.heads)}. Last error: {self._link.session.trouble}"
            ) from None
        self._host.listen()
        self._ticks.start()
        # The tasks of a launched node may use all the time that its job has left.
        drain_s = math.inf if LABEL in settings.labels else DRAIN_S
        self.loop.add_signal_handler(signal.SIGUSR1, self._drain, drain_s)
        self.loop.add_signal_handler(signal.SIGUSR2, self._drain, math.inf)
        if batch_jobs.slurm_job():  # Slurm sends SIGTSTP two seconds before SIGSTOP
            for number in signal.SIGTSTP, signal.SIGCONT:
                self.loop.add_signal_handler(number, self._check_job, number == signal.SIGTSTP)
        if self._gateway:
            self.loop.call_later(LONELY_S, self._stop_if_lonely)
        self.report_ready()

    # -- called by the link to the head ------------------------------------------------------------------

    @property
    def _accepts_no_tasks(self) -> bool:
        return self._gateway or self._draining

    def join_message(self, number: NodeNumber) -> Join:
        """Return the first message for a head, with the present state of the node."""
        spec = self._host.spec(self._name) | {
            "number": number,
            "address": self._address,
            "gateway": self._gateway,
            "view": file_system_view(),
            "versions": self._versions,
            "is_forwarded": self._address != self._own_address,
        }
        report = NodeReport()
        if self._host.agent is not None and self._link is not None:
            report = self._host.agent.report()
            report.draining = self._accepts_no_tasks
            unacknowledged = self._link.session.unacknowledged()
            report.exits = tuple(
                message.process for message in unacknowledged if isinstance(message, ActorExited)
            )
        return Join(VERSIONS, spec, report)

    def on_joined(self, joined: Joined) -> None:
        """The node belongs to the cluster: for the first time, again, or with a new number."""
        assert self._link is not None
        agent = self._host.agent
        numbers = [node.number for node in joined.nodes]
        if agent is None:
            agent = self._make_agent(joined.number, self._link, numbers)
            agent.durable.refresh()
        agent.neighbours.follow(joined.epoch)
        agent.neighbours.remove_others(numbers)
        for node in joined.nodes:
            agent.on_node_up(node)
        if self._accepts_no_tasks:
            self._link.send(Draining())
        for report in agent.task_metrics.repeats():
            self._link.send(report)
        agent.outage.on_found()
        agent.actors.request_again()
        agent.named_objects.on_joined()
        agent.memory.on_joined()
        agent.leases.gpu_sharing.on_joined()
        self.update_registry(
            address=self._address, name=self._name, number=joined.number, heads=joined.heads, joined=True
        )
        self._reported_lost = False
        if not self._first_join.done():
            self._first_join.set_result(None)

    def _make_agent(self, number: NodeNumber, link: HeadLink, nodes: Sequence[NodeNumber]) -> NodeAgent:
        from rustray._base.wire.channels import dial_patiently
        from rustray._cluster.node.monitor import Monitor

        open_channel = partial(self._dial or dial_patiently, security=self._security, timeout=DIAL_S)
        neighbours = Neighbours(self.loop, number, nodes, open_channel, link.on_epoch)
        on_driver_gone = self._stop_if_lonely if self._gateway else lambda: None
        agent = self._host.make_agent(self._name, neighbours, link.send, on_driver_gone)
        agent.on_change = self._ticks.on_event
        self._monitor = Monitor(agent)
        return agent

    def from_head(self, message: Message) -> None:
        if isinstance(message, StopNode):
            self.stop()
        elif self._host.agent is not None:
            if not isinstance(message, ToClient):  # an answer leaves no work for the ticks
                self._ticks.on_event()
            self._host.agent.from_head(message)

    def on_head_lost(self, reason: str) -> None:
        """No head answers. The link searches for one."""
        if not self._reported_lost:
            self._reported_lost = True
            self.update_registry(joined=False)
        if self._host.agent is not None:
            self._host.agent.outage.on_lost(*self._describe_outage(reason))

    def _describe_outage(self, reason: str) -> tuple[str, Sequence[str]]:
        """Return the reason and the addresses of the heads, for the messages of clients."""
        assert self._link is not None
        return reason, self._link.session.addresses

    def on_removed(self, reason: str) -> None:
        if self._gateway:
            self._end_programs(reason)
            return
        if self._monitor is not None:
            self._monitor.stop()
            self._monitor = None
        if self._host.agent is not None:
            self._host.agent.neighbours.close()
        self._host.close_agent()

    def _end_programs(self, reason: str) -> None:
        """End the sessions of this gateway, and the gateway itself."""
        error = SessionError(
            f"This program has lost its cluster: {reason.rstrip('.')}. Call init() again. In a notebook, "
            "%rustray attach then brings the results of cells."
        )
        if (agent := self._host.agent) is not None:
            for driver in agent.clients.drivers():
                agent.messages.disconnect(driver, error)
        self.stop()

    def on_refused(self, reason: str, differs: str) -> None:
        """The cluster does not accept this node. For `differs` see `head_session.Refused`."""
        if differs == "version":
            reason = with_remedy(reason, "node")
        error = _REFUSALS.get(differs, ClusterStartError)(reason)
        if not self._first_join.done():
            self._first_join.set_exception(error)
        else:
            self.failed = True
            self.stop()

    def _on_channel(self, channel: Channel, hello: Message) -> None:
        agent = self._host.agent
        if agent is None:
            channel.close("this node has not joined its cluster yet")
        elif isinstance(hello, NeighbourHello):
            agent.neighbours.on_channel(channel, hello)
        elif isinstance(hello, ViaHello):
            agent.neighbours.pass_on(channel, hello)
        elif isinstance(hello, PullHello):
            agent.store.on_channel(channel, hello.number)
        else:
            channel.close(f"a node does not accept channels that begin with {type(hello).__name__}")

    def _pause_s(self) -> float:
        agent = self._host.agent
        return math.inf if agent is None else agent.pause_s

    def _tick(self) -> None:
        if self.stopping:
            self._ticks.stop()
            return
        agent = self._host.agent
        if agent is not None:
            now = self.loop.time()
            agent.tick()
            if self._monitor is not None:
                self._monitor.tick(now)
            if now >= self._next_reason and self._link is not None and self._link.session.trouble:
                # Each attempt to reach a head may fail for another reason.
                self._next_reason = now + REASON_S
                self.on_head_lost(self._link.session.trouble)
            if self._gateway:
                self._check_absence(agent.outage.seconds)
            elif now >= self._next_versions:
                self._next_versions = now + VERSIONS_S
                self._check_job(self._job.is_suspended)
                before = self._versions
                self._versions = installed()
                if self._versions != before:
                    agent.head(PackagesChanged(self._versions))

    def _check_job(self, is_suspended: bool) -> None:
        batch_jobs.times.cache_clear()
        before, self._job = self._job, SlurmJobChanged(batch_jobs.end_time(), is_suspended)
        if self._job != before and self._host.agent is not None:
            self._host.agent.leases.report_job(self._job)

    def _check_absence(self, searched_s: float) -> None:
        """End a gateway whose job the cluster no longer keeps. The cluster itself may have stopped since then."""
        assert self._link is not None
        if searched_s > LAST_SEARCH_S and self._link.absent_s > DISCONNECTED_S:
            self._end_programs(f"no head has answered for more than {short_duration(DISCONNECTED_S)}")

    def has_own_driver(self) -> bool:
        """Return whether this is a gateway with a connected driver."""
        agent = self._host.agent
        return self._gateway and agent is not None and bool(agent.clients.drivers())

    def _stop_if_lonely(self) -> None:
        if not self.has_own_driver():
            self.stop()

    def _drain(self, timeout: float) -> None:
        if not self._draining and self._link is not None:
            self._draining = True
            self._link.send(Draining())
            self._drained = self.loop.create_task(self._stop_when_drained(timeout))

    async def _stop_when_drained(self, timeout: float) -> None:
        deadline = self.loop.time() + timeout
        left: set[bytes] = set()
        awaited: set[bytes] | None = None
        while self.loop.time() < deadline:
            await asyncio.sleep(EVACUATE_S)
            agent = self._host.agent
            if agent is None:
                break
            left = agent.store.evacuate() | agent.named_objects.kept
            if all(not lease.client for lease in agent.leases.here.values()):
                # Only actors are left, and they may never end. The node does not wait for objects that they create now.
                if awaited is None:
                    awaited = left
                    deadline = min(deadline, self.loop.time() + DRAIN_S)
                awaited &= left
                if not awaited and not await asyncio.to_thread(_has_undelivered_results):
                    break
        else:
            text = "the node stops before draining is complete. Objects without a copy on another node: %d"
            log.warning(text, len(left))
        self.stop()

    async def end(self) -> None:
        if self._link is not None:
            self.update_registry(
                joined=False, is_stopping=True
            )  # its drivers can then tell a stop from a crash
            if self._host.agent is not None:
                if (metrics := self._host.agent.task_metrics.take()) is not None:
                    self._link.send(metrics)
            self._link.send(Leaving())
            await self._link.close()
        await self._host.end_workers()
        if self._grpc is not None:
            await self._grpc.stop()
        if self._host.agent is not None:
            self._host.agent.neighbours.close()
        self._host.close()


def _has_undelivered_results() -> bool:
    """Return whether a cell server on this node still waits for the task of a cell, or has pending results."""
    from rustray._storage.durable.runs import runs_on_nodes

    return any(
        stored.state.is_pending or (stored.run.kind == "cell" and stored.run.is_active)
        for stored in runs_on_nodes([os.getpid()])
    )


ACCEPT_PAUSE_S = 0.5
"""Seconds until the next attempt if a connection could not be accepted."""
ZYGOTE_DIED = WorkerExit(
    ExitKind.SIGNAL,
    "was stopped because the zygote of its node, the process that starts workers, has ended",
    "The node has started a new zygote. The node's log shows how the old one ended",
)


class NodeHost:
    """Accepts drivers and starts workers for a `NodeAgent`. A later agent may replace the first one.

    Of the settings, only "folder", "socket", "resources" and the options of the object store are used. `agent` is None
    before the node has joined, and between two agents.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        settings: NodeSettings | ServerSettings,
        zygote_pid: int,
        zygote_socket: socket.socket,
    ) -> None:
        self._loop = loop
        self._settings = settings
        self._spawner = Spawners(loop, self, zygote_pid, zygote_socket)
        self._listener: socket.socket | None = None
        self._accept_timer: asyncio.TimerHandle | None = None
        self.agent: NodeAgent | None = None

    def spec(self, name: str) -> NodeSpec:
        """Describe a node that has no number and no address yet, for its head."""
        return {
            "name": name,
            "number": NO_NODE,
            "resources": self.resources(),
            "labels": self._settings.labels,
            "address": "",
            "hostname": socket.gethostname(),
            "slurm_job": batch_jobs.slurm_job(),
            "job_end": batch_jobs.end_time(),
            "pid": os.getpid(),
            "gateway": False,
        }

    def resources(self) -> dict[str, float]:
        """Return the resources of the node. A gateway has none."""
        if not self._settings.resources:
            return {}
        space = store_capacity(self._settings.object_store_memory)
        return {**self._settings.resources, "object_store_memory": float(space)}

    def make_agent(
        self,
        name: str,
        neighbours: Neighbours,
        head: Callable[[NodeToHead], None],
        on_driver_gone: Callable[[], None] = lambda: None,
    ) -> NodeAgent:
        self.agent = NodeAgent(
            self._loop,
            name,
            self._settings.resources,
            self._settings.folder,
            self._spawner,
            self._settings.object_store_memory,
            neighbours=neighbours,
            head=head,
            on_driver_gone=on_driver_gone,
            spill_folder=self._settings.object_spilling_directory,
        )
        return self.agent

    def listen(self) -> None:
        self._listener = listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        listener.bind(self._settings.socket)
        os.chmod(self._settings.socket, 0o600)
        listener.listen(128)
        listener.setblocking(False)  # noqa: FBT003
        self._loop.add_reader(listener.fileno(), self._accept, listener)

    def _accept(self, listener: socket.socket) -> None:
        try:
            sock, _address = listener.accept()
        except BlockingIOError, ConnectionAbortedError:
            return  # the driver has disconnected again
        except OSError as error:
            # Usually, too many files are open. The connection still waits, so without a pause the loop would try again
            # immediately.
            log.error("cannot accept drivers: %s", error)
            self._loop.remove_reader(listener.fileno())
            self._accept_timer = self._loop.call_later(
                ACCEPT_PAUSE_S, self._loop.add_reader, listener.fileno(), self._accept, listener
            )
            return
        if self.agent is not None:
            self.agent.messages.on_accept(sock)
        else:
            sock.close()  # the node is about to join as a new node

    # -- worker processes: see `spawner.WorkerEvents` --------------------------------------------------

    def needs(self, worker: ClientNumber) -> bool:
        return self.agent is not None and self.agent.pool.needs(worker)

    def receive_all(self, worker: ClientNumber) -> None:
        if self.agent is not None:
            self.agent.clients.receive_all(worker)

    def on_forked(self, worker: ClientNumber, pid: int) -> None:
        if self.agent is not None:
            self.agent.pool.on_forked(worker, pid)

    def on_exited(self, worker: ClientNumber, exit_code: int) -> None:
        if self.agent is not None:
            self.agent.on_worker_exited(worker, exit_code)

    def on_lost(self, worker: ClientNumber) -> None:
        if self.agent is not None and (process := self.agent.pool.workers.get(worker)) is not None:
            self.agent.pool.kill(process, *ZYGOTE_DIED)

    def on_setup_failed(self, worker: ClientNumber, reason: str) -> None:
        if self.agent is not None:
            self.agent.pool.on_setup_failed(worker, reason)

    def on_delayed(self, reason: str) -> None:
        if self.agent is not None:
            self.agent.on_delayed(reason)

    async def end_workers(self) -> None:
        if self.agent is not None:
            await self.agent.pool.terminate_all(
                ExitKind.NODE_LOST, "was stopped because its node is shutting down"
            )

    def close_agent(self) -> None:
        agent, self.agent = self.agent, None
        if agent is not None:
            agent.close()
        self._spawner.end_all_jobs()

    def close(self) -> None:
        if self._accept_timer is not None:
            self._accept_timer.cancel()
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()
        try:
            self.close_agent()
        finally:
            self._spawner.close()


if __name__ == "__main__":
    main()
