"""Copies of values on several nodes, and how values are pulled from one node to another.

A small value is sent in messages. A large value stays on the node that created it, and other nodes pull copies of it.

- The *owner node*, which is the node of the object's owner, lists the nodes that have a copy. A node keeps its copy
  until the owner node sends `DropCopies`. If it must drop the copy earlier, it reports `CopyEvicted`.
- A *primary* copy is kept, on disk if necessary. A *secondary* copy was pulled, and is dropped when its memory is
  needed. If no primary copy is left, the owner node makes another copy primary.
- A node with a copy holds the objects that the value contains. This also applies to a small value that contains refs.
- A node sends a value to at most MAX_OFFERS other nodes at a time. Further nodes wait, and then copy the value from
  the nodes that have received it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rustray._base.model.ids import NO_NODE, ClientNumber, NodeNumber, is_node, node_of
from rustray._base.wire.messages import node_node
from rustray._base.wire.messages.client_node import Unread, Want
from rustray._base.wire.messages.specs import Payload
from rustray._storage.store.ledger_entries import (
    BLOCK,
    INLINE,
    LOCAL,
    OWNER_DIED,
    PENDING,
    PULLING,
    REMOTE,
    UNKNOWN,
    VALUE_LOST,
    Block,
    Pull,
    RemoteInfo,
    StoredObject,
)

if TYPE_CHECKING:
    from rustray._storage.store.lifecycle import Lifecycle

MAX_OFFERS = 2
MAX_FAILURES = 20
"""Failed attempts in a row to copy a value, after which clients get an error. A killed node is a possible source until
the head notices its loss, and each attempt to reach it takes about a second."""


class Copies:
    def __init__(self, lifecycle: Lifecycle) -> None:
        self._lifecycle = lifecycle
        self._table = lifecycle.table
        self._to_drop: dict[NodeNumber, list[bytes]] = {}
        """The copies that other nodes can drop, by node. The nodes are notified at the end of the call."""

    # The value on this node

    def on_sealed(self, entry: StoredObject, size: int, holder: ClientNumber | None) -> None:
        """The value of another node's object was created here."""
        remote = entry.remote
        assert remote is not None
        remote.is_secondary = False
        if not self._table.nodes.is_down(remote.owner_node):
            remote.is_listed = True
            self._table.send(remote.owner_node, node_node.CreatedCopy(entry.oid, size, holder))

    def on_new_value(self, entry: StoredObject, state: int) -> None:
        remote = entry.remote
        assert remote is not None
        remote.is_secondary = False
        if not remote.owner_node and INLINE in (state, entry.state):
            self._drop_all(entry, remote)

    def evict(self, entry: StoredObject) -> None:
        self._table.free_block(entry)
        for block, _size in entry.spare_blocks:
            self._table.free(block)
        entry.spare_blocks.clear()
        self.on_local_loss(entry)

    def on_local_loss(self, entry: StoredObject) -> None:
        """The value on this node is gone, but other nodes have copies, or the owner node decides what to do."""
        table = self._table
        remote = entry.remote
        assert remote is not None
        table.set_contents(entry, ())
        remote.is_secondary = False
        table.set_state(entry, UNKNOWN if remote.owner_node else REMOTE)
        if remote.is_listed:
            remote.is_listed = False
            table.send(remote.owner_node, node_node.CopyEvicted(entry.oid))
        for node in self._take_waiting_nodes(entry):
            if remote.owner_node:
                table.send(node, node_node.CopyGone(entry.oid))
            else:
                self._send_locations(entry, remote, node)
        if entry.waiting:
            self._lifecycle.pulls.fetch(entry)
        table.recheck(entry)

    def on_freed(self, entry: StoredObject) -> None:
        table = self._table
        remote = entry.remote
        assert remote is not None
        if entry.state == PULLING:
            self._lifecycle.pulls.stop(entry)
        if remote.owner_node:
            node = table.nodes.get(remote.owner_node)
            node.owned.pop(entry, None)
            table.nodes.recheck(node)
            if remote.is_requested:
                table.send(remote.owner_node, node_node.Unwant(entry.oid))
        self._drop_all(entry, remote)

    def on_drop(self, message: node_node.DropCopies, _node: NodeNumber) -> None:
        for oid in message.objects:
            entry = self._table.entries.get(oid)
            if entry is not None and entry.remote is not None:
                entry.remote.is_listed = False
                self._table.recheck(entry)

    def on_keep(self, message: node_node.KeepCopy, node: NodeNumber) -> None:
        entry = self._table.entries.get(message.object)
        if entry is not None and entry.remote is not None:
            entry.remote.is_secondary = False
            if entry.remote.is_listed:
                self._table.send(node, node_node.CopyKept(message.object))

    # The list of copies on the owner node

    def remove_copy(self, entry: StoredObject, remote: RemoteInfo, node: NodeNumber) -> None:
        remote.copies.pop(node, None)
        self._table.nodes.get(node).copies.pop(entry, None)
        if entry.state != INLINE:
            self.ensure_primary(entry, remote)

    def ensure_primary(self, entry: StoredObject, remote: RemoteInfo) -> None:
        if any(remote.copies.values()):
            return
        if entry.state in LOCAL:
            remote.is_secondary = False
        elif remote.copies:
            node = min(remote.copies, key=lambda node: self._table.nodes.get(node).is_leaving)
            self.make_primary(entry, remote, node)

    def make_primary(self, entry: StoredObject, remote: RemoteInfo, node: NodeNumber) -> None:
        """Make the copy of `node` primary. If the node has just dropped it, its message `CopyEvicted` will follow."""
        remote.copies[node] = True
        self._table.send(node, node_node.KeepCopy(entry.oid))

    def drop_copy(self, entry: StoredObject, remote: RemoteInfo, node: NodeNumber) -> None:
        if node in remote.copies:
            self._to_drop.setdefault(node, []).append(entry.oid)
        self.remove_copy(entry, remote, node)

    def drop_leaving(self, entry: StoredObject, remote: RemoteInfo) -> None:
        """A copy will stay, so nodes that are leaving the cluster can drop theirs."""
        for node in [node for node in remote.copies if self._table.nodes.get(node).is_leaving]:
            if entry.state in LOCAL:
                remote.is_secondary = False
            self.drop_copy(entry, remote, node)

    def send_drops(self) -> None:
        for node, oids in self._to_drop.items():
            self._table.send(node, node_node.DropCopies(oids))
        self._to_drop.clear()

    def on_copy(self, message: node_node.CreatedCopy, node: NodeNumber) -> None:
        """A value was created on another node. `holder` gets a reference, as in `ObjectLedger.seal`."""
        table = self._table
        entry = table.entry(message.object)
        if message.holder in table.clients and entry.sealed_for is None:
            entry.sealed_for = message.holder
            table.add_holds(entry, message.holder, 1)
        self._add_copy(entry, node, message.size, is_primary=True)

    def on_have(self, message: node_node.HaveCopy, node: NodeNumber) -> None:
        entry = self._table.entries.get(message.object)
        if entry is None or entry.state in (UNKNOWN, INLINE):
            self._to_drop.setdefault(node, []).append(message.object)
        else:
            self._add_copy(entry, node, message.size, is_primary=False)
            self.serve_waiting_nodes(entry)

    def on_evicted(self, node: NodeNumber, oid: bytes) -> None:
        """Another node has dropped its copy, or is down."""
        entry = self._table.entries.get(oid)
        if entry is not None and entry.remote is not None and node in entry.remote.copies:
            self.remove_copy(entry, entry.remote, node)
            self.check_copies(entry, entry.remote)

    def check_copies(self, entry: StoredObject, remote: RemoteInfo) -> None:
        if entry.state == REMOTE and not remote.copies:
            self._lifecycle.mark_lost(entry, "no copy is left")
        self._table.recheck(entry)

    def _add_copy(self, entry: StoredObject, node: NodeNumber, size: int, is_primary: bool) -> None:
        table = self._table
        if entry.state > INLINE:
            self._list_copy(entry, node, is_primary)
            return
        self._lifecycle.set_value(entry, REMOTE, ())
        entry.size = size
        remote = self._list_copy(entry, node, is_primary)
        self.ensure_primary(entry, remote)
        if table.is_held(entry):
            for waiting in self._take_waiting_nodes(entry):
                self._send_locations(entry, remote, waiting)
            if entry.waiting:
                self._lifecycle.pulls.fetch(entry)

    def _list_copy(self, entry: StoredObject, node: NodeNumber, is_primary: bool) -> RemoteInfo:
        if entry.remote is None:
            entry.remote = RemoteInfo(NO_NODE)
        entry.remote.copies[node] = is_primary or entry.remote.copies.get(node, False)
        self._table.nodes.get(node).copies[entry] = None
        return entry.remote

    def _drop_all(self, entry: StoredObject, remote: RemoteInfo) -> None:
        for node in remote.copies:
            self._to_drop.setdefault(node, []).append(entry.oid)
            self._table.nodes.get(node).copies.pop(entry, None)
        remote.copies = {}

    # Requests from other nodes

    def on_want(self, node: NodeNumber, oid: bytes) -> None:
        table = self._table
        entry = table.entry(oid)
        state = entry.state
        remote = entry.remote
        if state == INLINE:
            self.answer(entry, node, entry.status, entry.payload)
        elif remote is not None and self._is_elsewhere(state, remote, node):
            self._send_locations(entry, remote, node)
        else:
            self._lifecycle.wait_for(entry, table.nodes.get(node).client)
        table.recheck(entry)

    def _is_elsewhere(self, state: int, remote: RemoteInfo, node: NodeNumber) -> bool:
        """Return whether `node` should copy the value from a third node. This node is the owner node."""
        if state in LOCAL:
            own = remote.sends.get(self._table.nodes.own, 0)
            return any(remote.sends.get(other, 0) < own for other in remote.copies if other != node)
        return bool(remote.copies) and state in (REMOTE, PULLING)

    def on_want_again(self, message: node_node.WantAgain, node: NodeNumber) -> None:
        entry = self._table.entries.get(message.object)
        if entry is None or entry.state == UNKNOWN:
            self._table.send(
                node, node_node.SmallValue(message.object, VALUE_LOST, None, [], "it had no references")
            )
        else:
            self.on_want(node, message.object)

    def on_unwant(self, message: node_node.Unwant, node: NodeNumber) -> None:
        entry = self._table.entries.get(message.object)
        client = self._table.nodes.get(node).client
        if entry is not None and client in entry.waiting:
            self._table.stop_waiting(entry, client)
            if entry.state != PENDING:
                self._table.recheck(entry)

    def on_pull(self, message: node_node.WantCopy, node: NodeNumber) -> None:
        table = self._table
        entry = table.entries.get(message.object)
        if entry is not None and (entry.state in LOCAL or (entry.state == PULLING and entry.spare_blocks)):
            self._lifecycle.wait_for(entry, table.nodes.get(node).client)
            table.recheck(entry)
        elif entry is not None and entry.state == INLINE:  # the owner node is lost
            self.answer(entry, node, entry.status, entry.payload)
        else:
            table.send(node, node_node.CopyGone(message.object))

    def answer(self, entry: StoredObject, node: NodeNumber, status: int, payload: Payload | str) -> None:
        contains = entry.contains if status >= 0 else ()
        self._lifecycle.holders.give(node, contains)
        value, reason = (None, payload) if isinstance(payload, str) else (payload, None)
        self._table.send(node, node_node.SmallValue(entry.oid, status, value, list(contains), reason))
        if contains and not entry.is_owned_elsewhere and not self._table.nodes.is_down(node):
            self._list_copy(entry, node, is_primary=False)

    def offer(self, entry: StoredObject, node: NodeNumber) -> None:
        """Offer the value in the memory of this node. The other node is a reader from now on."""
        if entry.remote is None:
            entry.remote = RemoteInfo(NO_NODE)
        entry.remote.count_send(self._table.nodes.own)
        self._lifecycle.holders.give(node, entry.contains)
        self._table.send(node, node_node.OfferCopy(entry.oid, entry.size, list(entry.contains)))

    def can_offer(self, entry: StoredObject) -> bool:
        return sum(map(is_node, entry.readers)) < MAX_OFFERS

    def serve_waiting_nodes(self, entry: StoredObject) -> None:
        """Another node has received the value, or a transfer has ended. Waiting nodes can copy the value now."""
        if entry.state not in LOCAL or not entry.waiting:
            return
        owner_node = entry.remote.owner_node if entry.remote is not None else NO_NODE
        for node in self._take_waiting_nodes(entry):
            if not owner_node:
                self.on_want(node, entry.oid)
            elif owner_node == node or self._table.nodes.is_down(owner_node):
                self._lifecycle.wait_for(entry, self._table.nodes.get(node).client)
            else:  # the other node asks the owner node again, and gets the new copies
                self._table.send(node, node_node.CopyGone(entry.oid))

    def _send_locations(self, entry: StoredObject, remote: RemoteInfo, node: NodeNumber) -> None:
        """Send the list of nodes with a copy. The node that has sent the value least often is first."""
        copies = sorted(
            (other for other in remote.copies if other != node), key=lambda other: remote.sends.get(other, 0)
        )
        if copies:
            remote.count_send(copies[0])
        self._table.send(node, node_node.CopiesAt(entry.oid, copies))

    def _take_waiting_nodes(self, entry: StoredObject) -> list[NodeNumber]:
        """Return the nodes that wait for the value. They no longer wait afterwards, and must get an answer."""
        clients = [client for client in entry.waiting if is_node(client)]
        for client in clients:
            self._table.stop_waiting(entry, client)
        return [node_of(client) for client in clients]


class Pulls:
    """The values that this node is getting from other nodes.

    The owner node answers a `want` with the value, with an offer of its own copy, or with the nodes that have a copy.
    After an offer, the source keeps the value in place, as for any reader. This node requests a block, copies the
    bytes, and reports that it has read them. A failed pull is retried on the next node that has a copy, then on the
    owner node.
    """

    def __init__(self, lifecycle: Lifecycle) -> None:
        self._lifecycle = lifecycle
        self._table = lifecycle.table

    def fetch(self, entry: StoredObject) -> None:
        remote = entry.remote
        assert remote is not None
        if not remote.owner_node:
            remote.untried = list(remote.copies)
            self.request_next(entry, remote)
        elif self._table.nodes.is_down(remote.owner_node):
            status = VALUE_LOST if remote.is_located else OWNER_DIED
            remote.is_located = False
            self._lifecycle.answer_all(entry, status, None)
            self._table.recheck(entry)
        elif not remote.is_requested:
            remote.is_requested = True
            self._table.send(remote.owner_node, Want(entry.oid))

    def request_next(self, entry: StoredObject, remote: RemoteInfo) -> None:
        """Request the value from the next node that has a copy. If there is none, ask the owner node again."""
        table = self._table
        while remote.untried:
            source = remote.untried.pop(0)
            if source != table.nodes.own and not table.nodes.is_down(source):
                table.set_state(entry, PULLING)
                remote.source = source
                table.nodes.get(source).pulls[entry] = None
                table.send(source, node_node.WantCopy(entry.oid))
                return
        if remote.owner_node:
            table.set_state(entry, UNKNOWN)
            if table.nodes.is_down(remote.owner_node):
                self.fetch(entry)
            else:
                remote.is_requested = True
                table.send(remote.owner_node, node_node.WantAgain(entry.oid))

    def _is_expected(self, entry: StoredObject | None, node: NodeNumber) -> bool:
        """Return whether an answer of `node` about an entry is expected. Also ends a request to the owner node."""
        if entry is None or entry.remote is None:
            return False
        remote = entry.remote
        if remote.is_requested and remote.owner_node == node:
            remote.is_requested = False
            return entry.state == UNKNOWN
        return entry.state == PULLING and remote.source == node and not remote.is_offered

    def on_source(self, message: node_node.OfferCopy, node: NodeNumber) -> None:
        table = self._table
        self._lifecycle.holders.take(node, message.contains)
        entry = table.entries.get(message.object)
        if not self._is_expected(entry, node):
            table.send(node, Unread(message.object))
            if entry is not None:
                table.recheck(entry)
            return
        assert entry is not None and entry.remote is not None
        table.set_state(entry, PULLING)
        entry.remote.source = node
        entry.remote.is_offered = True
        table.nodes.get(node).pulls[entry] = None
        entry.size = message.size
        table.set_contents(entry, tuple(message.contains))
        table.recheck(entry)
        self._lifecycle.space.request_for(entry)

    def fill(self, entry: StoredObject, block: Block) -> None:
        remote = entry.remote
        assert remote is not None and remote.is_offered
        self._table.out.append(Pull(entry.oid, remote.source, block.segment.number, block.offset, entry.size))

    def stop(self, entry: StoredObject) -> None:
        """End a pull at any stage. The entry is as it was before the pull."""
        table = self._table
        remote = entry.remote
        assert remote is not None
        self._end(entry, remote)
        entry.request = None
        if entry.block is not None:
            table.free_block(entry)
        table.set_contents(entry, ())
        table.set_state(entry, UNKNOWN if remote.owner_node else REMOTE)

    def _end(self, entry: StoredObject, remote: RemoteInfo) -> None:
        source = self._table.nodes.get(remote.source)
        source.pulls.pop(entry, None)
        self._table.nodes.recheck(source)
        if remote.is_offered:
            self._table.send(remote.source, Unread(entry.oid))
        remote.source = NO_NODE
        remote.is_offered = False

    def on_pulled(self, oid: bytes) -> None:
        table = self._table
        entry = table.entries[oid]
        remote = entry.remote
        assert remote is not None and entry.block is not None
        remote.untried = []
        remote.is_located = False
        remote.failures = 0
        remote.is_secondary = not remote.is_listed  # a task may have created the value here in the meantime
        table.set_state(entry, BLOCK)
        if not remote.owner_node:
            self._lifecycle.copies.ensure_primary(entry, remote)
            self._lifecycle.copies.drop_leaving(entry, remote)
        elif table.nodes.is_down(remote.owner_node):
            remote.is_secondary = False
        else:
            remote.is_listed = True
            table.send(remote.owner_node, node_node.HaveCopy(oid, entry.size))
        self._end(entry, remote)  # after `HaveCopy`, so that the source can send waiting nodes here
        table.mark_used(entry.block)
        self._lifecycle.checksums.request(entry)
        self._lifecycle.deliver_block_to_all(entry)
        table.recheck(entry)

    def on_failed(self, oid: bytes, reason: str) -> None:
        table = self._table
        entry = table.entries[oid]
        remote = entry.remote
        assert remote is not None
        source = remote.source
        self.stop(entry)
        if not remote.owner_node:
            # Regard the copy as lost. If it was the only one, the owner computes the value again.
            self._lifecycle.copies.drop_copy(entry, remote, source)
        remote.failures += 1
        if remote.owner_node and remote.failures >= MAX_FAILURES:
            remote.failures = 0
            self._lifecycle.answer_all(entry, VALUE_LOST, reason)
        else:
            self._try_next(entry, remote)
        table.recheck(entry)

    def _try_next(self, entry: StoredObject, remote: RemoteInfo) -> None:
        """After a failed pull, try another node if a client still waits."""
        if entry.spare_blocks or not (remote.owner_node or remote.copies):
            self._lifecycle.mark_lost(entry, "no copy is left")
        elif entry.waiting:
            if not remote.owner_node:
                remote.untried = list(remote.copies)
            self.request_next(entry, remote)

    def on_source_down(self, entry: StoredObject) -> None:
        """The source is down. If this node is already copying the value, `on_failed` will follow."""
        assert entry.remote is not None
        if entry.block is None:
            self.stop(entry)
            self._try_next(entry, entry.remote)
            self._table.recheck(entry)

    def on_gone(self, message: node_node.CopyGone, node: NodeNumber) -> None:
        """A node no longer has the requested copy. It has also notified the owner node."""
        entry = self._table.entries.get(message.object)
        if entry is not None and self._is_expected(entry, node):
            assert entry.remote is not None
            self.stop(entry)
            if not entry.remote.owner_node:
                self._lifecycle.copies.remove_copy(entry, entry.remote, node)
            self._try_next(entry, entry.remote)
            self._table.recheck(entry)

    def on_at(self, message: node_node.CopiesAt, node: NodeNumber) -> None:
        entry = self._table.entries.get(message.object)
        if entry is not None and self._is_expected(entry, node):
            assert entry.remote is not None
            entry.remote.untried = list(message.nodes)
            self.request_next(entry, entry.remote)
            self._table.recheck(entry)

    def on_value(self, message: node_node.SmallValue, node: NodeNumber) -> None:
        table = self._table
        status = message.status
        contains = message.contains
        payload = message.payload if message.reason is None else message.reason
        self._lifecycle.holders.take(node, contains)
        entry = table.entries.get(message.object)
        if entry is None:
            return
        table.recheck(entry)
        if not self._is_expected(entry, node):
            return
        if entry.state == PULLING:
            self.stop(entry)
        if status >= 0:
            assert entry.remote is not None
            self._lifecycle.set_value(entry, INLINE, tuple(contains))
            entry.status = status
            entry.payload = payload
            entry.remote.is_listed = bool(contains) and node == entry.remote.owner_node
        self._lifecycle.answer_all(entry, status, payload)
