"""The large built-in containers of a loop get their own pickle, so that a worker can keep them for the next loop.

This pickle has only numbers, strings and built-in containers. So it depends on nothing else in the snapshot, and has
no cache that could be filled. Of an object such as a graph, it has only the large attributes. The object itself is
loaded again for each loop.

One pickler writes this pickle, and then the rest of the snapshot. So the rest refers to each shared object by its
number in the memo, and `row = records[0]` is still a part of `records`. A worker keeps the memo with the containers.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from rustray._integrations import pickles_like
from rustray._pickling.bindings import is_code
from rustray._pickling.changes import is_large_container
from rustray._pickling.layouts import dict_of
from rustray._pickling.local_modules import origins
from rustray._pickling.local_modules.layers import ReferenceUnpickler
from rustray._pickling.setup_values import reduce_setup_value

CHANGING_NAMES = "changing variables"
"""Only a loop has this key among its variables. It names the variables that a worker may change."""


class PackedContainers(NamedTuple):
    """The pickle of a list, with its hash. The list has the variables, and one tuple with all attributes.

    Attributes
    ----------
    memo_length
        The number of objects in its memo.
    lengths
        The length of each container by its id in the driver, for `notebook_has`.
    """

    pieces: Sequence[Any]
    digest: bytes
    memo_length: int
    lengths: dict[int, int]

    def load(self) -> LoadedContainers:
        unpickler = ReferenceUnpickler(self.pieces, (), {})
        containers = unpickler.read()
        unpickler.file.close()
        return LoadedContainers(containers, unpickler, self.memo_length)


class LoadedContainers(NamedTuple):
    values: list[Any]
    unpickler: ReferenceUnpickler
    memo_length: int

    def ids(self) -> set[int]:
        *variables, attributes = self.values
        return set(map(id, [*variables, *attributes]))

    def continue_with(self, pieces: Sequence[Any], buffers: Iterable[Any], shared: Any) -> ReferenceUnpickler:
        """Return an unpickler for the rest of a snapshot, with a copy of this memo."""
        # An unpickler counts its objects itself, and an assignment of `memo` does not change this count.
        counting = pickle.NONE + pickle.MEMOIZE * self.memo_length + pickle.STOP
        unpickler = ReferenceUnpickler([counting, *pieces], buffers, shared)
        unpickler.read()
        unpickler.memo = self.unpickler.memo
        unpickler.read()  # the probe of `dump_containers`, which fails if the count is wrong
        return unpickler


def _containers_of(value: object) -> list[Any]:
    return list(filter(is_large_container, [value, *dict_of(value).values()]))


def _is_pickled_as_attributes(value: object) -> bool:
    return pickles_like(type(value), object) and reduce_setup_value(value) is None


def large_containers(values: Iterable[object]) -> Iterator[Any]:
    """Yield the large containers among these values, and among the attributes in their pickles."""
    for value in values:
        if id(value) in origins.nodes or is_code(value):  # a worker imports the data of local modules
            continue
        containers = _containers_of(value)
        if is_large_container(value) or (containers and _is_pickled_as_attributes(value)):
            yield from containers


def notebook_has(lengths: dict[int, int]) -> bool:
    """Return whether the notebook may still have these containers. It decides only when a worker frees its copies."""
    try:
        values = list(vars(sys.modules["__main__"]).values())
        present = {id(container): len(container) for value in values for container in _containers_of(value)}
    except Exception:  # a running cell is changing an object. An error would end the session
        return False
    return lengths.items() <= present.items()
