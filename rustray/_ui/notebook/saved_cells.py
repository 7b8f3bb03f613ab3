"""Keeps the results that no kernel has received in the durable store, until `%rustray attach` brings them.

A cell server saves all its cells as one named value before it ends. Nothing is unpickled for this.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
import uuid
from collections.abc import Sequence
from typing import NamedTuple, cast

from rustray._base.errors import ObjectNotFoundError
from rustray._pickling.serialization import Packed
from rustray._runtime.api import named_values
from rustray._runtime.cache import LIVE_VALUES, Uncacheable
from rustray._runtime.client.objects import ObjectRef, error_of
from rustray._runtime.client.session import Session
from rustray._runtime.console.output import TaskLog
from rustray._runtime.maps.records import Item, Rows, decode, refs_in
from rustray._ui.notebook.cell_records import CellState, EndedMap, Record

NAMESPACE = "rustray-cells"
KEEP_S = 30 * 86400.0
"""Older results are deleted when newer ones are saved."""
_LIVE = [name.encode() for name in LIVE_VALUES if name.startswith("_")]


class SavedCell(NamedTuple):
    """`values` has the pickled results of a cell without `--map`, or their packed errors."""

    state: CellState
    log: TaskLog
    values: list[Item | bytes]
    job: EndedMap


class SavedRecord(Record):
    """A cell or a map from the disk."""

    def __init__(self, session: Session, saved: SavedCell, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(saved.state.cell, loop)
        self._state = saved.state
        self._log = saved.log
        self.job = dataclasses.replace(saved.job, refs=[_restored(session, value) for value in saved.values])
        self.ended.set()

    def state(self) -> CellState:
        return self._state._replace(has_results=self.has_results)

    def log(self) -> TaskLog:
        return self._log


def _restored(session: Session, value: Item | bytes) -> ObjectRef:
    if isinstance(value, Item):
        return session.writer.put_pickled(Packed(value.pickle, value.buffers, []))
    return session.objects.add_error(value)


def save(session: Session, notebook: str, records: Sequence[Record]) -> None:
    """Write ended cells to the disk. Raises RustRayError, or Uncacheable if a result needs this cluster."""
    cells = [_saved(session, record) for record in records]
    named_values.put(cells, f"{notebook}#{time.time():.0f}-{uuid.uuid4().hex[:8]}", NAMESPACE, durable=True)
    for name in named_values.names(namespace=NAMESPACE):
        if float(name.rpartition("#")[2].partition("-")[0]) < time.time() - KEEP_S:
            delete(name)


def _saved(session: Session, record: Record) -> SavedCell:
    job = record.job
    report = job.report(0, 0.0)
    pieces = [piece._replace(outcome=decode(piece.outcome)) for piece in report.pieces]
    for value in (value for piece in pieces for value in decode(piece.outcome).values):
        if isinstance(value, Item):
            _check(value)
    # Large inputs are left out.
    labels: list[Sequence[object] | Rows] = []
    for chunk in job.labels:
        if isinstance(chunk, Rows):
            labels.append([None] * len(chunk))
        else:
            labels.append([None if refs_in([label]) else label for label in chunk])
    ended = EndedMap(job.layout, labels, dataclasses.replace(report, pieces=pieces))
    return SavedCell(record.state(), record.log(), [_raw(session, ref) for ref in job.refs], ended)


def _raw(session: Session, ref: ObjectRef) -> Item | bytes:
    if (parts := session.reader.packed(ref)) is None:
        if error := error_of(ref):
            return bytes(error)
        raise Uncacheable("the object store has no space for a result")
    data, buffers = parts
    return _check(Item(bytes(data), buffers, []))


def _check(item: Item) -> Item:
    if any(name in bytes(item.pickle) for name in _LIVE):
        raise Uncacheable("a result contains an ObjectRef or an actor handle")
    return item


def names(notebook: str) -> list[str]:
    """Return the names of the saved cells of a notebook, the oldest first."""
    return named_values.names(f"{notebook}#", namespace=NAMESPACE)


def load(name: str) -> list[SavedCell]:
    return cast(list[SavedCell], named_values.get(name, namespace=NAMESPACE))


def delete(name: str) -> None:
    with contextlib.suppress(ObjectNotFoundError):
        named_values.delete(name, namespace=NAMESPACE)
