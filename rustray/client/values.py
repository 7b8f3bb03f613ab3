"""Reads and writes the values of objects, and waits for them."""

from __future__ import annotations

import hashlib
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from rustray import serialization
from rustray.client.losses import failures_text
from rustray.client.node_link import LEND_AFTER_S, NodeLink, Reply, Requests, UserWaits, Wait
from rustray.client.objects import ObjectRef, ObjectTable
from rustray.client.reactor import Awaited
from rustray.client.records import BLOCK, ERROR, INLINE_LIMIT, PENDING, VALUE, Entry, inline, packed_size
from rustray.client.streams import ObjectRefGenerator, Stream
from rustray.client.threads import Shield
from rustray.errors import GetTimeoutError, error_packing
from rustray.model.ids import ClientNumber
from rustray.model.waiters import Waiters
from rustray.serialization import Packed
from rustray.store import shared_memory
from rustray.store.copy_on_write import OnRelease
from rustray.store.shared_memory import Mapping
from rustray.wire.messages.client_node import Abandon, Allocate, Allocated, MapSegment, Seal, SegmentOpened
from rustray.wire.messages.specs import Location

if TYPE_CHECKING:
    from rustray.client.borrowing import Sharing

Waitable = ObjectRef | ObjectRefGenerator

MANY_REFS_BYTES = 512
"""For a pickle of at least this size, the holds of all its references are sent in one message."""


@dataclass(eq=False, repr=False)
class Reader:
    """`get` and `wait` of one session."""

    _table: ObjectTable
    _sharing: Sharing
    _blocks: Store
    _waits: UserWaits
    _why_not_started: Callable[[Sequence[Entry], float], str]

    def get(self, refs: Sequence[ObjectRef], timeout: float | None) -> list[Any]:
        """Return the values of `refs` in order. Large values are views of shared memory."""
        self._table.settle_drops()
        entries = [ref._entry for ref in refs]
        try:
            self.wait_for(entries, timeout)
            for entry in entries:
                if entry.state == ERROR:  # the other objects may still be pending
                    raise error_packing.unpack_error(entry.payload)
            return [self.value_of(entry) for entry in entries]
        except BaseException as error:
            with self._table.lock:
                self._table.end_reading(entries)
            if note := failures_text(entries):
                error.add_note(note)
            raise

    def wait_for(
        self, entries: Sequence[Entry], timeout: float | None, keep_slot_s: float = LEND_AFTER_S
    ) -> None:
        """Block until all entries can be read, or until one of them has failed.

        Raises GetTimeoutError after `timeout` seconds. A worker lends its slot after `keep_slot_s` seconds.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        for is_second in (False, True):  # the second round copies a value that was created on another node
            missing = [
                entry
                for entry in entries
                if entry.state == PENDING
                or entry.state == BLOCK
                and not entry.reading
                and not (is_second and entry.no_room)
            ]
            if not missing:
                return
            # Choose now what to wait for. A block can arrive and be released again before this thread waits for it.
            awaited = [entry if entry.state == PENDING else _Readable(entry) for entry in missing]
            self._table.want(missing)
            self._waits.check_open()
            if len(entries) == 1:
                self._wait_for_next(awaited[0], missing[0], entries, timeout, deadline, keep_slot_s)
                continue
            with _UntilFailure(self._table, entries) as until_failure:
                for one, entry in zip(awaited, missing, strict=True):
                    if not one.ready:
                        until_failure.awaited = one
                        self._wait_for_next(until_failure, entry, entries, timeout, deadline, keep_slot_s)
                        if until_failure.has_failed:
                            return

    def _wait_for_next(
        self,
        awaited: Awaited,
        entry: Entry,
        entries: Sequence[Entry],
        timeout: float | None,
        deadline: float | None,
        keep_slot_s: float,
    ) -> None:
        left = None if deadline is None else max(0.0, deadline - time.monotonic())
        if not self._waits.wait(awaited, left, keep_slot_s, entry.asked):
            raise self._timeout_error(entries, timeout or 0.0)

    def _timeout_error(self, entries: Sequence[Entry], timeout: float) -> GetTimeoutError:
        missing = [entry for entry in entries if entry.state == PENDING or entry.asked]
        reason = self._why_not_started(missing, timeout)
        return GetTimeoutError(
            f"get() waited {timeout} s, and {len(missing)} of {len(entries)} objects are not ready"
            + (f". The first one is {missing[0].id.hex()}" if missing else "")
            + (f". {reason}" if reason else "")
            + ". Use a longer timeout=, or find the objects that are ready with wait()."
        )

    def value_of(self, entry: Entry) -> Any:
        """Return the value of an object, or raise the exception of its task. Waits if necessary."""
        while True:
            state, payload = entry.state, entry.payload
            if state == VALUE:
                if type(payload) is tuple:
                    return self.read(*payload)
                return (
                    serialization.deserialize(payload)
                    if len(payload) < MANY_REFS_BYTES
                    else self.read(payload)
                )
            if state == ERROR:
                raise error_packing.unpack_error(payload)
            parts = self.block_parts(entry)
            if parts is not None:
                return self.read(*parts)
            if no_room := self._table.take_no_room(entry):
                raise error_packing.unpack_error(no_room)
            self.wait_for([entry], None)

    def read(self, data: bytes | memoryview, buffers: Iterable[Any] = ()) -> Any:
        """Unpickle a value, and hold the objects that it refers to."""
        if len(data) < MANY_REFS_BYTES:
            return serialization.deserialize(data, buffers)
        with self._sharing.reading():
            return serialization.deserialize(data, buffers)

    def block_parts(self, entry: Entry) -> tuple[bytes | memoryview, list[memoryview]] | None:
        """Return (pickle, buffers) of an object in shared memory, or None if the block is not there."""
        location = self._table.open_view(entry)
        if location is None:
            return None
        return self._blocks.read(location, partial(self._table.drop_view, entry))

    def wait(
        self, refs: Sequence[Waitable], num_returns: int, timeout: float | None
    ) -> tuple[list[Waitable], list[Waitable]]:
        """Return the first `num_returns` refs that are ready, and all others, both in the given order."""
        self._table.settle_drops()
        entries = [ref._entry if isinstance(ref, ObjectRef) else ref.stream for ref in refs]
        self._table.want(entry for entry in entries if entry.state == PENDING and type(entry) is Entry)
        self._waits.check_open()
        with self._table.lock:
            enough = _Enough(entries, num_returns)
        try:
            if not enough.ready and timeout != 0:
                self._waits.wait(enough, timeout, requested=True)
            elif not enough.ready:
                self._waits.poll_now()
        finally:
            with self._table.lock:
                enough.leave()
        self._waits.check_open()
        ready: list[Waitable] = []
        rest: list[Waitable] = []
        for ref, entry in zip(refs, entries, strict=True):
            is_ready = entry.state != PENDING and len(ready) < num_returns
            (ready if is_ready else rest).append(ref)
        return ready, rest


AHEAD = 16
"""Maximum number of objects that are requested together."""
MAX_AHEAD_BYTES = 4 << 20
"""Larger objects are not requested in advance, because using them takes much longer than requesting them."""
FETCH_S = 0.05
"""Maximum number of seconds that `ReadAhead.fetch` waits."""


class ReadAhead:
    """Requests objects of this node in groups. So a program that reads many of them seldom waits for the node.

    A group is requested when the program reads one of its objects. For a moment after that, the other objects can be
    read without another message.
    """

    def __init__(self, table: ObjectTable, sharing: Sharing, reader: Reader) -> None:
        self._table = table
        self._sharing = sharing
        self._reader = reader
        self._groups: dict[bytes, list[bytes]] = {}
        """The group of each object."""
        self._refs: dict[bytes, list[ObjectRef]] = {}
        """The refs to each requested group, by its first object."""

    def add(self, sizes: dict[bytes, int]) -> None:
        """Add objects that will probably be read in this order, with their sizes in bytes."""
        oids = [oid for oid, size in sizes.items() if size <= MAX_AHEAD_BYTES]
        for first in range(0, len(oids), AHEAD):
            group = oids[first : first + AHEAD]
            self._groups.update(dict.fromkeys(group, group))

    def request(self, oid: bytes) -> None:
        """The program is about to read an object. Request its group, unless the object was already requested."""
        group = self._groups.get(oid)
        if group is None or self._was_requested(oid):
            return
        self._refs.pop(group[0], None)
        self._table.settle_drops()  # removes the entries, because the objects may have moved
        with self._sharing.reading():
            refs = self._refs[group[0]] = [self._sharing.ref_of(each) for each in group]
        self._table.want(ref._entry for ref in refs if ref._entry.state == PENDING)

    def _was_requested(self, oid: bytes) -> bool:
        entry = self._table.entries.get(oid)
        return entry is not None and (entry.reading or entry.asked)

    def fetch(self) -> None:
        """Request the first group, and wait for it. Then reading these objects does not wait for the node."""
        group = next(iter(self._groups.values()), [])
        missing = [oid for oid in group if not self._was_requested(oid)]
        if missing:
            self.request(missing[0])
            refs = self._refs.get(group[0], [])  # empty if another thread has just requested the object
            self._reader.wait(refs, len(refs), FETCH_S)

    def clear(self) -> None:
        self._groups, self._refs = {}, {}


class _Enough(Waiters):
    """Becomes ready when `wanted` of `entries` are settled. Create it and call `leave` with the table's lock."""

    def __init__(self, entries: Sequence[Entry | Stream], wanted: int) -> None:
        super().__init__()
        self._wanted = wanted
        self._settled = 0
        self._pending = []
        for entry in entries:
            if entry.state == PENDING:
                entry.add_waiter(self._on_settled)
                self._pending.append(entry)
            else:
                self._settled += 1

    def _on_settled(self) -> None:
        self._settled += 1
        if self._settled == self._wanted:
            self.wake()

    @property
    def ready(self) -> bool:
        return self._settled >= self._wanted

    def leave(self) -> None:
        for entry in self._pending:
            entry.remove_waiter(self._on_settled)


class _UntilFailure(Waiters):
    """Becomes ready when `awaited` is ready, or when one of `entries` has failed. Use it as a context manager."""

    awaited: Awaited

    def __init__(self, table: ObjectTable, entries: Sequence[Entry]) -> None:
        super().__init__()
        self._table = table
        self._entries = entries
        self._members: set[Entry] = set()  # the `entries` as a set, created at the first failure
        self.has_failed = False

    def __enter__(self) -> _UntilFailure:
        with self._table.lock:
            self._table.on_failure.append(self._on_failure)
            self.has_failed = ERROR in [entry.state for entry in self._entries]
        return self

    def __exit__(self, *_error: object) -> None:
        with self._table.lock:
            self._table.on_failure.remove(self._on_failure)

    def _on_failure(self, entry: Entry) -> None:
        self._members = self._members or set(self._entries)
        if entry in self._members:
            self.has_failed = True
            self.wake()

    @property
    def ready(self) -> bool:
        return self.has_failed or self.awaited.ready

    def add_waiter(self, wake: Callable[[], object]) -> None:
        super().add_waiter(wake)
        self.awaited.add_waiter(wake)

    def remove_waiter(self, wake: Callable[[], object]) -> None:
        super().remove_waiter(wake)
        self.awaited.remove_waiter(wake)


class _Readable:
    """Becomes ready when the block of an object is in memory and the node keeps it there for this process."""

    def __init__(self, entry: Entry) -> None:
        self._entry = entry
        self.add_waiter = entry.add_waiter
        self.remove_waiter = entry.remove_waiter

    @property
    def ready(self) -> bool:
        # Another thread may have ended the reading again. Then the caller requests the block once more.
        return self._entry.state != BLOCK or not self._entry.asked


_PRIMITIVES = frozenset({int, float, str, bytes, bool, type(None)})


@dataclass(eq=False, repr=False)
class Writer:
    """`put` of one session."""

    _link: NodeLink
    _table: ObjectTable
    _sharing: Sharing
    _blocks: Store
    _shield: Shield
    _code: dict[bytes, Entry] = field(default_factory=dict)  # the stored code that is in use, by its hash

    def put(self, value: Any) -> ObjectRef:
        """Store `value`. A small value stays in this process until a reference to it leaves the process."""
        self._table.settle_drops()
        if type(value) in _PRIMITIVES and (type(value) not in (str, bytes) or len(value) < INLINE_LIMIT // 4):
            return self._table.add_value(serialization.serialize(value).pickle)
        return self.put_pickled(serialization.serialize(value, "the value given to put()"))

    def put_pickled(self, packed: serialization.Packed, in_store: bool = False) -> ObjectRef:
        """Store a value that is already pickled. With `in_store`, even a small value is put into the object store."""
        contained = self._sharing.share(packed.refs) if packed.refs else ()
        if packed_size(packed) < INLINE_LIMIT and not in_store:
            return self._table.add_value(inline(packed), contained)
        return self._table.new_ref(self.put_packed(packed, contained))

    def put_code(self, code: serialization.Packed) -> ObjectRef:
        """Store a large pickled function or class, unless the same code is still stored."""
        key, table = hashlib.sha1(code.pickle, usedforsecurity=False).digest(), self._table
        with table.lock:
            if key in self._code:
                return table.new_ref(self._code[key])
        entry = self.put_packed(code, self._sharing.share(code.refs) if code.refs else (), "code")
        with table.lock:
            ref = table.new_ref(entry)
            table.on_forgotten[entry.id] = partial(self._forget_code, key)
            self._code[key] = entry
        return ref

    def _forget_code(self, key: bytes) -> None:
        self._code.pop(key, None)

    def put_packed(
        self, packed: serialization.Packed, contained: tuple[Entry, ...], origin: str = ""
    ) -> Entry:
        """Store a large packed value in shared memory. The new entry has no local references yet."""
        oid, location = self._link.new_object_id(), self._blocks.write(packed)
        origin, contains = origin or _call_site(), [inner.id for inner in contained]
        with self._shield, self._table.lock:
            self._blocks.seal(oid, location, contains, self._link.client, origin)
            return self._table.add_block(oid, location, contained)


def _call_site() -> str:
    """Return the user's line of code that stores a value, such as "train.py:12" or "cell 5, line 3"."""
    frame = sys._getframe()
    while (
        frame.f_globals.get("__name__", "").startswith(("rustray.", "IPython.")) and frame.f_back is not None
    ):
        frame = frame.f_back
    file, line = frame.f_code.co_filename, frame.f_lineno
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    cell = getattr(getattr(shell, "compile", None), "_filename_map", {}).get(file)
    return f"{os.path.basename(file)}:{line}" if cell is None else f"cell {cell}, line {line}"


MAX_AHEAD = 16 << 20
"""Total size of the blocks that are requested in advance, in bytes. For larger values, a request takes little time
compared with the copy."""
BLOCKS_AHEAD = 16
"""Maximum number of these blocks. With one block, each value would wait for an answer of the node."""
STEADY_S = 0.05
"""If two values are stored within this many seconds, a block for a third one is requested in advance."""
KEEP_AHEAD_S = 0.2
"""Seconds after which a block that was requested in advance is returned unused."""
MAX_OPEN_SEGMENTS = 64
"""Maximum number of segments whose files a process keeps open. macOS allows 256 open files. Views need none."""


class Store(Protocol):
    """Keeps the large values of a backend. The methods are described at `Blocks`, the store of RustRay's own nodes."""

    def write(self, packed: Packed) -> Location: ...
    def write_results(self, values: Sequence[Packed]) -> list[Location]: ...
    def read(
        self, location: Location, on_release: OnRelease
    ) -> tuple[bytes | memoryview, list[memoryview]]: ...
    def seal(
        self,
        oid: bytes,
        location: Location,
        contains: Sequence[bytes],
        holder: ClientNumber,
        origin: str,
        is_result: bool = False,
    ) -> None: ...


class Blocks:
    """The segments of the object store that this process has mapped."""

    def __init__(self, send: Callable[..., None], requests: Requests, wait: Wait) -> None:
        self._send = send
        self._requests = requests
        self._wait = wait
        self._mappings: dict[int, Mapping] = {}
        self._lock = threading.RLock()  # a destructor may print under the lock, and printing can call `flush`
        self._ahead: deque[tuple[int, Reply, int]] = deque()
        """The blocks that were requested in advance: the size, the answer, and the position in the answer."""
        self._sealed: list[Seal] = []
        """Messages of `seal` that are sent with the results of their tasks."""
        self._steady = False
        self._last = 0.0

    def write(self, packed: Packed) -> Location:
        """Write a value into a block of the store. Call `seal` or `abandon` afterwards."""
        size = shared_memory.size_of(packed.pickle, packed.buffers)
        segment, offset = self._block(size)
        try:
            self._mapping(segment).write(offset, shared_memory.block_parts(packed.pickle, packed.buffers))
        except BaseException:
            self._send(Abandon(segment, offset))
            raise
        return Location(segment, offset, size)

    def write_results(self, values: Sequence[Packed]) -> list[Location]:
        """Write the results of a task. If one of them fails, abandon the blocks of the other results."""
        if len(values) > 1:
            with self._lock:
                self._last = time.monotonic()
                self._send(*[self._request(shared_memory.size_of(one.pickle, one.buffers)) for one in values])
        locations: list[Location] = []
        try:
            for packed in values:
                locations.append(self.write(packed))
        except BaseException:
            for segment, offset, _size in locations:
                self._send(Abandon(segment, offset))
            raise
        return locations

    def _request(self, size: int, count: int = 1) -> Allocate:
        number, reply = self._requests.begin()
        self._ahead.extend([(size, reply, index) for index in range(count)])
        return Allocate(number, size, count)

    def seal(
        self,
        oid: bytes,
        location: Location,
        contains: Sequence[bytes],
        holder: ClientNumber,
        origin: str,
        is_result: bool = False,
    ) -> None:
        """Make a written block the value of the object `oid`.

        `holder` is the client that gets a hold on it. `origin` is the code that has created the value. If the value
        `is_result`, the caller calls `flush` before it sends the result.
        """
        seal = Seal(oid, location, list(contains), holder, origin)
        with self._lock:
            self._sealed.append(seal)
            if not is_result or contains:  # the objects in the value may be released next
                self._flush()

    def flush(self) -> None:
        """Send the messages that `seal` has delayed. Waits if another thread is sending them."""
        with self._lock:
            self._flush()

    def _flush(self) -> None:
        if not self._sealed:
            return
        sealed, self._sealed = self._sealed, []
        size = sealed[-1].location.size
        most, ahead = min(BLOCKS_AHEAD, MAX_AHEAD // size), len(self._ahead)
        if self._steady and 2 * ahead <= most and ahead < most:
            # This process stores one value after another. Request the next blocks in the same message.
            self._send(*sealed, self._request(size, most - ahead))
        else:
            self._send(*sealed)

    def _block(self, size: int) -> tuple[int, int]:
        with self._lock:
            ahead = self._next()
            now = time.monotonic()
            self._steady, self._last = now - self._last < STEADY_S, now
        while ahead is not None:
            asked, reply, index = ahead
            try:
                self._wait(reply, None)
            except BaseException:
                with self._lock:
                    self._ahead.appendleft(ahead)  # the next call uses it, or `tick` returns it
                raise
            block = _block_of(reply, index)
            if block is not None:
                if asked // 2 < size <= asked:
                    return block
                self._send(Abandon(*block))
                break
            with self._lock:
                ahead = self._next()
        reply = self._requests.ask(Allocate(0, size))
        if not isinstance(reply.response, Allocated):
            reply.result(object)  # raises ObjectStoreFullError
        assert isinstance(reply.response, Allocated)
        return reply.response.segment, reply.response.offset

    def _next(self) -> tuple[int, Reply, int] | None:
        return self._ahead.popleft() if self._ahead else None

    def tick(self) -> None:
        """Return blocks that were requested in advance but not used."""
        self.flush()  # the submitter of a task may have ended before its result was sent
        with self._lock:
            if time.monotonic() - self._last < KEEP_AHEAD_S or not all(
                reply.ready for _size, reply, _index in self._ahead
            ):
                return
            unused, self._ahead = self._ahead, deque()
        blocks = [block for _size, reply, index in unused if (block := _block_of(reply, index)) is not None]
        if blocks:
            self._send(*[Abandon(*block) for block in blocks])

    def read(self, location: Location, on_release: OnRelease) -> tuple[memoryview, list[memoryview]]:
        """Return (pickle, buffers) of the value at `location`, as views of shared memory.

        `on_release` is called when all views were garbage-collected.
        """
        segment, offset, size = location
        try:
            mapping = self._mapping(segment)
        except BaseException:  # for example an interrupt
            on_release(False)
            raise
        return shared_memory.read_block(mapping.view(offset, size, on_release))

    def _mapping(self, segment: int) -> Mapping:
        mapping = self._mappings.get(segment)
        if mapping is None:
            reply = self._requests.ask(MapSegment(0, segment))
            assert isinstance(reply.response, SegmentOpened)
            with self._lock:
                mapping = self._mappings.get(segment)
                if mapping is None:
                    mapping = self._mappings[segment] = Mapping(reply.fd, reply.response.size)
                    if len(self._mappings) > MAX_OPEN_SEGMENTS:
                        del self._mappings[next(iter(self._mappings))]  # closed when no thread uses it
                else:
                    Mapping(reply.fd, reply.response.size).close()
        return mapping

    def on_unmap(self, segment: int) -> None:
        with self._lock:
            mapping = self._mappings.pop(segment, None)
        if mapping is not None:
            mapping.close()

    def abandon(self) -> None:
        """Close the segments in a forked child, so that it keeps only the memory of its views."""
        self._mappings = {}

    def close(self) -> None:
        with self._lock:
            for mapping in self._mappings.values():
                mapping.close()
            self._mappings.clear()


def _block_of(reply: Reply, index: int) -> tuple[int, int] | None:
    """Return segment and offset of a block that was requested in advance. None if the node had no room for it."""
    blocks = reply.response
    if not isinstance(blocks, Allocated) or index >= blocks.count:
        return None
    return blocks.segment, blocks.offset + index * blocks.size
