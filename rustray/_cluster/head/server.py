"""The process of one head: its copy of the replicated log, and the connections of nodes while it is the leader.

`deploy.processes` starts this process. When a head is elected, it commits `become_leader`, which gives it an epoch.
Then it creates the control plane and accepts nodes. The other heads send nodes the address of the leader.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import signal
import time
from collections.abc import Mapping
from hashlib import sha256
from typing import TYPE_CHECKING, cast

from rustray._base.errors import ClusterStartError, OptionError
from rustray._base.wire.messages import Invalid, Message
from rustray._base.wire.messages.directions import NodeToHead
from rustray._base.wire.messages.node_head import Join, JoinRefused, StopNode
from rustray._base.wire.probes import accepts_connections
from rustray._base.wire.security import Security, is_own_host, join_address, reachable_address, split_address
from rustray._cluster.consensus.replica import grpc_address, raft_address
from rustray._cluster.deploy import registry
from rustray._cluster.deploy.daemon import Daemon, read_settings
from rustray._cluster.deploy.pair_files import PairFiles, PairWriter, SavedPairs
from rustray._cluster.deploy.processes import HeadSettings
from rustray._cluster.head import commands
from rustray._cluster.head.commits import Log
from rustray._cluster.head.connections import NodeConnections
from rustray._cluster.head.kept_pairs import KeepingLog, Pair, first_batch
from rustray._cluster.head.metrics import SEND_EVERY_S, History
from rustray._cluster.head.state import ClusterState
from rustray._cluster.head.state_records import LeaderResult

if TYPE_CHECKING:
    from rustray._base.wire.channels import Channel, ChannelServer
    from rustray._cluster.consensus.replica import Replica

log = logging.getLogger(__name__)

CHECK_VOTE_S = 0.5
"""How often a head without a vote checks whether it can vote now."""
RETRY_S = 0.5
"""If an elected head cannot commit its election, it tries again after this time. Its disk may have space then."""


def main() -> None:
    """Run a head. The settings come from standard input."""
    HeadProcess(read_settings(HeadSettings)).run()


class HeadProcess(Daemon[HeadSettings]):
    """Runs one head: its copy of the replicated log, and the control plane while it is the leader."""

    def __init__(self, settings: HeadSettings) -> None:
        super().__init__(settings, "head")
        self._address = ""
        self._heads: list[str] = []
        self._storage = ""
        self._channels: ChannelServer | None = None
        self._replica: Replica | None = None
        self._connections: NodeConnections | None = None
        """None while this head is not the leader."""
        self._elections = 0
        self._pair_files: PairFiles | None = None
        """None if the journal stays when the cluster stops."""
        self._origin = b""
        self._saved = SavedPairs({})
        self._unrestored: list[Pair] = []
        self._keeping: KeepingLog | None = None
        self._history = History()

    async def begin(self) -> None:
        """Listen for nodes and start the replica."""
        from rustray._base.wire.channels import ChannelServer
        from rustray._cluster.consensus.replica import Replica

        settings = self.settings
        if settings.certificates:
            security = Security.with_certificates(settings.token, settings.certificates)
        else:
            security = Security.load(settings.token, settings.tls_folder, insecure=settings.insecure)
        self._channels = ChannelServer(security, self._on_channel, NodeToHead)
        bound = await self._channels.start(settings.host, settings.port)
        self._heads = list(settings.heads) or [reachable_address(bound)]
        self._address = _own_address(bound, self._heads)
        self._storage = settings.storage or registry.head_storage(self._address)
        if settings.cluster and self._loses_state:
            self._origin = sha256(f"pairs of {security.token}".encode()).digest()
            self._pair_files = PairFiles(settings.cluster)
            saved = self._pair_files.read()
            self._unrestored = [(namespace, key, value) for (namespace, key), value in saved.pairs.items()]
            self._saved = saved._replace(pairs={})
        others = [raft_address(head) for head in self._heads if head != self._address]
        host, _port = split_address(bound)
        _host, port = split_address(raft_address(self._address))
        self._replica = Replica(
            address=raft_address(self._address),
            others=others,
            folder=self._storage,
            security=security,
            state=ClusterState(),
            loop=self.loop,
            on_leader=self._on_leader,
            on_follower=self._on_follower,
            bind=join_address(host, port),
            on_broadcast=self._history.apply,
            on_failed=self._on_failed,
        )
        try:
            tls_folder = settings.tls_folder
            if settings.certificates:
                tls_folder = os.path.join(self._storage, registry.LOCAL_TLS_FOLDER)
                registry.store_certificates(tls_folder, settings.certificates)
            registry.store_token(self._storage, security.token)
            registry.update(
                self.folder,
                name=f"head-{self._heads.index(self._address) + 1}",
                address=self._address,
                heads=self._heads,
                storage=self._storage,
                tls_folder=tls_folder,
                leads=False,
                waits=self._replica.waiting,
            )
        except OSError as error:  # without the file, clients cannot find the address
            raise ClusterStartError(f"{self.folder} cannot be written: {error}") from error
        self._check_vote(self._replica.waiting)
        if others:
            self._share_history()
        self.report_ready()

    @property
    def _loses_state(self) -> bool:
        """Whether the journal is removed when the cluster stops."""
        is_temporary = len(self._heads) == 1 and not self.settings.storage
        return is_temporary or os.path.dirname(self._storage) == self.folder

    def _check_vote(self, previous: str) -> None:
        """Publish the reason why this head cannot vote, until it can."""
        if self._replica is None or self.stopping:
            return
        reason = self._replica.waiting
        if reason != previous:
            log.info("this head cannot vote: %s", reason) if reason else log.info("this head can vote")
            self.update_registry(waits=reason)
        if reason:
            self.loop.call_later(CHECK_VOTE_S, self._check_vote, reason)

    # -- elections -------------------------------------------------------------------------------------

    def _on_leader(self) -> None:
        self._elections += 1
        self._become_leader(self._elections)

    def _become_leader(self, election: int) -> None:
        if self._replica is None or not self._replica.is_leader or election != self._elections:
            return
        if self._unrestored and self._lacks_saved_pairs(cast(ClusterState, self._replica.state)):
            self._restore_pairs(self._replica, election)
            return
        self._unrestored = []
        op, payload = commands.become_leader(self._address, after=self._saved.epoch)
        self._replica.submit(
            op, payload, lambda result: self._on_committed(election, cast(LeaderResult, result))
        )

    def _lacks_saved_pairs(self, state: ClusterState) -> bool:
        """Return whether the files are newer than the state. Epochs continue from one start to the next.

        A single head may also have found the journal of another cluster, which has crashed at the same address.
        """
        is_foreign = len(self._heads) == 1 and self._saved.origin != self._origin
        return self._saved.epoch > state.epoch or is_foreign

    def _restore_pairs(self, replica: Replica, election: int) -> None:
        """Commit the next saved pairs, and then continue with the election."""
        batch = first_batch(self._unrestored)

        def on_result(result: Mapping[str, object]) -> None:
            if "error" in result:
                log.warning("this head could not restore the key-value pairs: %s", result)
                self.loop.call_later(RETRY_S, self._become_leader, election)
            elif election == self._elections:
                del self._unrestored[: len(batch)]
                self._become_leader(election)

        replica.submit(*commands.kv_restore(batch), on_result)

    def _on_committed(self, election: int, result: LeaderResult) -> None:
        if self._replica is None or not self._replica.is_leader or election != self._elections:
            return
        if "epoch" not in result:
            log.warning("this head could not become the leader: %s", result)
            self.loop.call_later(RETRY_S, self._become_leader, election)
            return
        log.info("this head became the leader, epoch %d", result["epoch"])
        replica = cast(Log, self._replica)
        if self._pair_files is not None:
            self._keeping = KeepingLog(replica, PairWriter(self._pair_files, result["epoch"], self._origin))
        self._connections = NodeConnections(
            self.loop,
            log=self._keeping or replica,
            epoch=result["epoch"],
            heads=self._heads,
            history=self._history,
            probe=self._accepts_connections,
            idle_s=self.settings.idle_s,
            stop=self.stop,
        )
        self.update_registry(leads=True, epoch=result["epoch"])

    async def _accepts_connections(self, address: str) -> bool:
        return await accepts_connections(address)

    def _share_history(self) -> None:
        if self._replica is None or self.stopping:
            return
        self.loop.call_later(SEND_EVERY_S, self._share_history)
        heads = self._replica.heads()
        leads = self._connections is not None
        # Without a leader, each head keeps its own record. Two of three heads may be dead.
        if leads or all(head["state"] != "leader" for head in heads):
            self._history.on_heads(heads, time.time())
        if message := self._history.changes() if leads else self._history.missed_events():
            self._replica.broadcast(message)

    def _on_follower(self) -> None:
        if self._connections is not None:
            log.warning("this head is no longer the leader")
            self._stop_leading()
            self.update_registry(leads=False)

    def _stop_leading(self) -> None:
        if self._connections is not None:
            self._connections.close()
            self._connections = None
        if self._keeping is not None:
            self._keeping.close()

    def _on_failed(self, error: BaseException) -> None:
        log.critical("this head stops because its log has failed: %s", error)
        self.failed = True
        self.stop()

    # -- nodes -----------------------------------------------------------------------------------------

    def _on_channel(self, channel: Channel, hello: Message) -> None:
        if not isinstance(hello.unchecked if isinstance(hello, Invalid) else hello, Join):
            channel.close("a head accepts nodes only, and the first message was not 'Join'")
        elif self._connections is not None:
            self._connections.on_channel(channel, hello)
        else:
            leader = self._replica.leader if self._replica is not None else None
            address = grpc_address(leader) if leader is not None else ""
            channel.send(JoinRefused("not_leader", address if address != self._address else ""))
            channel.close()

    def _on_signal(self, number: signal.Signals) -> None:
        if os.path.dirname(self._storage) == self.folder:
            # `Cluster.repair` needs the journal. `registry.sweep` removes it when the whole cluster has stopped.
            self._keeps_folder = True
        super()._on_signal(number)

    async def end(self) -> None:
        """Stop. If this is the only head, delete its log, unless the head has failed or `storage` is set."""
        if self.settings.stops_nodes and self._connections is not None:
            self._connections.head.nodes.to_all(StopNode())
            await asyncio.sleep(0)  # the connections send their messages in the next turn of the loop
        self._stop_leading()
        if self._channels is not None:
            await self._channels.stop()
        if self._replica is not None:
            self._replica.close()
            if self._keeping is not None:
                await self._keeping.writing
            if not self.failed and len(self._heads) == 1 and not self.settings.storage:
                shutil.rmtree(self._storage, ignore_errors=True)


def _own_address(bound: str, heads: list[str]) -> str:
    """Return the address of this head in the list of heads. Raises OptionError."""
    if bound in heads:
        return bound
    port = split_address(bound)[1]
    own = [head for head in heads if split_address(head)[1] == port and is_own_host(split_address(head)[0])]
    if len(own) != 1:
        raise OptionError(
            f"This head listens at {bound}. One address in --heads must match, but {len(own)} of {','.join(heads)} do. "
            "Give --host and --port as in --heads."
        )
    return own[0]


if __name__ == "__main__":
    main()
