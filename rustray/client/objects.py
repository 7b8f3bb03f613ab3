"""The objects that a client process owns or refers to: `ObjectRef`, reference counts and futures.

docs/object-references.md contains the rules for references. A reference may be garbage-collected at any moment and in
any thread. So `ObjectRef.__del__` only appends to `dropped`, and `ObjectTable.settle_drops` updates the counts later.
"""

from __future__ import annotations

import concurrent.futures
import threading
import types
from collections import deque
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from rustray import serialization
from rustray.client.node_link import NodeLink
from rustray.client.records import BLOCK, ERROR, PENDING, VALUE, Entry, Task
from rustray.model import ids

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

    def __init__(self, link: NodeLink, read: Callable[[Entry], Any]) -> None:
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
        self.lineage: dict[bytes, Task] = {}  # by object, the task that can create it again
        self.lost: set[bytes] = set()  # pending objects that the store has lost
        # For an object's id, the function to call when the last local reference is gone.
        self.on_forgotten: dict[bytes, Callable[[], None]] = {}
        self.on_failure: list[Callable[[Entry], object]] = []  # called with each object that fails
        self.delegated_tasks: list[DelegatedTasks] = []
        self.read = read
        self.futures = Futures(self, link)
        self._release: list[bytes] = []
        self._unread: list[bytes] = []

    def new_ref(self, entry: Entry) -> ObjectRef:
        with self.lock:
            entry.count += 1
        return ObjectRef(self, entry)

    def enter(self, oid: bytes) -> Entry:
        task = self.lineage.get(oid)
        if task is None:
            entry = Entry(oid, owned=False)
            entry.known = True
        else:
            # This process owns the object, but had no reference left. The task still has the entry.
            entry = next(entry for entry in task.entries if entry.id == oid)
        self.entries[oid] = entry
        return entry

    def _remove(self, entry: Entry) -> None:
        if self.entries.get(entry.id) is entry:
            del self.entries[entry.id]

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
        if self._release or self._unread:
            self.flush_releases()

    def flush_releases(self) -> None:
        """Report to the node which readings and holds have ended."""
        with self.lock:
            messages: list[tuple[Any, ...]] = [("unread", oid) for oid in self._unread]
            if self._release:
                messages.append(("release", self._release))
            self._unread, self._release = [], []
            if messages:
                self._link.send(*messages)

    def forget(self, entry: Entry) -> None:
        """Remove an entry without local references. The caller has the lock."""
        unreferenced = [entry]
        for entry in unreferenced:  # the loop appends entries that only this entry referred to
            if entry.state == PENDING and entry.owned:
                continue  # the entry is removed when its task has ended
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

    def keep_repeated(self, entry: Entry) -> bool:
        """Take over a reference to a large argument if an earlier task has also read it. Otherwise return False.

        The reference is kept until the tick after the next one, so that the next tasks need no messages. The caller has
        the lock.
        """
        if entry.id in self._last_read:
            self._repeated.append(entry)
            return True
        self._last_read[entry.id] = None
        if len(self._last_read) > MAX_LAST_READ:
            del self._last_read[next(iter(self._last_read))]
        return False

    def settle(self, entry: Entry, state: int, payload: Any, contains: Sequence[bytes] = ()) -> None:
        """Set the value of an owned object.

        The sender has counted a hold for this process on each object in `contains`. For a BLOCK, it has also counted a
        hold on the object itself.
        """
        with self.lock:
            if contains:
                inner = []
                for oid in contains:
                    child = self.entries.get(oid) or self.enter(oid)
                    child.held += 1
                    child.count += 1
                    inner.append(child)
                before, entry.contains = entry.contains, tuple(inner)
                self.unpin(before)  # the references in an earlier value, if the task ran again
            if state == BLOCK:
                # The worker counts the hold of this process only once, even if the object is created again.
                if entry.id not in self.lineage:
                    entry.held += 1
                if payload is not None:
                    # The block is on this node, and its reading began when it was stored.
                    entry.reading = True
                    self.fresh.append(entry)
                entry.known = True
                self.entries[entry.id] = entry
                if entry.task is not None:
                    self.lineage[entry.id] = entry.task
            entry.task = None
            if entry.known and state != BLOCK:
                entry.state, entry.payload = state, payload
                self._link.send(published(entry))
            entry.settle(state, payload)
            if state == ERROR and self.on_failure:
                self._report_failure(entry)
            if entry.id in self.lost:
                self.lost.discard(entry.id)
                if state == BLOCK:
                    entry.asked = True
                    # After another loss, the node asks this process to create the object.
                    self._link.send(("want", entry.id))
            if entry.count == 0:
                self.forget(entry)

    def on_object(self, oid: bytes, state: int, payload: Any) -> None:
        with self.lock:
            entry = self.entries.get(oid)
            if entry is None or not entry.asked or entry.reading or entry.state not in (PENDING, BLOCK):
                # This answer is no longer needed, but the node counts each delivered block as a reading.
                if state == BLOCK:
                    self._link.send(("unread", oid))
                if entry is not None:
                    entry.asked = False
                return
            if state == BLOCK and entry.state == PENDING:
                self.fresh.append(entry)  # the caller of `wait` may never read it
            entry.asked = False
            entry.reading = state == BLOCK
            entry.settle(state, payload)
            if state == ERROR and self.on_failure:
                self._report_failure(entry)

    def _report_failure(self, entry: Entry) -> None:
        for call in tuple(self.on_failure):
            call(entry)

    def on_no_room(self, oid: bytes, error: bytes) -> None:
        """The node has no room for an object of another node. The object exists, so a later `get` can work."""
        with self.lock:
            entry = self.entries.get(oid)
            if entry is not None and entry.asked:
                entry.asked = False
                entry.no_room = error
                entry.settle(BLOCK, None)

    def want(self, entries: Iterable[Entry]) -> None:
        """Request missing values from the node. Results of this process's own tasks arrive without a request."""
        asked: list[tuple[Any, ...]] = []
        with self.lock:
            for entry in entries:
                if entry.asked:
                    continue
                if entry.state == BLOCK and not entry.reading or entry.state == PENDING and not entry.owned:
                    entry.asked, entry.no_room = True, None
                    asked.append(("want", entry.id))
        if asked:
            self.flush_releases()  # the end of an old reading must arrive before a new one begins
            self._link.send(*asked)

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
        dropped, ended = self.view_dropped, []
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

    def when_ready(self, entry: Entry, call: Callable[[], object]) -> None:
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
                self._link.send(("replicate", entry.id, replicas))

        self.when_ready(entry, send)

    def fail_all(self, error: bytes) -> None:
        """Let all pending objects fail with `error`, because the session has ended."""
        with self.lock:
            for entry in list(self.entries.values()):
                if entry.state == PENDING or entry.waiters:
                    entry.settle(ERROR, error)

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


def published(entry: Entry) -> tuple[Any, ...]:
    """Return the message that reports the value of an object to the node."""
    payload = bytes(entry.payload) if isinstance(entry.payload, memoryview) else entry.payload
    return "publish", entry.id, entry.state, payload, [inner.id for inner in entry.contains]


class ObjectRef:
    """A reference to an object that a task creates or that `put` has stored.

    References can be compared, used as keys of a dict, pickled inside other objects, and awaited in asyncio. The object
    exists as long as any process of the cluster has a reference to it.
    """

    __slots__ = ("_dropped", "_entry", "_table")

    def __init__(self, table: ObjectTable, entry: Entry) -> None:
        self._table = table
        self._entry = entry
        self._dropped: deque[Entry] = table.dropped

    @classmethod
    def __class_getitem__(cls, item: Any) -> Any:
        return types.GenericAlias(cls, item)  # for annotations such as ObjectRef[int]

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

    def future(self) -> concurrent.futures.Future[Any]:
        """Return a `concurrent.futures.Future` of the value. Its callbacks run in a separate thread."""
        return self._table.futures.future_of(self)

    def as_future(self, loop: asyncio.AbstractEventLoop | None = None) -> asyncio.Future[Any]:
        """Return an asyncio future of the value for an event loop, by default the running one."""
        if loop is None:
            import asyncio

            loop = asyncio.get_running_loop()
        return self._table.futures.asyncio_future_of(self, loop)

    def __await__(self) -> Generator[Any, None, Any]:
        return self.as_future().__await__()

    def __reduce__(self) -> Any:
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
    def log(self, ref: ObjectRef) -> Any: ...


CALLBACK_THREADS = 64
"""Maximum number of callbacks of `ref.future()` that run at the same time. They may wait for each other."""


class Futures:
    def __init__(self, table: ObjectTable, link: NodeLink) -> None:
        self._table = table
        self._link = link
        self._callbacks: concurrent.futures.ThreadPoolExecutor | None = None

    def future_of(self, ref: ObjectRef) -> concurrent.futures.Future[Any]:
        self._link.check_open()  # check first, because the lock may stay locked forever in a forked child
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()
        with self._table.lock:
            if self._callbacks is None:
                self._callbacks = concurrent.futures.ThreadPoolExecutor(CALLBACK_THREADS, "rustray-futures")
        callbacks = self._callbacks

        def resolve() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                value = self._table.read(ref._entry)
            except BaseException as error:  # the future reports every error
                future.set_exception(error)
            else:
                future.set_result(value)

        def settled() -> None:
            # A separate thread, because the user's callbacks may wait for other objects.
            try:
                callbacks.submit(resolve)
            except RuntimeError:  # the interpreter is exiting and cannot start threads
                future.cancel()

        self._table.when_ready(ref._entry, settled)
        return future

    def asyncio_future_of(self, ref: ObjectRef, loop: asyncio.AbstractEventLoop) -> asyncio.Future[Any]:
        self._link.check_open()
        future: asyncio.Future[Any] = loop.create_future()
        ref._entry.no_room = None

        def resolve() -> None:
            # `await f.remote()` keeps no reference. This closure keeps `ref` until the value is here.
            entry = ref._entry
            # This runs in the event loop and must not block. So it first requests a block that is not in memory.
            with self._table.lock:
                in_store = entry.state == BLOCK
                if in_store and not (entry.reading or entry.no_room) and self._link.ended is None:
                    if not future.done():
                        self._table.want([entry])
                        entry.add_waiter(settled)
                    return
                in_store = in_store and entry.reading
                if in_store:
                    entry.views += 1  # keeps the block in memory until it is read
                    entry.count += 1
            try:
                if not future.done():
                    future.set_result(self._table.read(entry))
            except StopIteration as error:
                future.set_exception(RuntimeError(f"the task raised {error!r}"))
            except BaseException as error:
                future.set_exception(error)
            finally:
                if in_store:
                    self._table.view_dropped.append(entry)

        def settled() -> None:
            try:
                loop.call_soon_threadsafe(resolve)
            except RuntimeError:
                pass  # the loop is closed

        def on_done(done: asyncio.Future[Any]) -> None:
            if done.cancelled():
                ref._entry.remove_waiter(settled)

        future.add_done_callback(on_done)
        self._table.when_ready(ref._entry, settled)
        return future

    def close(self) -> None:
        if self._callbacks is not None:
            self._callbacks.shutdown(wait=False)
