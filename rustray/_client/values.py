"""Reads and writes the values of objects, and waits for them."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import rustray._pickling as serialization
from rustray._base.errors import GetTimeoutError, error_packing
from rustray._base.errors.task_error import TaskError, plain_error
from rustray._base.model.atoms import PRIMITIVES
from rustray._base.model.waiters import Waiters
from rustray._base.text.code import line_text
from rustray._client import clock
from rustray._client.blocks import Store
from rustray._client.losses import failures_text
from rustray._client.node_link import NodeLink, UserWaits
from rustray._client.objects import ObjectRef, ObjectTable
from rustray._client.reactor import Awaited
from rustray._client.records import (
    BLOCK,
    ERROR,
    INLINE_LIMIT,
    LOCATE_S,
    PENDING,
    VALUE,
    Entry,
    inline,
    packed_size,
)
from rustray._client.wait_lists import Waitable, WaitList
from rustray._pickling.hooks import noted_code

if TYPE_CHECKING:
    from rustray._client.borrowing import Sharing

MANY_REFS_BYTES = 512
"""For a pickle of at least this size, the holds of all its references are sent in one message."""

KEEP_SLOT_S = 0.1
"""Seconds for which a worker keeps its slot while it does not know whether it waits for other tasks."""
MANY_WAITED = 16
"""`wait` keeps its list for the next call if at least this many refs are left."""
KEEP_LIST_S = 0.5


@dataclass(eq=False, repr=False)
class Reader:
    """`get` and `wait` of one session."""

    _table: ObjectTable
    _sharing: Sharing
    _blocks: Store
    _waits: UserWaits
    _why_not_started: Callable[[Sequence[Entry], float], str]
    _last_list: WaitList | None = None
    """The refs that the last `wait` has returned as not ready. A thread takes the list out while it uses it."""
    _last_wait: float = 0.0

    def get(self, refs: Sequence[ObjectRef], timeout: float | None) -> list[Any]:
        """Return the values of `refs` in order. Large values are views of shared memory."""
        self._table.settle_drops()
        entries = [ref._entry for ref in refs]
        try:
            self.wait_for(entries, timeout)
            for entry in entries:
                if entry.state == ERROR:  # the other objects may still be pending
                    raise self._error_of(entry, entry.payload)
            return [self.value_of(entry) for entry in entries]
        except BaseException as error:
            with self._table.lock:
                self._table.end_reading(entries)
            self._table.unread_errors.dismiss(entries)
            if note := failures_text(entries):
                error.add_note(note)
            raise

    def _error_of(self, entry: Entry, packed: bytes) -> Exception:
        self._table.unread_errors.on_raised(entry)
        error = error_packing.unpack_error(packed)
        if isinstance(error, TaskError):
            plain_error(error)._repeat = entry.repeat
        return error

    def wait_for(self, entries: Sequence[Entry], timeout: float | None) -> None:
        """Block until all entries can be read, or until one of them has failed.

        Raises GetTimeoutError after `timeout` seconds. A worker lends its slot meanwhile.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        for is_second in (False, True):  # the second round copies a value that was created on another node
            missing = [
                entry
                for entry in entries
                if entry.state == PENDING
                or (entry.state == BLOCK and not entry.reading and not (is_second and entry.no_space))
            ]
            if not missing:
                return
            # Choose now what to wait for. A block can arrive and be released again before this thread waits for it.
            awaited = [entry if entry.state == PENDING else _Readable(entry) for entry in missing]
            self._table.want(missing)
            self._waits.check_open()
            if len(entries) == 1:
                self._wait_for_next(awaited[0], missing[0], entries, timeout, deadline)
                continue
            with _UntilFailure(self._table, entries) as until_failure:
                for awaited_value, entry in zip(awaited, missing, strict=True):
                    if entry.state != VALUE and not awaited_value.ready:
                        until_failure.awaited = awaited_value
                        self._wait_for_next(until_failure, entry, entries, timeout, deadline)
                        if until_failure.has_failed:
                            return

    def wait_for_copy(self, entry: Entry, check_s: float | None = LOCATE_S) -> bool:
        """Wait for the copy of a value, and keep the slot. Return False if the value does not exist, or no longer.

        The caller must then give up its slot, because the task that computes the value may need it. The node is asked
        after `check_s` seconds, and again and again, because the source of the copy may fail. A full store needs no
        check: it refuses the copy after some seconds.

        For a value that no task computes, `check_s` is None. A busy node may need long to locate such a value. A worker
        that lent its slot meanwhile would let its node run more tasks than it has CPUs.
        """
        with self._waits.keeping_slot():
            while True:
                try:
                    self.wait_for([entry], check_s)
                    return True
                except GetTimeoutError:
                    check_s = LOCATE_S
                if self._waits.is_missing(entry.id):
                    return False

    def _wait_for_next(
        self,
        awaited: Awaited,
        entry: Entry,
        entries: Sequence[Entry],
        timeout: float | None,
        deadline: float | None,
    ) -> None:
        left = None if deadline is None else max(0.0, deadline - time.monotonic())
        if not self._waits.wait(awaited, left, entry.asked):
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

    def value_of(self, entry: Entry, check_s: float | None = KEEP_SLOT_S) -> Any:
        """Return the value of an object, or raise the exception of its task. It waits as `wait_for_copy` does."""
        while True:
            state = entry.state
            payload = entry.payload
            if state == VALUE:
                if type(payload) is tuple:
                    return self.read(*payload)
                if len(payload) < MANY_REFS_BYTES:
                    return serialization.deserialize(payload)
                return self.read(payload)
            if state == ERROR:
                raise self._error_of(entry, payload)
            parts = self.block_parts(entry)
            if parts is not None:
                return self.read(*parts)
            if no_space := self._table.take_no_space(entry):
                raise error_packing.unpack_error(no_space)
            if not (self._waits.has_slot and self.wait_for_copy(entry, check_s)):
                self.wait_for([entry], None)

    def packed(self, ref: ObjectRef) -> tuple[bytes | memoryview, Sequence[Any]] | None:
        """Wait for an object, and return (pickle, buffers). None if it has failed, or if the store has no space."""
        entry = ref._entry
        if entry.state != VALUE:
            self.wait_for([entry], None)
        if entry.state == VALUE:
            return entry.payload if type(entry.payload) is tuple else (entry.payload, ())
        return self.block_parts(entry)

    def parts_of(self, entry: Entry) -> tuple[bytes | memoryview, list[memoryview]]:
        """Return (pickle, buffers) of a large value that no task computes again. Raises the errors of `get`."""
        while (parts := self.block_parts(entry)) is None:
            if error := entry.payload if entry.state == ERROR else self._table.take_no_space(entry):
                raise error_packing.unpack_error(error)
            self.wait_for_copy(entry, check_s=None)
        return parts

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
        self,
        refs: Sequence[Waitable],
        num_returns: int,
        timeout: float | None,
        check: Callable[[Sequence[object]], None] | None = None,
    ) -> tuple[list[Waitable], list[Waitable]]:
        """Return the first `num_returns` refs that are ready, and all others, both in the given order.

        For a list of the user, `check` is called with the refs that the last call has not checked. Such a list raises
        ValueError if a ref occurs twice.
        """
        self._table.settle_drops()
        deadline = None if timeout is None else time.monotonic() + timeout
        watched = None
        if check:
            with self._table.lock:
                watched, self._last_list = self._last_list, None
        watched = watched or WaitList(self._table)
        try:
            if watched.refs != (refs if len(refs) == len(watched.refs) else refs[: len(watched.refs)]):
                watched.clear()
            while True:
                if new := refs[len(watched.refs) :]:
                    if check:
                        check(new)
                    watched.add(new)
                if check and len(watched.members) != len(refs):
                    raise ValueError("The list for wait() contains the same ObjectRef twice.")
                self._waits.check_open()
                watched.wanted = num_returns
                left = None if deadline is None else max(0.0, deadline - time.monotonic())
                if not watched.ready and left != 0:
                    self._waits.wait(watched, left, requested=True)
                elif not watched.ready:
                    self._waits.poll_now()
                self._waits.check_open()
                if (ready := watched.take()) is not None:
                    break
                watched.clear()
        except BaseException:
            watched.clear()
            raise
        rest = watched.refs.copy()
        with self._table.lock:
            if check and len(rest) >= MANY_WAITED and self._last_list is None:
                self._last_list = watched
                self._last_wait = clock.now()
            else:
                watched.clear()
        return ready, rest

    def tick(self, now: float) -> None:
        """Forget an unused list, because it keeps objects alive that the program may have dropped."""
        with self._table.lock:
            if self._last_list is not None and now - self._last_wait > KEEP_LIST_S:
                self._last_list.clear()
                self._last_list = None


AHEAD = 16
"""Maximum number of objects that are requested together."""
MAX_AHEAD_BYTES = 4 << 20
"""Larger objects are not requested in advance, because using them takes much longer than requesting them."""
FETCH_S = 0.05
"""Maximum number of seconds that `ReadAhead.fetch` waits."""


class ReadAhead:
    """Requests objects of this node in groups, so that a caller that reads many of them seldom waits for the node.

    A group is requested when the caller reads one of its objects. For a moment after that, the other objects can be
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
        """Request the group of an object that is about to be read, unless the object was already requested."""
        group = self._groups.get(oid)
        if group is None or self._was_requested(oid):
            return
        self._refs.pop(group[0], None)
        self._table.settle_drops()  # removes the entries, because the objects may have moved
        with self._sharing.reading():
            refs = self._refs[group[0]] = [self._sharing.ref_of(member) for member in group]
        self._table.want_pending(refs)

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
        self._groups = {}
        self._refs = {}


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


@dataclass(eq=False, repr=False)
class ValueWriter:
    """`put` of one session."""

    _link: NodeLink
    _table: ObjectTable
    _sharing: Sharing
    _blocks: Store

    def put(self, value: Any) -> ObjectRef:
        """Store `value`. A small value stays in this process until a reference to it leaves the process."""
        self._table.settle_drops()
        if type(value) in PRIMITIVES and (type(value) not in (str, bytes) or len(value) < INLINE_LIMIT // 4):
            return self._table.add_value(serialization.serialize(value).pickle)
        with noted_code as definitions:
            ref = self.put_pickled(serialization.serialize(value, "the value given to put()"))
        if definitions:
            ref._entry.definitions = definitions
        return ref

    def put_pickled(self, packed: serialization.Packed, in_store: bool = False) -> ObjectRef:
        """Store a value that is already pickled. With `in_store`, even a small value is put into the object store."""
        contained = self._sharing.share(packed.refs) if packed.refs else ()
        if packed_size(packed) < INLINE_LIMIT and not in_store:
            return self._table.add_value(inline(packed), contained)
        return self._table.new_ref(self.put_packed(packed, contained))

    def put_packed(self, packed: serialization.Packed, contained: tuple[Entry, ...]) -> Entry:
        """Store a large packed value in shared memory. The new entry has no local references yet."""
        oid = self._link.new_object_id()
        location = self._blocks.write(packed)
        origin = _call_site()
        contains = [inner.id for inner in contained]
        with self._table.lock:
            self._blocks.seal(oid, location, contains, self._link.client, origin)
            return self._table.add_block(oid, location, contained)


def _call_site() -> str:
    """Return the user's line of code that stores a value, such as "train.py:12" or "Cell In[5]:3"."""
    frame = sys._getframe()
    while (
        frame.f_globals.get("__name__", "").startswith(("rustray.", "IPython.")) and frame.f_back is not None
    ):
        frame = frame.f_back
    return line_text(frame.f_code.co_filename, frame.f_lineno)
