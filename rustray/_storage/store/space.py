"""Makes space for objects: blocks in shared memory, eviction and spilling, and blocks on disk if memory is full.

A request uses the first of these that works:

1. a free range of memory, a new segment, or a new segment in place of idle ones
2. memory of objects that can be dropped because another node keeps a copy
3. a block on disk. Clients map it and use it like memory. Meanwhile, unused objects are spilled from memory to disk, so
   that there is space for later requests.

If the disk is full too, the request waits for space. It fails if no space is released within some seconds.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable
from typing import TYPE_CHECKING

from rustray._base.model.ids import ClientNumber
from rustray._base.text import counted
from rustray._base.wire.messages.client_node import Allocated
from rustray._storage.store.allocator import MIB, Allocator, pages
from rustray._storage.store.ledger_entries import (
    BLOCK,
    PULLING,
    SPILLING,
    STORE_FULL,
    Block,
    BlockRequest,
    CreateSegment,
    Delayed,
    DropSegment,
    InvalidRequest,
    Segment,
    SendToClient,
    SpaceRefused,
    Spill,
    StoredObject,
)

if TYPE_CHECKING:
    from rustray._storage.store.lifecycle import Lifecycle

_NAMED_HOLDERS = 3
_ADVICE = (
    "Delete refs and arrays that you no longer need (an array keeps its object), or free space on the disk. "
    "For a new cluster, set object_spilling_directory= to a larger disk, or increase object_store_memory=."
)


class Space:
    """The requests for blocks.

    A request gets a block at once if there is space. If the segment of the block is not ready, the request waits for
    it.

    Attributes
    ----------
    delayed
        The requests that wait because memory and disk are full. They are tried again when something is released.
    unsealed
        The blocks to which clients may be writing, by client, segment and offset.
    describe
        Returns the name of a client for an error, such as "a worker (pid 4711)".
    """

    def __init__(self, lifecycle: Lifecycle) -> None:
        self.queue: deque[BlockRequest] = deque()
        self.delayed: dict[BlockRequest, None] = {}
        self.unsealed: dict[ClientNumber, dict[tuple[int, int], Block]] = {}
        self.spills = 0
        self.bytes_to_disk = 0
        """Total size of the blocks that were given out on disk, for new objects and for those that leave the memory."""
        self.describe: Callable[[ClientNumber], str] = "client {}".format
        self._lifecycle = lifecycle
        self._table = lifecycle.table
        self._memory = self._table.memory
        self._disk = self._table.disk
        self._error = ""
        """Why the last segment could not be created, or the last object could not be spilled."""

    def disconnect(self, client: ClientNumber) -> None:
        self._table.has_released = True
        for block in self.unsealed.pop(client).values():
            block.is_retired = block.segment.is_ready  # the process may still be writing to it
            self._table.free(block)
        self.delayed = {request: None for request in self.delayed if request.client != client}

    def request_for(self, entry: StoredObject) -> None:
        entry.request = BlockRequest(None, 0, entry.size, entry)
        self.queue.append(entry.request)

    def take_unsealed(self, client: ClientNumber, segment: int, offset: int) -> Block:
        """Return a block to which the client no longer writes."""
        block = self.unsealed[client].pop((segment, offset), None)
        if block is None:
            raise InvalidRequest(
                f"client {client} has no unsealed block at offset {offset} of segment {segment}"
            )
        self._table.has_released = True
        return block

    def serve(self) -> None:
        """Answer all requests. If memory is full, use the disk now, and make space in memory for later requests."""
        while self.queue:
            request = self.queue.popleft()
            if _is_cancelled(request):
                continue
            is_hint = request.entry is not None and self._lifecycle.prefetch.is_only_waiter(request.entry)
            block = self._allocate(self._memory, request)
            if block is None:
                # For a hint, and while other objects are being spilled, only secondary copies are dropped.
                is_evictable = _is_secondary if is_hint or self.spills else self._is_evictable
                if self._evict(self._memory, request.size, is_evictable):
                    block = self._allocate(self._memory, request)
            if block is None and not is_hint:
                block = self._allocate_on_disk(request)
            awaits_file = block is not None and block.segment.is_on_disk and not block.segment.is_ready
            if not is_hint and not awaits_file:
                # The next request checks again whether the system has memory and disk space. If the file fails, this
                # request must not try the memory again: it would alternate between the two forever.
                self._memory.limit = self._memory.capacity
                self._disk.limit = self._disk.capacity
            if block is not None:
                self._assign(block, request)
            elif is_hint:
                self._drop_hint(request)
            else:
                self.delayed[request] = None
                self._table.out.append(Delayed(request))

    def retry(self) -> bool:
        """Try the delayed requests again if something was released. Return whether there were any."""
        if not self.delayed or not self._table.has_released:
            return False
        self._table.has_released = False
        self.queue.extend(self.delayed)
        self.delayed.clear()
        return True

    def refuse(self, request: BlockRequest) -> None:
        if request not in self.delayed:
            return
        del self.delayed[request]
        if request.client is not None:
            self._table.out.append(
                SpaceRefused(request.client, request.number, self._refusal_text(request, request.client))
            )
        elif not _is_cancelled(request):
            entry = request.entry
            assert entry is not None
            self._lifecycle.pulls.stop(entry)
            for client in list(entry.waiting):
                self._table.stop_waiting(entry, client)
                self._lifecycle.answer(entry, client, STORE_FULL, self._refusal_text(request, client))
            self._table.recheck(entry)

    def drop_unusable(self) -> None:
        """Drop the idle segments that are on disk or have retired ranges."""
        for segment in [*self._disk.idle.values(), *self._memory.retired.values()]:
            self._drop(segment)

    def drop_expired(self, now: float) -> None:
        for segment in self._memory.expired(now):
            self._drop(segment)

    def _drop(self, segment: Segment) -> None:
        self._allocator_of(segment.number).drop(segment)
        self._table.out.append(DropSegment(segment.number))

    def on_segment_ready(self, number: int) -> None:
        allocator = self._allocator_of(number)
        segment = allocator.segments[number]
        allocator.ready(segment)
        if segment.is_on_disk:
            self._memory.limit = self._memory.capacity
        for block in list(segment.blocks.values()):
            if block.request is not None:
                self._hand_over(block, block.request)

    def on_segment_failed(self, number: int, error: str) -> None:
        """The system has less memory or disk space than expected. The requests must use the existing segments."""
        allocator = self._allocator_of(number)
        segment = allocator.segments[number]
        self._error = error
        for block in reversed(list(segment.blocks.values())):
            request = block.request
            assert request is not None
            allocator.free(block)  # no memory was released, so delayed requests are not tried again
            if request.client is not None:
                del self.unsealed[request.client][number, block.offset]
            if request.entry is not None and request.entry.state == SPILLING:
                request.entry.request = None
                self._end_spill(request.entry)
            else:
                self.queue.appendleft(request)
        allocator.drop(segment)
        allocator.limit = allocator.total

    def on_spilled(self, oid: bytes) -> None:
        table = self._table
        entry = table.entries[oid]
        block, entry.spill_block = entry.spill_block, None
        assert block is not None
        if entry.readers or entry.waiting or not table.is_held(entry):
            table.free(block)  # requested or released in the meantime
        else:
            table.free_block(entry)
            table.put_block(entry, block)
            self._lifecycle.checksums.request(entry)
        self._end_spill(entry)

    def on_spill_failed(self, oid: bytes, error: str) -> None:
        entry = self._table.entries[oid]
        block, entry.spill_block = entry.spill_block, None
        assert block is not None
        self._disk.free(block)
        self.drop_unusable()
        self._disk.limit = self._disk.total
        self._error = error
        self._end_spill(entry)

    def _end_spill(self, entry: StoredObject) -> None:
        self.spills -= 1
        self._table.set_state(entry, BLOCK)
        self._lifecycle.deliver_block_to_all(entry)
        self._table.recheck(entry)

    # Blocks

    def _allocator_of(self, segment: int) -> Allocator:
        return self._memory if segment in self._memory.segments else self._disk

    def _allocate(self, allocator: Allocator, request: BlockRequest) -> Block | None:
        block = allocator.allocate(request.size, request.client, request.count)
        if block is None and allocator.available() >= pages(request.size):
            while (block := allocator.grow(request.size, request.client)) is None:
                self._drop(next(iter(allocator.idle.values())))
            self._table.out.append(
                CreateSegment(block.segment.number, block.segment.size, allocator.is_on_disk)
            )
        return block

    def _allocate_on_disk(self, request: BlockRequest) -> Block | None:
        """Return a block on disk, because memory is full. Return None if the disk is full too."""
        block = self._allocate(self._disk, request)
        if block is None and self._evict(self._disk, request.size, _is_secondary):
            block = self._allocate(self._disk, request)
        return block

    def _assign(self, block: Block, request: BlockRequest) -> None:
        """Give a block to a request, now or when its segment is ready."""
        block.request = request
        if request.client is not None:
            self.unsealed[request.client][block.segment.number, block.offset] = block
        if block.segment.is_ready:
            self._hand_over(block, request)

    def _hand_over(self, block: Block, request: BlockRequest) -> None:
        block.request = None
        entry = request.entry
        segment = block.segment.number
        offset = block.offset
        if block.segment.is_on_disk:
            self.bytes_to_disk += block.size
        if entry is None:
            assert request.client is not None
            count = 1
            if request.count > 1 and not block.segment.is_on_disk:
                for further in self._memory.extend(block, request.count - 1):
                    self.unsealed[request.client][segment, further.offset] = further
                    count += 1
            self._table.out.append(
                SendToClient(request.client, Allocated(request.number, segment, offset, block.size, count))
            )
        elif _is_cancelled(request):
            self._table.free(block)
        else:
            entry.request = None
            if entry.state == PULLING:
                self._table.put_block(entry, block)
                self._lifecycle.pulls.fill(entry, block)
            else:
                source = entry.block
                assert entry.state == SPILLING and source is not None
                entry.spill_block = block
                self._table.out.append(
                    Spill(entry.oid, source.segment.number, source.offset, entry.size, segment, offset)
                )

    def _drop_hint(self, request: BlockRequest) -> None:
        entry = request.entry
        assert entry is not None
        self._lifecycle.prefetch.cancel(entry)
        self._lifecycle.pulls.stop(entry)
        self._table.recheck(entry)

    # Eviction

    def _is_evictable(self, block: Block) -> bool:
        is_disk_full = self._disk.limit < self._disk.capacity
        return _is_secondary(block) if is_disk_full else _is_unused(block)

    def _evict(self, allocator: Allocator, size: int, is_evictable: Callable[[Block], bool]) -> bool:
        """Drop secondary copies, or start spilling objects, to free `size` bytes. Return whether that is possible."""
        victims = _find_victims(allocator, size, is_evictable)
        for victim in victims:
            entry = victim.entry
            assert entry is not None
            if entry.remote is not None and entry.remote.is_secondary:
                self._lifecycle.copies.evict(entry)
            else:
                self._spill(entry)
        return bool(victims)

    def _spill(self, entry: StoredObject) -> None:
        request = BlockRequest(None, 0, entry.size, entry)
        block = self._allocate(self._disk, request)
        assert block is not None  # the disk was not full yet
        entry.request = request
        self._table.set_state(entry, SPILLING)
        self.spills += 1
        self._assign(block, request)

    def _refusal_text(self, request: BlockRequest, client: ClientNumber) -> str:
        held = self._held_bytes()
        own = held.pop(client, 0)
        users = [f"{own / MIB:,.1f} MiB by this process"] if own else []
        for user, size in held.most_common(_NAMED_HOLDERS):
            users.append(f"{size / MIB:,.1f} MiB by {self.describe(user)}")
            del held[user]
        if held:
            users.append(f"{held.total() / MIB:,.1f} MiB by {counted(len(held), 'other holder')}")
        return (
            f"The object store has no space for {request.size:,} bytes. Its memory "
            f"({self._memory.capacity / MIB:,.1f} MiB) is in use, and the disk is full: {self._error}."
            + (f" Objects in use: {', '.join(users)}." if users else "")
            + f" {_ADVICE}"
        )

    def _held_bytes(self) -> Counter[ClientNumber]:
        """Return the size of the objects that each client holds, reads or writes."""
        held: Counter[ClientNumber] = Counter()
        for client, blocks in self.unsealed.items():
            held[client] += sum(block.size for block in blocks.values())
        for entry in self._table.entries.values():
            if entry.block is not None:
                for client in entry.holds.keys() | entry.readers.keys():
                    held[client] += entry.block.size
        return +held


def _is_cancelled(request: BlockRequest) -> bool:
    return request.entry is not None and request.entry.request is not request


def _is_unused(block: Block) -> bool:
    """Return whether the block has a value that is not being read or moved."""
    entry = block.entry
    return entry is not None and entry.state == BLOCK and entry.block is block and not entry.readers


def _is_secondary(block: Block) -> bool:
    """Return whether the object can be dropped, because another node keeps a copy."""
    remote = block.entry.remote if block.entry is not None else None
    return remote is not None and remote.is_secondary and _is_unused(block)


def _find_victims(allocator: Allocator, size: int, is_evictable: Callable[[Block], bool]) -> list[Block]:
    """Return the blocks to evict for a block of `size` bytes, or an empty list if that is not possible.

    Whole segments are evicted, because an empty segment fits any size. The least recently used segment is first. If
    every segment has an object that must stay, adjacent blocks of one segment are evicted.
    """
    length = pages(size)
    free = allocator.available()
    segments = sorted(
        (segment for segment in allocator.segments.values() if segment.is_ready and segment.blocks),
        key=lambda segment: segment.last_used,
    )
    chosen: list[Segment] = []
    for segment in segments:
        if free >= length:
            break
        if all(map(is_evictable, segment.blocks.values())):
            chosen.append(segment)
            free += segment.size
    if free >= length:
        for segment in reversed(chosen):  # a large segment at the end can replace small ones before it
            if free - segment.size >= length:
                chosen.remove(segment)
                free -= segment.size
        return [block for segment in chosen for block in segment.blocks.values()]
    if length <= allocator.max_shared_block:
        for segment in segments:
            if segment.is_shared and (blocks := _find_adjacent(segment, length, is_evictable)):
                return blocks
    return []


def _find_adjacent(segment: Segment, length: int, is_evictable: Callable[[Block], bool]) -> list[Block]:
    """Return evictable blocks that, together with the gaps between them, have `length` bytes."""
    blocks: list[Block] = []
    start = 0
    for offset, block in sorted((segment.blocks | segment.retired).items()):
        if offset - start >= length:
            return blocks
        if is_evictable(block) and not block.is_retired:
            blocks.append(block)
        else:
            blocks = []
            start = offset + block.size
    return blocks if segment.size - start >= length else []
