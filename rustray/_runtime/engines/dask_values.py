"""Large values on Dask. Workers may come and go at any time, so no value exists only on a worker.

1. Each process that has a reference to a value also has its bytes.
2. A result is a part of its task's status. The submitter downloads it once, and Dask then forgets the task.
3. When a task first needs a value, the value is uploaded as a task that returns these bytes. Unlike scattered data,
   such a task can wait for the first worker, and the scheduler runs it again after the loss of all copies.
"""

from __future__ import annotations

import io
import pickle
import threading
import uuid
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any
from weakref import WeakValueDictionary

import distributed

from rustray._runtime.engines.dask_graphs import large_graphs
from rustray._runtime.engines.records import Buffer, LargeValue, Sources

_lock = threading.RLock()
_values: WeakValueDictionary[str, DaskValue] = WeakValueDictionary()
"""The values of this process by their ids. A value that arrives twice is kept once, and so it is uploaded once."""


class DaskValue:
    """A `LargeValue` in one piece of memory. `sizes` has the length of each part."""

    def __init__(self, id: str, data: memoryview, sizes: Sequence[int], sources: Sources) -> None:
        self._id = id
        self._data = data
        self._sizes = sizes
        self._sources = sources
        self._future: distributed.Future | None = None

    @staticmethod
    def copy_of(value: LargeValue) -> DaskValue:
        """Dask sends the bytes later, when the user's code may have changed the original."""
        parts = [memoryview(part.raw) for part in value.parts]
        return _value(
            uuid.uuid4().hex, Buffer(b"".join(parts)), [part.nbytes for part in parts], value.sources
        )

    def read(self) -> LargeValue:
        bounds = pairwise(accumulate(self._sizes, initial=0))
        return LargeValue([Buffer(self._data[start:stop]) for start, stop in bounds], self._sources)

    def upload(self, client: distributed.Client) -> distributed.Future:
        """Return the future of the bytes. It does not block."""
        with _lock:
            # `Client.restart` cancels all futures, and Dask gives up a task that was on several lost workers.
            if self._future is None or self._future.status in ("cancelled", "error"):
                with large_graphs():
                    key = f"rustray-value-{uuid.uuid4().hex}"
                    self._future = client.submit(memoryview, _Upload(self._data), key=key)
            return self._future

    def __reduce__(self) -> tuple[object, tuple[str, Buffer, Sequence[int], Sources]]:
        return _value, (self._id, Buffer(self._data), self._sizes, self._sources)


def _value(id: str, data: Buffer, sizes: Sequence[int], sources: Sources) -> DaskValue:
    return _values.setdefault(id, DaskValue(id, memoryview(data.raw), sizes, sources))


class _Upload:
    """Becomes a `PickleBuffer` in the scheduler, which can pass it on without a copy, and without RustRay."""

    def __init__(self, data: memoryview) -> None:
        self._data = data

    def __reduce__(self) -> tuple[object, ...]:
        return pickle.PickleBuffer, (pickle.PickleBuffer(self._data),)


def pack(client: distributed.Client, payload: object) -> tuple[bytes, list[distributed.Future]]:
    """Pickle the payload of a task without the bytes of its values. Also return the futures of these bytes.

    The worker passes the results of the futures to `pickle.loads`, as `buffers`.
    """
    futures = []
    uploaded: set[int] = set()

    def reduce(value: DaskValue) -> Any:
        futures.append(value.upload(client))
        uploaded.add(id(value._data))
        return value.__reduce__()

    def stays_in_pickle(buffer: pickle.PickleBuffer) -> bool:
        return id(memoryview(buffer).obj) not in uploaded

    file = io.BytesIO()
    pickler = pickle.Pickler(file, protocol=5, buffer_callback=stays_in_pickle)
    pickler.dispatch_table = {DaskValue: reduce}
    pickler.dump(payload)
    return file.getvalue(), futures


def release_all() -> None:
    """Remove the uploads of this process from the cluster, although the user may still have references."""
    for value in list(_values.values()):
        value._future = None
