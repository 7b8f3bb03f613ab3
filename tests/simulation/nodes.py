"""The real process of a node, with simulated workers, drivers, network and clock."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from rustray._base.wire.messages import Invalid, Message
from rustray._base.wire.messages.node_head import Epoch, Joined, Leaving
from rustray._base.wire.messages.node_zygote import Fork
from rustray._cluster.node.agent import NodeAgent
from rustray._cluster.node.head_link import HeadLink
from rustray._cluster.node.neighbours import Neighbours
from rustray._cluster.node.server import DRAIN_S, NodeHost, NodeProcess
from tests.simulation.clock import VirtualLoop
from tests.simulation.heads import VirtualDaemon
from tests.simulation.network import Channel, Host
from tests.simulation.workers import SimulatedWorker

if TYPE_CHECKING:
    from tests.simulation.cluster import Cluster
    from tests.simulation.drivers import SimulatedDriver

FORK_S = 0.005


class _Link(HeadLink):
    """The real link. It records the epoch of each message and the highest epoch."""

    batch_epoch = 0

    def on_epoch(self, epoch: int) -> None:
        node: Any = self._node
        node.highest_epoch = max(node.highest_epoch, epoch)
        super().on_epoch(epoch)

    def _on_messages(self, messages: list[Message]) -> None:
        for message in messages:
            if isinstance(message, Epoch):
                self.batch_epoch = message.epoch
        super()._on_messages(messages)


class VirtualHost:
    """Replaces `node.server.NodeHost`."""

    def __init__(self, _loop: Any, settings: SimpleNamespace, *_zygote: Any) -> None:
        self._settings = settings
        self._node: SimulatedNode = settings.node
        self.agent: NodeAgent | None = None

    spec = NodeHost.spec

    def make_agent(self, name: str, neighbours: Neighbours, head: Any, on_driver_gone: Any) -> NodeAgent:
        node = self._node
        self.agent = NodeAgent(
            node.loop,
            name,
            node.settings.resources,
            "/sim",
            node,
            None,
            neighbours=neighbours,
            head=head,
            on_driver_gone=on_driver_gone,
            spill_folder="/sim/spill",
        )
        return self.agent

    def resources(self) -> dict[str, float]:
        resources: dict[str, float] = self._node.settings.resources
        return resources

    def close_agent(self) -> None:
        agent, self.agent = self.agent, None
        if agent is not None:
            agent.close()


class SimulatedNode(NodeProcess, VirtualDaemon, Host):
    """One process of a node, with its workers and drivers."""

    def __init__(self, cluster: Cluster, machine: str, name: str, resources: dict[str, float]) -> None:
        loop, labels = VirtualLoop(cluster.clock, name), {"machine": machine}
        settings = SimpleNamespace(
            loop=loop, node=self, resources=resources, labels=labels, gateway=not resources
        )
        super().__init__(settings, 0, None)  # type: ignore[arg-type]
        self.cluster = cluster
        self.loop.host = self
        self.loop.on_error = cluster.on_loop_error
        self.name = machine
        self.workers: dict[int, SimulatedWorker] = {}
        self.drivers: list[SimulatedDriver] = []
        self.highest_epoch = 0
        self.gone = False
        self._name = name
        self._address = self._own_address = f"{machine}:1"
        self._security: Any = None
        self._link: Any = _Link(self.loop, self, cluster.head_addresses, self._security)
        cluster.network.hosts[self._address] = self
        self._link.start()
        self._ticks.start()

    @property
    def agent(self) -> NodeAgent | None:
        agent: NodeAgent | None = self._host.agent
        return agent

    @property
    def joined(self) -> bool:
        return self._link.session.state == "joined"

    @property
    def number(self) -> int:
        return self._link.session.number

    # -- the link

    def on_joined(self, joined: Joined) -> None:
        number, epoch = joined.number, joined.epoch
        self.cluster.trace("node", self._name, f"joined as {number}, epoch {epoch}")
        self.highest_epoch = max(self.highest_epoch, epoch)
        super().on_joined(joined)

    def from_head(self, message: Message) -> None:
        epoch = self._link.batch_epoch
        if epoch < self.highest_epoch:
            self.cluster.fail(
                f"{self._name} accepted a message of epoch {epoch} after epoch {self.highest_epoch}: {message}"
            )
        self.highest_epoch = epoch
        assert not isinstance(message, Invalid), message
        super().from_head(message)

    def on_head_lost(self, reason: str) -> None:
        self.cluster.trace("node", self._name, f"lost the head: {reason}")
        super().on_head_lost(reason)

    def on_removed(self, reason: str) -> None:
        self.cluster.trace("node", self._name, "was removed")
        super().on_removed(reason)

    def on_refused(self, reason: str, differs: str) -> None:
        self.cluster.fail(f"the head refused {self._name}: {reason}")

    def on_channel(self, channel: Channel, hello: Message) -> None:
        self._on_channel(channel, hello)  # type: ignore[arg-type]

    # -- workers

    def fork(self, fork: Fork, fd: int) -> None:
        """Start a worker after a short delay."""
        end = self.cluster.kernel.share(fd)
        delay = FORK_S * self.cluster.clock.random.uniform(0.2, 2.0)
        self.loop.call_later(delay, self._forked, fork.worker, end)

    def on_started(self, worker: int) -> None:
        """Simulated workers always start."""

    def end_job(self, job: str) -> None:
        """Simulated tasks leave no processes behind."""

    def _forked(self, client: int, end: Any) -> None:
        worker = self.workers[client] = SimulatedWorker(self, client, end)
        if self.agent is not None:
            self.agent.pool.on_forked(client, worker.pid)

    def on_worker_exit(self, worker: SimulatedWorker, code: int) -> None:
        """Report the end of a worker to the agent after a short delay."""
        self.workers.pop(worker.client, None)
        delay = self.cluster.clock.random.uniform(1e-4, 2e-3)
        self.loop.call_later(delay, self._exited, worker.client, worker.pid, code)

    def _exited(self, client: int, pid: int, code: int) -> None:
        if self.agent is not None:
            self.agent.on_worker_exited(client, code)

    # -- drivers

    def connect(self, sock: Any) -> bool:
        """Connect a driver. Return False if the node does not accept connections."""
        if self.agent is None or self.loop.dead:
            return False
        self.agent.messages.on_accept(sock)
        return True

    # -- the end

    def die(self, silent: bool = False) -> None:
        """Kill the process and its workers. With `silent`, the machine fails too, so its connections are not closed."""
        if self.gone:
            return
        self.gone = True
        self.cluster.trace("node", self._name, "dies")
        self.loop.kill()
        self.cluster.network.gone(self, silent)
        self._end_processes()

    def _end_processes(self) -> None:
        for worker in list(self.workers.values()):
            worker.die(-9)
        for driver in list(self.drivers):
            driver.die("its node is gone")

    def drain(self) -> None:
        """Finish the running tasks and leave, as after SIGUSR1."""
        if not self._draining and self.agent is not None:
            self._drain(DRAIN_S)

    def stop(self) -> None:
        """Leave the cluster."""
        if self.stopping:
            return
        self.stopping = True
        self.cluster.trace("node", self._name, "leaves")
        self._link.send(Leaving())
        self.loop.create_task(self._leave())

    async def _leave(self) -> None:
        self._link._closed = True
        if self._link._channel is not None:
            self._link._channel.close()
        if self.agent is not None:
            self.agent.neighbours.close()
        self._host.close_agent()
        self.cluster.on_node_left(self)
        self.loop.call_later(0.0, self.die)
