"""Saves the records of a map as an unfinished run, and finds the records of earlier runs for `resume`."""

from __future__ import annotations

import functools
import marshal
import pickle
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from rustray._runtime.cache import runs
from rustray._runtime.cache.fingerprints import Fingerprint
from rustray._runtime.cache.verdicts import SAME, Evidence, State, Verdict, worst
from rustray._runtime.maps.saved import Record, Records


def addresses_of(streams: bytes, indices: Iterable[int], names: Iterable[Any]) -> list[bytes]:
    """Return what must be the same for each element. Its index counts only if it selects random `streams`."""
    # Later formats of `marshal` depend on reference counts.
    if not streams:
        return [marshal.dumps(name, 2) for name in names]
    return [marshal.dumps((streams, *pair), 2) for pair in zip(indices, names, strict=True)]


class Segment(NamedTuple):
    """Records for a run. `names` has the `Key.name` of each."""

    streams: bytes
    names: list[Any]
    records: Records


class Candidate(NamedTuple):
    record: Record
    verdict: Verdict


class Runs:
    """This run and the earlier runs of one function or cell. The methods raise DurableStoreError and OSError.

    `fingerprint` is slow, so it is called only when it is needed.
    """

    def __init__(self, store: str, name: str, fingerprint: Callable[[], Fingerprint]) -> None:
        self._store = store
        self._name = name
        self._fingerprint = fingerprint
        self._folder = runs.runs_folder(store, name)
        self._own: runs.Run | None = None
        # By address. The last candidate is used first.
        self._earlier: dict[bytes, list[Candidate]] = defaultdict(list)

    @property
    def has_saved(self) -> bool:
        return self._own is not None

    @property
    def has_earlier(self) -> bool:
        return bool(self._earlier)

    def open_earlier(self) -> Verdict:
        """Read the records of the earlier runs. Return why the newest unusable run was left out, or `SAME`."""
        refusal = SAME
        for run in reversed(runs.unfinished(self._store, self._folder)):
            verdict = self._fingerprint().compare(run.variables)
            if verdict.state is State.CHANGED:
                refusal = verdict
                continue
            # After an interrupt, two segments of a run may have the same element.
            addresses: dict[int, bytes] = {}
            records: dict[int, Record] = {}
            for inputs, data in run.read(runs.INPUTS, runs.RECORDS):
                saved = _saved_addresses(inputs)
                addresses |= saved
                records.update(zip(saved, pickle.loads(data).rows(), strict=True))
            for index in sorted(records, reverse=True):
                self._earlier[addresses[index]].append(Candidate(records[index], verdict))
        return refusal

    def take(
        self, addresses: Mapping[int, bytes], judge: Callable[[list[Evidence]], list[Verdict]]
    ) -> dict[int, Candidate]:
        """Return the best record for each index that has one. Each record is used once."""
        groups = [self._earlier[address] for address in set(addresses.values()) & self._earlier.keys()]
        verdicts = iter(judge([candidate.record.files for group in groups for candidate in group]))
        order = [State.CHANGED, State.IN_DOUBT, State.SAME]
        for group in groups:
            group[:] = [Candidate(record, worst([verdict, next(verdicts)])) for record, verdict in group]
            group.sort(key=lambda candidate: order.index(candidate.verdict.state))
        return {
            index: self._earlier[address].pop()
            for index, address in addresses.items()
            if self._earlier.get(address)
        }

    def save(self, segments: Sequence[Segment]) -> None:
        encoded = [
            (marshal.dumps((streams, list(records.indices), names)), pickle.dumps(records, 5))
            for streams, names, records in segments
            if names
        ]
        if not encoded:
            return
        if self._own is None:
            self._own = runs.Run.start(self._store, self._folder, self._name, self._fingerprint().variables)
        self._own.add(encoded)

    def finish(self, addresses: Callable[[], Counter[bytes]], *, is_forced: bool) -> None:
        """Remove this run, and each earlier run with the same variables whose inputs are all among `addresses`."""
        if self._own is not None:
            self._own.finish()
        addresses = functools.cache(addresses)
        for run in runs.unfinished(self._store, self._folder):
            state = self._fingerprint().compare(run.variables).state
            if state is State.SAME or (state is State.IN_DOUBT and is_forced):
                saved: dict[int, bytes] = {}
                for (inputs,) in run.read(runs.INPUTS):
                    saved |= _saved_addresses(inputs)
                if Counter(saved.values()) <= addresses():
                    run.finish()


def _saved_addresses(inputs: bytes) -> dict[int, bytes]:
    streams, indices, names = marshal.loads(inputs)
    return dict(zip(indices, addresses_of(streams, indices, names), strict=True))
