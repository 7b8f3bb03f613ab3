"""The real process of a head, with a simulated log, network and clock."""

from __future__ import annotations

from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from rustray._base.wire.frames import Message
from rustray._cluster.consensus.replica import raft_address
from rustray._cluster.deploy.daemon import Daemon
from rustray._cluster.head.server import HeadProcess
from tests.simulation.clock import VirtualLoop
from tests.simulation.network import Channel, Host
from tests.simulation.raft import Disk, Replica

if TYPE_CHECKING:
    from rustray._cluster.head.control_plane import Head
    from tests.simulation.cluster import Cluster


class VirtualDaemon(Daemon[Any]):
    """Replaces `Daemon`: without a folder, a log file and signals. The settings contain the loop."""

    def __init__(self, settings: SimpleNamespace, _role: str) -> None:
        self.settings = settings
        self.loop = settings.loop
        self.folder = ""
        self.stopping = self.failed = False

    def update_registry(self, **_facts: Any) -> None:
        """Do nothing, because there is no folder."""


class SimulatedHead(HeadProcess, VirtualDaemon, Host):
    """One process of a head. Its disk survives the process."""

    def __init__(self, cluster: Cluster, address: str, disk: Disk, peers: dict[str, Replica]) -> None:
        super().__init__(SimpleNamespace(loop=VirtualLoop(cluster.clock, address), idle_s=0.0))  # type: ignore[arg-type]
        self.name = address.partition(":")[0]
        self.cluster = cluster
        self._address = address
        self._heads = cluster.head_addresses
        cluster.network.hosts[address] = self
        self.replica = Replica(
            cluster.clock,
            self.loop,
            cluster.network,
            raft_address(address),
            peers,
            disk,
            on_leader=self._on_leader,
            on_follower=self._on_follower,
            on_broadcast=self._history.apply,
        )
        self._replica = self.replica  # type: ignore[assignment]
        peers[raft_address(address)] = self.replica

    @property
    def head(self) -> Head | None:
        """The control plane, as long as this head believes that it is the leader."""
        return self._connections.head if self._connections is not None else None

    def on_channel(self, channel: Channel, hello: Message) -> None:
        self._on_channel(channel, hello)  # type: ignore[arg-type]

    def _on_committed(self, *details: Any) -> None:
        super()._on_committed(*details)
        if self._connections is not None:
            self.cluster.trace("head", self.name, f"is the leader: {details}")
            self.cluster.checks.on_new_leader(self)

    async def _accepts_connections(self, address: str) -> bool:
        return await self.cluster.network.accepts_connections(address)

    def _on_follower(self) -> None:
        self.cluster.trace("head", self.name, "is no longer the leader")
        super()._on_follower()

    def die(self, silent: bool = False) -> None:
        """Kill the process. With `silent`, the machine fails too, so its connections are not closed."""
        self.loop.kill()
        self.cluster.network.gone(self, silent)
