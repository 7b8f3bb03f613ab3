"""PySyncObj's raft. No other file imports PySyncObj or uses its private names.

RustRay uses PySyncObj's elections, replication and commits. RustRay replaces PySyncObj's queue, callbacks, pickled
methods, processes, files and sockets, because they lose or repeat commands in rare cases.
See docs/internals/consensus.md.

Importing PySyncObj replaces `socket.inet_ntop` and two entries of `pickle._Unpickler`. This module restores them.

Its deadlines are in `raft_time`, which is CLOCK_MONOTONIC_RAW. NTP moves `time.monotonic` away from that clock.
"""

from __future__ import annotations

import pickle
import random
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rustray._cluster.consensus.journal import index_of, term_of

_inet_pton = socket.inet_pton
_inet_ntop = socket.inet_ntop
_unpickler: Any = pickle._Unpickler
_dispatch = dict(_unpickler.dispatch)

from pysyncobj import SyncObj, SyncObjConf  # noqa: E402
from pysyncobj.monotonic import monotonic as raft_time  # noqa: E402
from pysyncobj.node import TCPNode  # noqa: E402
from pysyncobj.transport import Transport  # noqa: E402

socket.inet_pton = _inet_pton
socket.inet_ntop = _inet_ntop
_unpickler.dispatch.update(_dispatch)

if TYPE_CHECKING:
    from rustray._cluster.consensus.snapshot import HeadFolder, RaftSnapshots

__all__ = ["Raft", "SyncObjConf", "TCPNode", "Transport"]

_NO_OP = b"\1"
_FOLLOWER = 0


class Raft(SyncObj):  # type: ignore[misc]
    """The raft state of one head. `on_entry` is called with each committed entry, in order."""

    _SyncObj__raftElectionDeadline: float

    def __init__(
        self,
        folder: HeadFolder,
        conf: SyncObjConf,
        snapshots: RaftSnapshots,
        make_transport: Callable[[Any, Any, Any], Transport],
        on_entry: Callable[[bytes], None],
    ) -> None:
        membership = folder.membership
        journal = folder.journal
        super().__init__(membership.address, membership.others, conf, transportClass=make_transport)
        if not len(journal):
            journal.add(_NO_OP, 1, 0)
        self._on_entry = on_entry
        self._SyncObj__raftLog = journal
        self._SyncObj__serializer = snapshots
        term = journal.getCurrentTerm()
        last_term = term_of(journal[-1])
        self._SyncObj__raftCurrentTerm = max(term, last_term)
        self._SyncObj__votedForNodeId = journal.getVotedForNodeId() if term >= last_term else None
        self._SyncObj__raftCommitIndex = index_of(folder.snapshot.last) if folder.snapshot else 1

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:
        self._on_entry(command)

    def _SyncObj__connectedToAnyone(self) -> bool:
        """PySyncObj calls this in each tick after the election timeout. If it returns True, an election begins."""
        self._SyncObj__raftLeader = None
        return bool(self._SyncObj__transport.may_start_election())

    @property
    def poller(self) -> Any:
        return self._poller

    @property
    def is_leader(self) -> bool:
        return bool(self._isLeader())

    @property
    def leader_address(self) -> str | None:
        """The address of the leader, None if this head does not know one."""
        leader = self._getLeader()
        return leader.address if leader is not None else None

    def set_term(self, term: int, vote: str) -> None:
        self._SyncObj__setCurrentTerm(term, vote)

    def follow_term(self, term: int) -> None:
        """Continue as a follower in a higher term."""
        self._SyncObj__setCurrentTerm(term, None)
        self._SyncObj__setState(_FOLLOWER)
        self._SyncObj__raftLeader = None

    def next_index(self, node: object) -> int:
        return int(self._SyncObj__raftNextIndex.get(node, 0))

    def match_index(self, address: str) -> int:
        """Return the last entry that a follower is known to have. Only for the leader."""
        matches = list(self._SyncObj__raftMatchIndex.items())
        return next((int(index) for node, index in matches if node.address == address), 0)

    def raise_next_index(self, node: object, index: int) -> None:
        if self.is_leader:
            indexes = self._SyncObj__raftNextIndex
            indexes[node] = max(indexes[node], index)

    def send_entries(self) -> None:
        self._SyncObj__sendAppendEntries()

    def step_down(self, pause: float) -> None:
        """Stop leading, and do not stand for election for `pause` seconds."""
        if self.is_leader:
            self._SyncObj__setState(_FOLLOWER)
            self._SyncObj__raftLeader = None
        self._SyncObj__raftElectionDeadline = raft_time() + pause

    def expect_election(self) -> None:
        """Use a shorter election timeout, because the leader may be lost."""
        now = raft_time()
        soon = now + self.conf.raftMinTimeout * random.uniform(0.4, 1.0)
        if not now < self._SyncObj__raftElectionDeadline < soon:
            self._SyncObj__raftElectionDeadline = soon
