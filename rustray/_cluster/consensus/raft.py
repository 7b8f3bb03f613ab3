"""The thread that runs the raft of one head.

- Committed entries, and all other events, are passed to the replica in order.
- A tick adds the new commands to the log, sends them once to each head, and writes them to disk at the same time. Then
  it waits for messages.
- A full disk does not stop the thread. Any other error does, because a head with an unknown state must not lead.
- Reads are not written to the log. They are answered when a majority has confirmed that this head is still the leader.
"""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from rustray._base.model.rows import HeadRow
from rustray._base.system.processes import start_thread
from rustray._base.wire.security import Security
from rustray._cluster.consensus.journal import STORE, STORE_REST, JournalFull, common_space, should_step_down
from rustray._cluster.consensus.links import READ
from rustray._cluster.consensus.pre_vote import PreVote
from rustray._cluster.consensus.pysyncobj import Raft, SyncObjConf
from rustray._cluster.consensus.snapshot import HeadFolder, RaftSnapshots, SnapshotContent
from rustray._cluster.consensus.transport import RaftTransport

if TYPE_CHECKING:
    from rustray._cluster.consensus.replica import Replica

COMPACT_ENTRIES = 5_000
COMPACT_BYTES = 64 << 20  # a snapshot is written when the journal is larger than this
UNCOMMITTED_BYTES = 2 << 20
"""The maximum size of uncommitted entries. It is smaller than the reserve of a full disk."""
STEP_DOWN_S = 30.0
"""Minimum seconds between two attempts to pass the leadership to a head with free disk space."""
LOG_FULL_S = 60.0
"""The minimum time between two log messages about a disk that cannot store a vote, in seconds."""

_log = logging.getLogger(__name__)


class Timing(NamedTuple):
    """Times in seconds."""

    heartbeat: float  # between two messages of the leader
    election: tuple[float, float]  # the range of the time after which a follower stands for election
    fallback: float  # a leader without answers from a majority steps down after this time
    tick: float  # the maximum time between two ticks


SINGLE_HEAD = Timing(heartbeat=0.002, election=(0.01, 0.02), fallback=1.5, tick=1.0)
SEVERAL_HEADS = Timing(heartbeat=0.1, election=(0.5, 1.0), fallback=1.5, tick=0.025)


class Proposal(NamedTuple):
    """A command for the log, or a query if it has no entries. A query reads the state after all present commits."""

    term: int  # the leader's term when the command was submitted
    operation: str
    entries: list[bytes]
    space: float  # the disk space that must remain after the command: see `journal`


class _OpenRead(NamedTuple):
    operation: str
    round: int  # a majority must answer this round
    applied: int  # this entry must be applied


class AppliedState(NamedTuple):
    """The state after the entry `last`, for a snapshot."""

    last: int
    state: SnapshotContent


Event = tuple[Callable[..., None], tuple[object, ...]]


class RaftThread:
    """Starts the thread. Raises ClusterStartError if the port is not available.

    `post` passes events to the replica's thread. It returns False if the replica's thread has ended.
    """

    def __init__(
        self,
        folder: HeadFolder,
        security: Security,
        bind: str,
        timing: Timing,
        *,
        compact_entries: int,
        replica: Replica,
        post: Callable[[list[Event]], bool],
    ) -> None:
        self._membership = folder.membership
        self._journal = folder.journal
        self._timing = timing
        self._replica = replica
        self._post = post
        self._events: list[Event] = []
        self._inbox: deque[Proposal | AppliedState | bytes] = deque()
        self._commands: deque[Proposal] = deque()
        self._appended = 0  # the number of entries of `_commands[0]` that are in the log
        self._uncommitted: deque[tuple[int, int]] = deque()  # index and size of entries
        self._uncommitted_bytes = 0
        self._reads: deque[_OpenRead] = deque()
        self._majority = len(folder.membership.heads) // 2 + 1
        self._closing = False
        self._leading: int | None = None  # the term in which this head is the leader
        self._barrier = 0  # the last entry at the time of the election
        self._announced = False  # whether the replica knows that this head is the leader
        self._stepped_down = -STEP_DOWN_S
        self._logged_full = -LOG_FULL_S
        self.full_disks: list[str] = []  # folders that need space before the cluster can store user data
        self.leader: str | None = None  # the address of the leader, if this head knows it
        self._snapshots = RaftSnapshots(
            folder.path,
            folder.journal,
            folder.snapshot,
            partial(self._emit, replica.on_state_requested),
            partial(self._emit, replica.on_snapshot),
            lambda node: self._transport.backlog(node),
        )
        conf = SyncObjConf(
            autoTick=False,
            appendEntriesPeriod=timing.heartbeat,
            raftMinTimeout=timing.election[0],
            raftMaxTimeout=timing.election[1],
            leaderFallbackTimeout=timing.fallback,
            fullDumpFile=str(self._snapshots.path),
            useFork=False,
            logCompactionMinEntries=compact_entries,
        )

        def make_transport(raft: Raft, _own: object, others: Any) -> RaftTransport:
            on_broadcast = partial(self._emit, replica.on_broadcast)
            self._transport = RaftTransport(
                raft=raft,
                others=others,
                membership=self._membership,
                journal=self._journal,
                security=security,
                bind=bind,
                pre_vote=PreVote(
                    self._majority,
                    retry_s=timing.heartbeat,
                    timeout_s=timing.election[0],
                    valid_s=timing.election[1],
                ),
                on_broadcast=on_broadcast,
            )
            return self._transport

        on_entry = partial(self._emit, replica.on_entry)
        self._raft = Raft(folder, conf, self._snapshots, make_transport, on_entry)
        self._raft.addOnTickCallback(self._tick)
        self._wake_reader, self._wake_writer = os.pipe()
        os.set_blocking(self._wake_writer, False)
        self._raft.poller.subscribe(self._wake_reader, lambda fd, mask: os.read(fd, 1 << 16), READ)
        self._thread = start_thread(self._run, "rustray-raft")

    # -- called in the replica's thread

    def put(self, item: Proposal | AppliedState | bytes) -> None:
        """Process a command, the state for a snapshot, or data for the other heads."""
        self._inbox.append(item)
        self._wake()

    def heads(self) -> list[HeadRow]:
        """Return a row for each head. Only the leader knows the progress of the others."""
        raft = self._raft
        last = self._journal.last_index
        term = raft.raftCurrentTerm
        committed = raft.raftCommitIndex
        is_leader = self._leading is not None

        def row(address: str, state: str, applied: int, lag: int, rtt: float | None) -> HeadRow:
            applied = min(applied, committed)
            lag = max(0, lag)
            return HeadRow(address=address, state=state, term=term, committed=applied, lag=lag, rtt_s=rtt)

        own = "leader" if is_leader else "follower"
        rows = [row(self._membership.address, own, committed, committed - raft.raftLastApplied, None)]
        for address, rtt in self._transport.round_trips().items():
            matched = raft.match_index(address) if is_leader else 0
            if rtt is None:
                state = "unreachable"
            elif address == self.leader:
                state = "leader"
            else:
                state = "follower"
            rows.append(row(address, state, matched, last - matched, rtt))
        return rows

    def close(self) -> None:
        """Stop the thread, and close the port and the files."""
        self._closing = True
        self._wake()
        self._thread.join()  # until its current tick has ended
        os.close(self._wake_reader)
        os.close(self._wake_writer)

    def _wake(self) -> None:
        with contextlib.suppress(BlockingIOError):  # a full pipe wakes the thread too
            os.write(self._wake_writer, b"x")

    # -- called in the raft thread

    def _run(self) -> None:
        try:
            while not self._closing:
                try:
                    self._journal.sync()
                    # A single head waits less until it is the leader.
                    is_starting = not self._membership.others and not self._announced
                    self._raft.doTick(self._timing.heartbeat if is_starting else self._timing.tick)
                except JournalFull as full:
                    self._log_full(full)
                    self._raft.step_down(self._timing.election[1])
                    self._update_leadership()
                    self._post_events()
                    time.sleep(self._timing.tick)
        except BaseException as error:
            _log.critical("head %s: raft has stopped", self._membership.address, exc_info=True)
            self._emit(self._replica.on_stopped, error)
            self._post_events()
        finally:
            self._raft.destroy()
            self._snapshots.close()

    def _log_full(self, full: JournalFull) -> None:
        now = time.monotonic()
        if now - self._logged_full > LOG_FULL_S:
            self._logged_full = now
            _log.error("head %s cannot vote or lead: %s", self._membership.address, full)

    def _tick(self) -> None:
        """Process all work. PySyncObj calls this in each tick, before it waits for messages."""
        now = time.monotonic()
        self._transport.tick(now)
        self._update_leadership()
        last = self._journal.last_index
        open_reads = len(self._reads)
        while self._inbox:
            self._take(self._inbox.popleft())
        self._append_commands()
        if self._journal.last_index != last or len(self._reads) != open_reads:
            self._raft.send_entries()
            if not self._membership.others:
                self._wake()  # the next tick commits them
        self._answer_reads()
        self._journal.sync()
        if self._journal.size > COMPACT_BYTES:
            self._raft.forceLogCompaction()
        if self._leading is not None:
            self._check_disks(now)
        self._post_events()

    def _take(self, item: Proposal | AppliedState | bytes) -> None:
        if isinstance(item, AppliedState):
            self._snapshots.provide(*item)
        elif isinstance(item, bytes):
            self._transport.broadcast(item)
        elif item.term != self._leading:
            self._emit(self._replica.on_refused, item.operation, "not_leader")
        elif not item.entries:
            self._reads.append(_OpenRead(item.operation, self._transport.round, self._raft.raftCommitIndex))
        else:
            self._commands.append(item)

    def _append_commands(self) -> None:
        """Add commands to the log.

        Uncommitted entries are limited, so that a follower can report a full disk before its reserve is used.
        """
        while self._uncommitted and self._uncommitted[0][0] <= self._raft.raftCommitIndex:
            self._uncommitted_bytes -= self._uncommitted.popleft()[1]
        while self._commands and self._uncommitted_bytes < UNCOMMITTED_BYTES:
            command = self._commands[0]
            refused = self._append_next_entry(command)
            if refused:
                self._emit(self._replica.on_refused, command.operation, refused)
            if refused or self._appended == len(command.entries):
                self._commands.popleft()
                self._appended = 0

    def _append_next_entry(self, command: Proposal) -> str:
        """Add the next entry of a command. Return the error code if the command is refused, or "".

        An incomplete command has no effect.
        """
        if command.term != self._leading:
            return "not_leader"
        entry = command.entries[self._appended]
        space = common_space(self._transport.disk, self._transport.disks(), self._majority)
        must_remain = min(command.space, STORE_REST) if self._appended else command.space
        if space - len(entry) / self._journal.segment_bytes < must_remain:
            return "read_only"
        index = self._journal.last_index + 1
        try:
            self._journal.add(entry, index, command.term)
        except JournalFull:
            return "read_only"
        self._appended += 1
        self._uncommitted.append((index, len(entry)))
        self._uncommitted_bytes += len(entry)
        return ""

    def _answer_reads(self) -> None:
        # A read belongs to a round of messages. If a majority has answered this round, this head was still the leader.
        answered = self._transport.answered_round(self._majority - 1)
        while self._reads and self._reads[0].round <= answered:
            if self._reads[0].applied > self._raft.raftLastApplied:
                break
            self._emit(self._replica.on_readable, self._reads.popleft().operation)

    def _check_disks(self, now: float) -> None:
        own = self._transport.disk
        others = self._transport.disks()
        full = common_space(own, others, self._majority) < STORE
        self.full_disks = [disk.folder for disk in (own, *others) if disk.full] if full else []
        if should_step_down(own, others, self._majority) and now - self._stepped_down > STEP_DOWN_S:
            self._stepped_down = now
            self._raft.step_down(3 * self._timing.election[1])

    def _update_leadership(self) -> None:
        raft = self._raft
        leading = raft.raftCurrentTerm if raft.is_leader else None
        if leading != self._leading:
            if self._announced:
                self._emit(self._replica.on_deposed)
            self._reads.clear()  # the replica answers them in `on_deposed`
            self._uncommitted.clear()
            self._uncommitted_bytes = 0
            self._leading = leading
            self._announced = False
            self._barrier = self._journal.last_index
        if leading is not None and not self._announced and raft.raftLastApplied >= self._barrier:
            self._announced = True
            self._emit(self._replica.on_elected, leading)
        self.leader = raft.leader_address

    def _emit(self, callback: Callable[..., None], *arguments: object) -> None:
        self._events.append((callback, arguments))

    def _post_events(self) -> None:
        if self._events:
            events, self._events = self._events, []
            if not self._post(events):
                self._closing = True
