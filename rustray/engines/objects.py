"""The objects of a session on another engine. Large values are in the store of the engine, small ones in messages.

A reference that leaves this process is sent together with its *source*: where the receiver finds the value. The engine
counts the references to its own objects, so a process only has to keep the sources of the objects that it uses.
"""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from rustray import serialization
from rustray.client.node_link import NodeLink
from rustray.client.objects import ObjectRef, ObjectTable
from rustray.client.records import BLOCK, ERROR, PENDING, VALUE, Entry
from rustray.client.tasks import MULTIPLE
from rustray.engines import Call, Engine, Native, Outcome, unsupported
from rustray.errors import SessionError, error_packing

ACTOR = 4
Source = tuple[Any, ...]
"""Where a value is:

- (VALUE, payload, sources) for a small value. `sources` has the sources of the references in it.
- (ERROR, packed error).
- (BLOCK, ref) for a large value. `ref` refers to a `PickledValue` in the store of the engine.
- (PENDING, answer, index, value) for a result of an unfinished task: see `engines.Call`. `index` is a tuple (position,
  index) if several tasks were sent together.
- (ACTOR, handle).
"""
Sources = Mapping[bytes, Source]
"""Sources by the id of their object."""


class Buffer:
    """Bytes that pickle does not copy. Unlike a `PickleBuffer`, it can be pickled again after it was received."""

    __slots__ = ("raw",)

    def __init__(self, raw: Any) -> None:
        self.raw = raw

    def __reduce_ex__(self, protocol: Any) -> Any:
        return Buffer, (pickle.PickleBuffer(self.raw) if protocol >= 5 else bytes(self.raw),)


PickledValue = tuple[bytes, Sequence[Buffer], Sources]
"""A large value: its pickle, its buffers, and the sources of the references in it."""


class EngineObjects(ObjectTable):
    """`when_done` is `EngineSession.when_done`."""

    def __init__(
        self,
        link: NodeLink,
        read: Callable[[Entry], Any],
        engine: Engine,
        when_done: Callable[[Native, Callable[[Outcome], object]], None],
    ) -> None:
        super().__init__(link, read)
        self._engine = engine
        self._when_done = when_done
        self.sources: dict[bytes, Source] = {}
        """The sources of objects and actors that came from other processes."""
        self.freed: deque[bytes] = deque()
        """Objects without references in this process, until `EngineSession` has released their tasks."""

    def _remove(self, entry: Entry) -> None:
        super()._remove(entry)
        if entry.id not in self.entries:  # there may be another entry for an actor
            self.sources.pop(entry.id, None)
            self.freed.append(entry.id)

    def source_of(self, entry: Entry) -> Source:
        """Return the source of an object, so that another process can read it."""
        source = self.sources.get(entry.id)
        if source is not None:
            return source
        if entry.state == VALUE:
            payload = bytes(entry.payload) if isinstance(entry.payload, memoryview) else entry.payload
            return VALUE, payload, self.sources_of(entry.contains)
        if entry.state != PENDING:
            return entry.state, entry.payload
        task = entry.task
        if task is not None and task.sent_to is None and task.target.kind == "function":
            task.target.submit(task)  # it was held back, to be sent together with others
        call: Call | None = None if task is None else task.sent_to
        if call is None or entry not in task.entries:
            raise SessionError(
                f"The object {entry.id.hex()} cannot be sent to another process yet, because its task or actor waits "
                f"for arguments. On {self._engine.name}, wait for the object with rustray.wait() before you send it."
            )
        index = task.entries.index(entry)
        if call.position is not None:
            return PENDING, call.answer, (call.position, index), None
        return PENDING, call.answer, index, call.values[index] if call.values else None

    def sources_of(self, entries: Iterable[Entry]) -> dict[bytes, Source]:
        return {entry.id: self.source_of(entry) for entry in entries}

    def replicate(self, ref: ObjectRef, replicas: int) -> None:
        raise unsupported(self._engine, "The option replicas")

    def add_sources(self, sources: Sources) -> None:
        """Store the sources of references that this process has received."""
        for oid, source in sources.items():
            entry = self.entries.get(oid)
            if entry is None or not entry.owned:
                self.sources[oid] = source

    def on_want(self, oid: bytes) -> None:
        """This process needs a value. Deliver it, or request it from the engine."""
        entry, source = self.entries.get(oid), self.sources.get(oid)
        if entry is not None and entry.state == BLOCK:
            self.on_object(oid, BLOCK, entry.payload)
        elif source is None:
            self.on_object(oid, ERROR, error_packing.pack_object_lost(oid))
        elif source[0] == PENDING:
            _state, answer, index, value = source
            self._when_done(answer, lambda outcome: self._on_answer(oid, outcome, index, value))
        else:
            self._deliver(oid, *source)

    def _on_answer(self, oid: bytes, outcome: Any, index: int, value: Native) -> None:
        if isinstance(outcome, BaseException):
            error = self._engine.error(outcome, "the task")
            self._deliver(oid, ERROR, error_packing.pack_system_error(error))  # type: ignore[arg-type]
        else:
            self.on_status(oid, outcome, index, value)

    def on_status(self, oid: bytes, status: Any, index: Any, value: Native) -> None:
        """Take the value of an object from the status of its task. Another process has submitted the task."""
        if isinstance(index, tuple):
            position, index = index
            status = status[position]
        answer, sources = status[:2]
        state, payload, *_contains = answer[2][index] if answer[1] == MULTIPLE else answer[1:]
        self._deliver(oid, state, value if state == BLOCK and payload is None else payload, sources)

    def _deliver(self, oid: bytes, state: int, payload: Any, sources: Sources | None = None) -> None:
        with self.lock:
            entry = self.entries.get(oid)
            if entry is None:
                return
            if sources:
                self.add_sources(sources)
                inner = tuple(self.entries.get(child) or self.enter(child) for child in sources)
                self.pin(inner)
                entry.contains = inner
            entry.asked = True
            self.on_object(oid, state, payload)


class EngineBlocks:
    """Writes and reads large values. It has the methods of `client.values.Blocks`."""

    def __init__(self, engine: Engine, objects: EngineObjects) -> None:
        self._engine = engine
        self._objects = objects

    def pickled(self, packed: serialization.Packed) -> PickledValue:
        buffers = [Buffer(buffer) for buffer in packed.buffers]
        return packed.pickle, buffers, self._objects.sources_of(ref._entry for ref in packed.refs)

    def write(self, packed: serialization.Packed) -> Native:
        return self._engine.put(self.pickled(packed))

    def read(self, ref: Native, on_release: Callable[[bool], object]) -> tuple[bytes, list[memoryview]]:
        try:
            data, buffers, sources = self._engine.get(ref)
        except Exception as error:
            raise self._engine.error(error, "the object") from None
        finally:
            on_release(False)  # the buffers keep their memory alive
        self._objects.add_sources(sources)
        # Other tasks may use the same memory, so `deserialize` must copy it.
        return data, [memoryview(buffer.raw).toreadonly() for buffer in buffers]

    def seal(self, *_block: Any) -> None:
        """Do nothing. `write` has stored the value already."""

    request = size_of = tick = close = on_unmap = seal


class ResultBlocks(EngineBlocks):
    """Keeps the large results of a task in this process. The task returns them, so that its submitter owns them."""

    def write(self, packed: serialization.Packed) -> Native:
        return self.pickled(packed)
