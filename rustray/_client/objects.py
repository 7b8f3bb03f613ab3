"""The objects that a client process owns or refers to: `ObjectRef` and reference counts.

Only `ObjectTable` changes the state and the counts of an `Entry`. docs/internals/object-references.md
contains the rules for references.

A reference may be garbage-collected at any moment and in any thread. So `ObjectRef.__del__` only appends to `dropped`,
and `ObjectTable.settle_drops` updates the counts later.
"""

from __future__ import annotations

import concurrent.futures
import threading
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Generic, Protocol

import rustray._pickling as serialization
from rustray._base.errors import SessionError
from rustray._base.model import ids
from rustray._base.model.generic import T_co
from rustray._base.wire.messages.client_node import KeepReplicas, Publish, Release, RetireBlock, Unread, Want
from rustray._base.wire.messages.directions import ClientToNode
from rustray._client.futures import Futures
from rustray._client.node_link import NodeLink
from rustray._client.records import BLOCK, ERROR, PENDING, VALUE, Entry, Task
from rustray._client.unread_errors import UnreadErrors

if TYPE_CHECKING:
    import asyncio


MAX_LAST_READ = 16
SETTLE_VIEWS = 16
"""After the garbage collection of this many arrays in shared memory, the next `get` releases their memory. For fewer
arrays, the next tick does."""


class ObjectTable:
    """The objects of one session.

    `read` returns the value of a settled object, or raises the error of its task (`Reader.value_of`).
    """

    def __init__(self, link: NodeLink, read: Callable[..., Any]) -> None:
        self._link = link
        self.entries: dict[bytes, Entry] = {}
        """Objects by id. An object that never left its owner and fits into a message is not in the table."""
        self.lock = threading.RLock()
        """Guards counts and states, also of entries that are not in the table."""
        # One entry for each garbage-collected reference or view that is not yet subtracted from the counts.
        self.dropped: deque[Entry] = deque()
        self.view_dropped: deque[Entry] = deque()
        # Entries that were stored or delivered recently. They count as being read until the tick after the next one.
        self.fresh: list[Entry] = []
        self._unviewed: list[Entry] = []
        """Entries that have lost views since the last tick, but still have references."""
        self._fresh_before: list[Entry] = []
        self._last_read: dict[bytes, None] = {}
        """Ids of the large arguments that the last tasks of this worker have read."""
        self._repeated: list[Entry] = []
        self._repeated_before: list[Entry] = []
        # Large results of this process's tasks, until the node frees them.
        self.results: dict[bytes, Entry] = {}
        self.lost: set[bytes] = set()  # pending objects that the store has lost
        # For an object's id, the function to call when the last local reference is gone.
        self.on_forgotten: dict[bytes, Callable[[], None]] = {}
        self.on_removed: Callable[[bytes], None] | None = None  # called with each id that leaves `entries`
        self.on_failure: list[Callable[[Entry], object]] = []  # called with each object that fails
        self.unread_errors = UnreadErrors(self.lock)
        self.delegated_tasks: list[DelegatedTasks] = []
        self.read = read  # `Reader.value_of`
        self.read_parts: Callable[[Entry], tuple[bytes | memoryview, list[memoryview]]]  # `Reader.parts_of`
        self.futures = Futures(self, link)
        self._release: list[bytes] = []
        self._unread: list[bytes] = []
        self._inherited: deque[bytes] = deque()  # the objects of views that forked processes may still have

    def new_ref(self, entry: Entry) -> ObjectRef:
        with self.lock:
            entry.count += 1
        return ObjectRef(self, entry)

    def add_value(self, payload: object, contains: tuple[Entry, ...] = ()) -> ObjectRef:
        """Create an object with a small value in the form of `records.inline`. The node does not know it yet."""
        entry = Entry(self._link.new_object_id(), owned=True, task=None, count=1)
        entry.state = VALUE
        entry.payload = payload
        if contains:
            self.set_contents(entry, contains)
        return ObjectRef(self, entry)

    def add_error(self, error: bytes) -> ObjectRef:
        """Create an object whose `get` raises this packed error."""
        ref = self.add_value(error)
        ref._entry.state = ERROR
        return ref

    def add_block(self, oid: bytes, location: object, contains: tuple[Entry, ...]) -> Entry:
        """Create an object for a block that this process has sealed. The caller has the lock."""
        entry = Entry(oid, owned=True)
        entry.state = BLOCK
        entry.payload = location
        entry.reading = True
        self.fresh.append(entry)
        self.set_contents(entry, contains)
        self.add_hold(entry)
        return entry

    def actor_entry(self, actor: bytes, owned: bool) -> Entry:
        """Return a new entry for an actor of this process, or for handles that do not keep an actor alive."""
        entry = Entry(actor, owned)
        if owned:
            entry.state = VALUE
        else:
            entry.known = True
        return entry

    def set_contents(self, entry: Entry, contains: tuple[Entry, ...]) -> None:
        """Set the objects that the value of `entry` keeps alive, and release the earlier ones."""
        with self.lock:
            self.pin(contains)
            before, entry.contains = entry.contains, contains
            self.unpin(before)

    def add_hold(self, entry: Entry) -> None:
        """Record that the node counts one more hold of this process. The caller has the lock."""
        entry.held += 1
        if not entry.known:
            entry.known = True
            self.entries[entry.id] = entry

    def enter(self, oid: bytes) -> Entry:
        entry = self.results.get(oid)  # this process may own the object, but have no reference left
        if entry is None:
            entry = Entry(oid, owned=False)
            entry.known = True
        self.entries[oid] = entry
        return entry

    def take_hold(self, oid: bytes) -> Entry:
        """Count a reference to an object on which another process has counted a hold for this process."""
        with self.lock:
            entry = self.entries.get(oid) or self.enter(oid)
            entry.held += 1
            entry.count += 1
        return entry

    def _remove(self, entry: Entry) -> None:
        if self.entries.get(entry.id) is entry:
            del self.entries[entry.id]
        if self.on_removed is not None and entry.id not in self.entries:  # an actor may have another entry
            self.on_removed(entry.id)

    def pin(self, entries: Iterable[Entry]) -> None:
        with self.lock:
            for entry in entries:
                entry.count += 1

    def unpin(self, entries: Iterable[Entry]) -> None:
        with self.lock:
            for entry in entries:
                entry.count -= 1
                if entry.count == 0:
                    self.forget(entry)

    def settle_drops(self) -> None:
        """Subtract the references that were garbage-collected since the last call."""
        dropped = self.dropped
        if dropped:
            with self.lock:
                while dropped:
                    try:
                        entry = dropped.popleft()
                    except IndexError:
                        break  # another thread has taken the last entry
                    entry.count -= 1
                    if entry.count != 0:
                        continue
                    if entry.state == VALUE and not entry.known and not entry.contains and entry.owned:
                        entry.payload = None  # the most frequent case: the object has never left this process
                    else:
                        self.forget(entry)
        if len(self.view_dropped) >= SETTLE_VIEWS:
            with self.lock:
                self._unviewed += self.settle_views()
        if self._release or self._unread or self._inherited:
            self.flush_releases()

    def flush_releases(self) -> None:
        """Report to the node which readings and holds have ended."""
        with self.lock:
            messages: list[ClientToNode] = []
            while self._inherited:
                messages.append(RetireBlock(self._inherited.popleft()))
            messages += [Unread(oid) for oid in self._unread]
            if self._release:
                messages.append(Release(self._release))
            self._unread = []
            self._release = []
            if messages:
                self._link.send(*messages)

    def forget(self, entry: Entry) -> None:
        """Remove an entry without local references. The caller has the lock."""
        unreferenced = [entry]
        for entry in unreferenced:  # the loop appends entries that only this entry referred to
            if entry.state == PENDING and entry.owned:
                continue  # the entry is removed when its task has ended
            if entry.state == ERROR:
                self.unread_errors.on_dropped(entry)
            if entry.reading:
                entry.reading = False
                self._unread.append(entry.id)
            while entry.held:
                self._release.append(entry.id)
                entry.held -= 1
            if entry.known or not entry.owned:
                self._remove(entry)
                if entry.id in self.on_forgotten:
                    self.on_forgotten.pop(entry.id)()
            contains, entry.contains = entry.contains, ()
            entry.payload = None
            for inner in contains:
                inner.count -= 1
                if inner.count == 0:
                    unreferenced.append(inner)

    def unpin_argument(self, entry: Entry) -> None:
        """Undo `pin` for a large argument of a task. `Sharing.borrowed` forgets the entry after the task.

        If an earlier task has also read the argument, it stays pinned until the tick after the next one. So the next
        tasks need no messages.
        """
        with self.lock:
            if entry.reading and entry.id in self._last_read:
                self._repeated.append(entry)
                return
            entry.count -= 1
            if entry.reading:
                self._last_read[entry.id] = None
                if len(self._last_read) > MAX_LAST_READ:
                    del self._last_read[next(iter(self._last_read))]

    def open_view(self, entry: Entry) -> Any:
        """Count a new view of a block, and return its location. Return None if the block is not in memory.

        The caller calls `drop_view` when the view is gone.
        """
        with self.lock:
            if entry.state != BLOCK or not entry.reading:
                return None
            entry.views += 1
            entry.count += 1
            return entry.payload

    def drop_view(self, entry: Entry, is_inherited: bool) -> None:
        """A view is gone from this process. It takes no lock, so the garbage collector may call it."""
        if is_inherited:
            self._inherited.append(entry.id)  # first, because the node must know it before the reading ends
        self.view_dropped.append(entry)

    def take_no_space(self, entry: Entry) -> bytes | None:
        """Return and forget the error of `on_no_space`, so that the next read requests the object again."""
        error, entry.no_space = entry.no_space, None
        return error

    def await_again(self, entry: Entry, task: Task | None = None) -> None:
        """An object is lost, and its owner creates it again. `task` creates it if this process is the owner."""
        entry.state = PENDING
        if task is not None:
            entry.payload = None
            entry.task = task
            entry.reading = entry.asked = False

    def settle_value(self, entry: Entry, payload: object) -> None:
        """Do the same as `settle` for a small value without references, but faster. The caller has the lock."""
        if entry.known:
            self.settle(entry, VALUE, payload)
            return
        entry.task = None
        entry.payload = payload
        entry.state = VALUE
        if entry.waiters:
            entry.settle(VALUE, payload)

    def settle(self, entry: Entry, state: int, payload: object, contains: Sequence[bytes] = ()) -> None:
        """Set the value of an owned object.

        The sender has counted a hold for this process on each object in `contains`. For a BLOCK, it has also counted a
        hold on the object itself.
        """
        with self.lock:
            if contains:
                before, entry.contains = entry.contains, tuple(map(self.take_hold, contains))
                self.unpin(before)  # the references in an earlier value, if the task ran again
            if state == BLOCK:
                # The worker counts the hold of this process only once, even if the object is created again.
                if entry.id not in self.results:
                    self.results[entry.id] = entry
                    entry.held += 1
                if type(payload) is int:
                    entry.size, payload = payload, None  # the block is on another node
                elif payload is not None:
                    # The block is on this node, and its reading began when it was stored.
                    entry.reading = True
                    self.fresh.append(entry)
                entry.known = True
                self.entries[entry.id] = entry
            entry.task = None
            if entry.known and state != BLOCK:
                entry.state = state
                entry.payload = payload
                self._link.send(published(entry))
            entry.settle(state, payload)
            if state == ERROR and self.on_failure:
                self._report_failure(entry)
            if entry.id in self.lost:
                if state == BLOCK:
                    entry.asked = True
                    # After another loss, the node asks this process to create the object.
                    self._link.send(Want(entry.id))
                else:
                    self.lost.discard(entry.id)
            if entry.count == 0:
                self.forget(entry)

    def on_object(self, oid: bytes, state: int, payload: object) -> None:
        with self.lock:
            entry = self.entries.get(oid)
            was_lost = oid in self.lost
            if entry is None or entry.state != PENDING:
                self.lost.discard(oid)
            if entry is None or not entry.asked or entry.reading or entry.state not in (PENDING, BLOCK):
                # This answer is no longer needed, but the node counts each delivered block as a reading.
                if state == BLOCK:
                    self._link.send(Unread(oid))
                if entry is not None:
                    entry.asked = False
                return
            # The node counts each delivered block as being read, and does not spill it until this process gives it
            # back. `fresh` has the blocks that no code may ever read: `wait` only checks them, and `settle` asks again
            # for a lost result only to repair it. Without `was_lost`, such a result could never be spilled.
            if state == BLOCK and (entry.state == PENDING or was_lost):
                self.fresh.append(entry)
            entry.asked = False
            entry.reading = state == BLOCK
            entry.settle(state, payload)
            if state == ERROR and self.on_failure:
                self._report_failure(entry)

    def _report_failure(self, entry: Entry) -> None:
        for call in tuple(self.on_failure):
            call(entry)

    def on_no_space(self, oid: bytes, error: bytes) -> None:
        """The node has no space for an object of another node. The object exists, so a later `get` can work."""
        with self.lock:
            entry = self.entries.get(oid)
            if entry is not None and entry.asked:
                entry.asked = False
                entry.no_space = error
                entry.settle(BLOCK, None)

    def want(self, entries: Iterable[Entry]) -> None:
        """Request missing values from the node. Results of this process's own tasks arrive without a request."""
        asked: list[ClientToNode] = []
        with self.lock:
            for entry in entries:
                if entry.asked:
                    continue
                if (entry.state == BLOCK and not entry.reading) or (
                    entry.state == PENDING and not entry.owned
                ):
                    entry.asked = True
                    entry.no_space = None
                    asked.append(Want(entry.id))
        if asked:
            self.flush_releases()  # the end of an old reading must arrive before a new one begins
            self._link.send(*asked)

    def want_pending(self, refs: Iterable[ObjectRef]) -> None:
        """Do the same as `want` for the objects that are not ready."""
        self.want(ref._entry for ref in refs if not ref._entry.ready)

    def tick(self) -> None:
        """Report to the node which objects this process no longer reads, so that they may be spilled.

        A fresh object counts as being read until the call after the next one, so that a `get` in the meantime needs no
        message.
        """
        with self.lock:
            self.end_reading([*self.settle_views(), *self._unviewed, *self._fresh_before])
            self._unviewed.clear()
            self._fresh_before, self.fresh = self.fresh, []
            self.dropped.extend(self._repeated_before)
            self._repeated_before, self._repeated = self._repeated, []

    def settle_views(self) -> list[Entry]:
        """Subtract the views that were garbage-collected. Return their entries. The caller has the lock."""
        dropped = self.view_dropped
        ended = []
        while dropped:
            entry = dropped.popleft()
            entry.views -= 1
            entry.count -= 1
            if entry.count == 0:
                self.forget(entry)
            else:
                ended.append(entry)
        return ended

    def end_reading(self, entries: Iterable[Entry]) -> None:
        """End the reading of all `entries` without views. The caller has the lock."""
        for entry in entries:
            if entry.views == 0 and entry.reading:
                entry.reading = False
                self._unread.append(entry.id)
        if self._unread:
            self.flush_releases()

    def when_settled(self, entry: Entry, call: Callable[[], object]) -> None:
        """Run `call()` once when `entry` is settled. It may run in any thread."""
        with self.lock:
            if entry.state == PENDING:
                self.want([entry])
            if entry.state == PENDING:
                entry.add_waiter(call)
                return
        call()

    def replicate(self, ref: ObjectRef, replicas: int) -> None:
        """Let several nodes keep an object as soon as it exists. A small value stays in this process."""
        entry = ref._entry

        def send() -> None:
            if entry.state == BLOCK:
                self._link.send(KeepReplicas(entry.id, replicas))

        self.when_settled(entry, send)

    def fail_all(self, error: bytes) -> None:
        """Let all pending objects fail with `error`, because the session has ended."""
        with self.lock:
            for entry in list(self.entries.values()):
                if entry.state == PENDING or entry.waiters:
                    entry.settle(ERROR, error)

    def stale_error(self, call: str) -> SessionError:
        """Return the error for a `call` in a later session that uses an object of this table."""
        if self._link.lost_node:
            return SessionError.lost_with(self._link.lost_node)
        return SessionError.shut_down(call)

    def submitter_of(self, ref: ObjectRef) -> DelegatedTasks | None:
        """Return the process that was asked to submit the task, or None if this process has submitted it."""
        return next((tasks for tasks in self.delegated_tasks if tasks.submitted(ref)), None)

    def owns_any(self) -> bool:
        """Return whether other processes may need an object that this process owns."""
        self.settle_drops()
        with self.lock:
            return any(entry.owned for entry in self.entries.values())

    def __len__(self) -> int:
        return len(self.entries)


def published(entry: Entry) -> Publish:
    """Return the message that reports the value of an object to the node."""
    payload = bytes(entry.payload) if isinstance(entry.payload, memoryview) else entry.payload
    return Publish(entry.id, entry.state, payload, [inner.id for inner in entry.contains])


class ObjectRef(Generic[T_co]):
    """A reference to an object that a task creates or that `put` has stored.

    References can be compared, used as keys of a dict, pickled inside other objects, and awaited in asyncio. The object
    exists as long as any process of the cluster has a reference to it.
    """

    __slots__ = ("__weakref__", "_dropped", "_entry", "_table")

    def __init__(self, table: ObjectTable, entry: Entry) -> None:
        self._table = table
        self._entry = entry
        self._dropped: deque[Entry] = table.dropped

    def __del__(self) -> None:
        # This may run in any thread, even inside the garbage collector. `append` is atomic and needs no lock.
        try:
            self._dropped.append(self._entry)
        except AttributeError:
            pass  # __init__ did not finish

    def binary(self) -> bytes:
        """Return the 16-byte id of the object."""
        return self._entry.id

    def hex(self) -> str:
        """Return the id of the object in hexadecimal."""
        return self._entry.id.hex()

    def task_id(self) -> ids.TaskID:
        """Return the id of the task that creates the object."""
        return ids.TaskID(ids.task_of(self._entry.id))

    def is_nil(self) -> bool:
        """Return False. Ray's references have this method."""
        return False

    def future(self) -> concurrent.futures.Future[T_co]:
        """Return a `concurrent.futures.Future` of the value. Its callbacks run in a separate thread."""
        return self._table.futures.future_of(self)

    def as_future(self, loop: asyncio.AbstractEventLoop | None = None) -> asyncio.Future[T_co]:
        """Return an asyncio future of the value for an event loop, by default the current one of this thread."""
        if loop is None:
            import asyncio

            loop = asyncio.get_event_loop()
        return self._table.futures.asyncio_future_of(self, loop)

    def __await__(self) -> Generator[Any, None, T_co]:
        return self.as_future().__await__()

    def __reduce__(self) -> tuple[object, ...]:
        serialization.note_ref(self)
        return _load_ref, (self._entry.id,)

    def __hash__(self) -> int:
        return hash(self._entry.id)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ObjectRef) and self._entry.id == other._entry.id

    def __repr__(self) -> str:
        entry = self._entry
        if entry.state == PENDING:
            state = ", pending" if entry.owned else ""
        else:
            state = ", failed" if entry.state == ERROR else ", ready"
        return f"ObjectRef({self.hex()}{state})"


# Other packages use these functions instead of `ObjectRef._entry`. Methods would be visible to users.


def is_ready(ref: ObjectRef) -> bool:
    """Return whether this process knows that the object has a value or an error."""
    return ref._entry.ready


def when_ready(ref: ObjectRef, call: Callable[[], object]) -> None:
    """Run `call()` once, in any thread, when the object has a value or an error."""
    ref._table.when_settled(ref._entry, call)


def fetch(ref: ObjectRef, call: Callable[[], object] = lambda: None) -> None:
    """Begin to copy an existing object to this machine, so that several objects share one round trip.

    `call()` runs once, in any thread, when the object has arrived or has failed. Read the object soon afterwards,
    because the node keeps it in memory until then.
    """
    entry = ref._entry
    with ref._table.lock:
        ref._table.want([entry])
        if entry.asked:
            entry.add_waiter(call)
            return
    call()


def stop_waiting(refs: Iterable[ObjectRef], call: Callable[[], object]) -> None:
    """Undo `when_ready`."""
    for ref in refs:
        with ref._table.lock:
            ref._entry.remove_waiter(call)


def is_owned(ref: ObjectRef) -> bool:
    """Return whether this process has created the object, or has submitted its task."""
    return ref._entry.owned


def is_inline(ref: ObjectRef) -> bool:
    """Return whether the object has a small value that is in this process."""
    return ref._entry.state == VALUE


def size_of(ref: ObjectRef) -> int:
    """Return the bytes of a value that this process owns, without fetching it. 0 if it has no value."""
    entry = ref._entry
    if entry.state != VALUE:
        return entry.size or getattr(entry.payload, "size", 0)
    if type(entry.payload) is tuple:
        data, buffers = entry.payload
        return len(data) + sum(map(len, buffers))
    return len(entry.payload)


def plain_parts(ref: ObjectRef) -> tuple[Any, Any] | None:
    """Return (pickle, buffers) if the value is small, is in this process and contains no refs."""
    entry = ref._entry
    if entry.state != VALUE or entry.contains:
        return None
    return entry.payload if type(entry.payload) is tuple else (entry.payload, [])


def entries_of(refs: Iterable[ObjectRef]) -> list[Entry]:
    """Return the entries, for code that sends or settles objects in place of the client, such as an engine."""
    return [ref._entry for ref in refs]


def definitions_of(ref: ObjectRef) -> Collection[object]:
    """See `Entry.definitions`."""
    return ref._entry.definitions


def error_of(ref: ObjectRef) -> bytes | None:
    """Return the packed error if the object has failed."""
    return ref._entry.payload if ref._entry.state == ERROR else None


def dismiss_error(ref: ObjectRef) -> ObjectRef:
    """Never report the error of this object as unread, because RustRay itself handles it. Return the ref."""
    ref._table.unread_errors.dismiss([ref._entry])
    return ref


def value_of(ref: ObjectRef) -> Any:
    """Return the value, or raise the error. Unlike `get`, this does not wait for files that the task has written."""
    return ref._table.read(ref._entry)


def task_of(ref: ObjectRef) -> Task | None:
    """Return the task of this process that creates the object, or None if it has ended."""
    return ref._entry.task


_ref_loader: Callable[[bytes], ObjectRef]


def set_ref_loader(load: Callable[[bytes], ObjectRef]) -> None:
    """Set the function that returns the reference for an id in a pickle. It needs the session of this process."""
    global _ref_loader
    _ref_loader = load


def _load_ref(oid: bytes) -> ObjectRef:
    return _ref_loader(oid)


class DelegatedTasks(Protocol):
    """Tasks that another process, such as the cell server of a notebook, submits for this process.

    This process holds the references. The methods do the same as `rustray.cancel` and `rustray.logs`. They raise the
    same errors as `get` if the other process does not answer.
    """

    def submitted(self, ref: ObjectRef) -> bool: ...
    def cancel(self, ref: ObjectRef, force: bool, recursive: bool) -> None: ...
    def log(self, ref: ObjectRef) -> object: ...
