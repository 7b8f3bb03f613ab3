"""Connects a node with the durable store of its machine. `head.version_commands` explains the rules.

One thread uses the index, so the head receives reports and outcomes in the order of the store's commits. Another thread
copies and checks values, so queries about names do not wait for large values.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import logging
import os
import socket
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rustray._base.errors import (
    DurableStoreError,
    ObjectStoreFullError,
    OutcomeUnknownError,
    RustRayError,
    VersionGoneError,
)
from rustray._base.errors.error_packing import pack_system_error
from rustray._base.model.durable import FAILED, STALE, UNKNOWN, WRITTEN, Write
from rustray._base.model.ids import make_object_id
from rustray._base.system.files import local_devices
from rustray._base.wire.messages import node_head
from rustray._base.wire.messages.directions import NodeToHead
from rustray._cluster.node.named_objects import NamedObjects
from rustray._cluster.node.object_store import FileRange, StoreService
from rustray._storage.durable import store_folder

if TYPE_CHECKING:
    from rustray._storage.durable.store import DurableStore, IndexVersion, StagedValue

log = logging.getLogger(__name__)

RECORDS_PER_MESSAGE = 500
RETRY_S = 2.0
"""Seconds between two attempts to read a store that has a problem."""


class Reporter:
    """Uses the store, and returns the messages for the head. Its methods block, and report all errors as text."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._id = ""
        self.problem = ""

    @functools.cached_property
    def store(self) -> DurableStore:
        from rustray._storage.durable.store import (
            DurableStore,  # a Python without sqlite3 can do everything else
        )

        return DurableStore(self._folder)

    @property
    def has_no_store(self) -> bool:
        """Whether the store does not exist, and the head knows that."""
        return not self._id and not self.problem and not os.path.lexists(self._folder)

    def report(self) -> list[NodeToHead]:
        """Return the messages with the news of the store."""
        before = self._id, self.problem
        try:
            records = self.store.changes()
            self._id = self.store.id
            self.problem = ""
        except Exception as error:
            records = []
            self.problem = _reason(error)
            if self.problem != before[1]:
                log.warning("%s", self.problem)
        if not records and before == (self._id, self.problem):
            return []
        return [
            node_head.DurableRecords(self._id, records[first : first + RECORDS_PER_MESSAGE], self.problem)
            for first in range(0, len(records) or 1, RECORDS_PER_MESSAGE)
        ]

    def stage(self, write: Write, places: Sequence[FileRange | None]) -> list[StagedValue] | str:
        """Prepare the new values of a write. Return them, or the reason for the failure."""
        values: list[StagedValue] = []
        try:
            for key, place in zip(write["objects"], places, strict=True):
                if place is None:
                    raise RustRayError("The node could not get a value from another node. Store it again.")
                values.append(self.store.stage(key, *place))
        except Exception as error:
            if values:
                self.store.discard(values)
            return _reason(error)
        return values

    def commit(self, write: Write, staged: list[StagedValue] | str) -> list[NodeToHead]:
        """Commit a write with the result of `stage`. Return the messages with its outcome."""
        answer = functools.partial(node_head.DurableWritten, write["number"])
        if isinstance(staged, str):
            return [answer(FAILED, "", staged)]
        try:
            if self.store.commit(write, staged):
                return [answer(WRITTEN, self.store.id, "")]
            return [*self.report(), answer(STALE, "", "")]
        except OutcomeUnknownError as error:
            # If readers of the store see the commit, the cluster applies all of it, also what is not durable.
            reports = self.report()
            store = self._id if not self.problem and self.store.has(write["records"]) else ""
            return [answer(UNKNOWN, store, f"{error} (on {socket.gethostname()})"), *reports]
        except Exception as error:
            return [answer(FAILED, "", _reason(error))]
        finally:
            if staged:
                self.store.discard(staged)


@dataclass(eq=False)
class DurableValues:
    """Writes and loads durable values for the head, and reports what other clusters have written.

    A gateway has no store. Its machine does not belong to the cluster.
    """

    _loop: asyncio.AbstractEventLoop
    _objects: StoreService
    _named: NamedObjects
    _is_gateway: bool
    _head: Callable[[NodeToHead], None]

    def __post_init__(self) -> None:
        self._reporter = Reporter(store_folder())
        self._index_thread = ThreadPoolExecutor(1, "rustray-durable-index")
        self._value_thread = ThreadPoolExecutor(1, "rustray-durable-values")
        self._last_write = 0
        # The way through the thread costs half as much as a query. So on a local disk, which cannot hang, the event
        # loop compares the index with the version that the head knows.
        self._reported: IndexVersion | None = None
        self._loading: set[bytes] = set()
        self._numbers = itertools.count(1)
        self._retry: asyncio.TimerHandle | None = None

    def _in_loop(self, function: Callable[..., object], *arguments: object) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed, because the node shuts down
            self._loop.call_soon_threadsafe(function, *arguments)

    # -- reports

    def refresh(self, then: Callable[[], None] = lambda: None) -> None:
        """Report the new records of the store to the head. Then call `then`."""

        def run() -> None:
            self._send(self._reporter.report())
            self._in_loop(finish, None if self._reporter.problem else self._reporter.store.seen)

        def finish(version: IndexVersion | None) -> None:
            self._reported = version if version and version.device in local_devices() else None
            then()

        is_unchanged = (
            self._reported and not self._reporter.problem and self._reporter.store.version() == self._reported
        )
        if self._is_gateway or is_unchanged or self._reporter.has_no_store:
            then()
        else:
            with contextlib.suppress(RuntimeError):  # the node shuts down
                self._index_thread.submit(run)

    def _send(self, messages: Sequence[NodeToHead]) -> None:
        for message in messages:
            self._in_loop(self._head, message)
        if self._reporter.problem:
            self._in_loop(self._retry_later)

    def _retry_later(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
        self._retry = self._loop.call_later(RETRY_S, self.refresh)

    # -- writes

    def on_write(self, message: node_head.DurableWrite) -> None:
        write = message.write
        if write["number"] <= self._last_write:
            return  # a new leader has repeated it, and receives the answer to the first message
        self._last_write = write["number"]
        self._loading.update(write["load"])
        oids = list(write["objects"].values())
        self._named.read_all(oids, lambda places: self._value_thread.submit(self._stage, write, places))

    def _stage(self, write: Write, places: Sequence[FileRange | None]) -> None:
        for key, name in write["load"].items():
            self._load(node_head.DurableLoad(write["namespace"], name, key))
        staged = self._reporter.stage(write, places)
        self._index_thread.submit(lambda: self._send(self._reporter.commit(write, staged)))
        for oid, place in zip(write["objects"].values(), places, strict=True):
            if place is not None:
                self._in_loop(self._named.end_reading, oid)

    # -- loads

    def on_load(self, load: node_head.DurableLoad) -> None:
        if load.key not in self._loading:
            self._loading.add(load.key)
            self._value_thread.submit(self._load, load)

    def _load(self, load: node_head.DurableLoad) -> None:
        result: bytes | int | RustRayError | None
        try:
            result = self._reporter.store.read(load.namespace, load.name, load.key)
        except Exception as error:  # the head passes it on to the program
            result = DurableStoreError(f"Cannot read {load.name!r}. {_reason(error)}")
        if result is None:
            result = VersionGoneError(f"This version of {load.name!r} was removed before it was read.")
        self._in_loop(self._add_object, load, result)

    def _add_object(self, load: node_head.DurableLoad, result: bytes | int | RustRayError) -> None:
        def report(oid: bytes, error: bytes) -> None:
            self._loading.discard(load.key)
            self._head(node_head.DurableLoaded(load, oid, error))

        def added(problem: str) -> None:
            if problem:
                self._named.on_unkeep(node_head.Unkeep([oid], removed=True))
                report(b"", pack_system_error(ObjectStoreFullError(f"Cannot read {load.name!r}. {problem}")))
            else:
                report(oid, b"")

        if isinstance(result, RustRayError):
            report(b"", pack_system_error(result))
            return
        oid = make_object_id(self._objects.keeper, next(self._numbers), 0)
        self._named.keep(oid)
        if isinstance(result, int):
            self._objects.add_file(oid, result, os.fstat(result).st_size)
            added("")
        else:  # small values share segments, because each segment needs an open file
            self._named.write(oid, result, added)

    def close(self) -> None:
        """Wait until the current write has ended."""
        if self._retry is not None:
            self._retry.cancel()
        self._value_thread.shutdown(wait=True, cancel_futures=True)
        self._index_thread.shutdown(wait=True)


def _reason(error: Exception) -> str:
    text = str(error) if isinstance(error, RustRayError) else f"{type(error).__name__}: {error}."
    return f"On {socket.gethostname()}: {text}"
