"""Values that a map does not compute again: from the cache, and from the last run that failed or was stopped."""

from __future__ import annotations

import contextlib
import hashlib
import os
import pickle
import sys
from array import array
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from rustray import serialization
from rustray.cache.results import FunctionCache, Key, Result
from rustray.client.session import current_or_none
from rustray.durable import store_folder
from rustray.durable.results import FILE_NAME, ResultTable
from rustray.errors import DurableStoreError, RustRayError
from rustray.maps.records import Item, Origin, Outcome, Piece

Finished = tuple[Key, Result]


def finished(piece: Piece, outcome: Outcome, keys: Iterable[Key | None]) -> list[Finished]:
    """Return the results of a piece that can be saved. `keys` has the key of each of its elements."""
    results = []
    for at, (index, key) in enumerate(zip(piece.indices, keys, strict=True), piece.offset):
        if key is not None and index not in piece.errors:
            value = outcome.values[at]
            item = value if type(value) is Item else Item(pickle.dumps(value, 5), (), ())
            results.append(
                (key, Result(serialization.Packed(item.pickle, item.buffers, item.refs), outcome.seconds[at]))
            )
    return results


def save(cache: FunctionCache, results: Sequence[Finished]) -> list[str]:
    """Save results. Return sentences about those that were not saved."""
    try:
        return [f"Not saved in the cache: {reason}." for reason in cache.save(results)]
    except DurableStoreError as error:
        return [str(error)]


def flush(folder: str) -> list[str]:
    """Write the saved results to the disk, where other processes see them. Return sentences about problems."""
    try:
        ResultTable(folder).flush()
    except DurableStoreError as error:
        return [str(error)]
    return []


def known_piece(origin: Origin, known: dict[int, tuple[object, float]]) -> list[Piece]:
    """Return the piece with these encoded values and seconds, by index, if there are any."""
    outcome = Outcome(
        [value for value, _seconds in known.values()], array("d", (one[1] for one in known.values()))
    )
    return [Piece(list(known), outcome, 0, {}, origin)] if known else []


# -- resume --------------------------------------------------------------------------------------------------
# The last run is found by the name of its function or cell, because its code may have changed. Elements are found by
# their inputs, so the list of inputs may have changed too.

Earlier = dict[object, tuple[Any, float, float]]
"""The value, the seconds and the end of the run of each finished element, by its key from `InputKeys`."""
MAX_RUNS = 20

_runs: dict[str, Earlier] = {}


class InputKeys:
    """Gives each input a key, in their order. Equal inputs get different keys, and so do 1 and 1.0."""

    def __init__(self) -> None:
        self._seen: Counter[str] = Counter()

    def next(self, identity: object) -> object:
        text = repr(identity)
        self._seen[text] += 1
        return text, self._seen[text]


def remember(name: str, earlier: Earlier) -> list[str]:
    """Keep the values of a run. A script keeps them on disk for its next start. Return sentences about problems."""
    _runs.pop(name, None)
    _runs[name] = earlier
    if len(_runs) > MAX_RUNS:
        del _runs[next(iter(_runs))]
    if (cache := _of_script(name)) is None:
        return []
    try:
        reasons = cache.save([(_key(cache), Result(serialization.serialize(earlier, "a value"), 0.0))])
    except RustRayError as error:
        reasons = [str(error).rstrip(".")]
    return [f"Only this process can resume the map: {reason}." for reason in reasons]


def recall(name: str) -> Earlier:
    if name in _runs or (cache := _of_script(name)) is None:
        return _runs.get(name, {})
    (result,) = cache.load([_key(cache)])
    earlier: Earlier = {} if result is None else serialization.deserialize(*result.value[:2])
    return earlier


def forget(name: str) -> None:
    """A run has succeeded, so older values must not be used again."""
    _runs.pop(name, None)
    cache = _of_script(name)
    if cache is not None and os.path.exists(os.path.join(cache.folder, FILE_NAME)):
        with contextlib.suppress(DurableStoreError):  # then the values cannot be loaded either
            if cache.load([_key(cache)]) != [None]:
                ResultTable(cache.folder).clear([cache.name])


def _of_script(name: str) -> FunctionCache | None:
    file = getattr(sys.modules.get("__main__"), "__file__", None)
    if file is None or (session := current_or_none()) is not None and session.is_worker:
        return None
    title = f"{name} (last run of {os.path.abspath(file)} in {os.getcwd()})"
    return FunctionCache(store_folder(), title, hashlib.sha256(os.fsencode(title)).digest(), {}, {})


def _key(cache: FunctionCache) -> Key:
    return Key(cache.digest, {}, {})
