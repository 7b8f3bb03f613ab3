"""Finds the values of earlier attempts for `resume`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple, Protocol, TypeVar

from rustray._runtime.cache.comparison import SHARING
from rustray._runtime.cache.fingerprints import IGNORE_PART, Key
from rustray._runtime.cache.manifests import Manifests
from rustray._runtime.cache.verdicts import SAME, Manifest, State, Verdict, worst
from rustray._runtime.client.notebook_identity import adoption_hint
from rustray._runtime.maps.history import segments
from rustray._runtime.maps.history.segments import Segment
from rustray._runtime.maps.records import Origin
from rustray._runtime.maps.saved import Record, with_identities
from rustray._storage.durable.runs import (
    VALUES,
    RunFolder,
    RunStore,
    Signature,
    StoredRun,
    read_all,
    series_of,
)

T = TypeVar("T")


class StoreAccess(Protocol):
    """Calls a function on the machine that has the runs. Raises OSError and RustRayError."""

    def __call__(self, function: Callable[[RunStore], T], /) -> T: ...


def in_local_store(function: Callable[[RunStore], T], /) -> T:
    return function(RunStore.here())


def has_same_code(before: Signature, now: Signature) -> bool:
    common = before.parts.keys() & now.parts.keys()
    variables = before.variables.keys() & now.variables.keys()
    code = common - variables - {IGNORE_PART, SHARING}
    return all(before.parts[part] == now.parts[part] for part in code)


def is_same_program(before: Signature, now: Signature) -> bool:
    """Notebooks without a known file share their series. Their working directories count as variables."""
    return before.kernel == now.kernel or (before.is_named and now.is_named) or has_same_code(before, now)


class Candidate(NamedTuple):
    """A saved value. `code` is the `Key.code` of its input. `is_cached`: whether it comes from a finished run."""

    record: Record
    verdict: Verdict
    origin: Origin
    code: bytes
    is_cached: bool


class EarlierRuns:
    """The earlier attempts of one function or cell. The methods raise OSError and RustRayError.

    Attributes
    ----------
    accepted
        The variables of the attempts whose values may be kept, by their ids. The newest attempt is last.
    manifests
        The manifests of these values.
    is_latest_unfinished
        Whether no finished run has followed the attempts.
    has_strangers
        Whether a notebook without a known file has a run of this name, with other code.
    """

    def __init__(self, access: StoreAccess, series: str) -> None:
        self._access = access
        self._series = series
        self.accepted: dict[str, Mapping[str, bytes]] = {}
        self.manifests = Manifests(None)
        self.is_latest_unfinished = False
        self.has_strangers = False
        # By address. The last candidate is used first.
        self._earlier: dict[bytes, list[Candidate]] = defaultdict(list)

    @property
    def has_earlier(self) -> bool:
        return bool(self._earlier)

    def open(
        self, own: Signature, compare: Callable[[Mapping[str, bytes]], Verdict], *, is_forced: bool
    ) -> Verdict:
        """Read the values of the earlier runs. Return why the newest unusable run was left out, or `SAME`."""
        refusal = SAME
        for stored in reversed(self._access(partial(_with_values, self._series))):
            signature = stored.state.signature
            assert signature is not None
            if stored.is_finished and not (own.cache_key and signature.cache_key == own.cache_key):
                continue
            if not is_same_program(signature, own):
                self.has_strangers = True
                continue
            verdict = compare(signature.variables)
            if verdict.state is State.CHANGED:
                refusal = verdict
                continue
            if verdict.state is State.SAME or is_forced:
                self.accepted[stored.run.id] = signature.variables
            saved = self._access(partial(_segments, stored.folder))
            self._add(
                saved, verdict, is_same_code=has_same_code(signature, own), is_cached=stored.is_finished
            )
        if self._earlier:
            self.manifests.add(self._access(partial(_manifests, self._series)))
        elif refusal is not SAME:
            self.is_latest_unfinished = self._access(partial(_is_latest_unfinished, self._series))
        return refusal

    def _add(
        self, saved: Sequence[Segment], verdict: Verdict, *, is_same_code: bool, is_cached: bool
    ) -> None:
        candidates: dict[int, tuple[bytes, Candidate]] = {}
        for segment in saved:
            origin = Origin.EARLIER
            if is_same_code and segment.origin is not Origin.EARLIER:
                origin = Origin.RESUMED
            addresses = segments.addresses_of(segment.streams, segment.indices, segment.names)
            for at, index in enumerate(segment.indices):
                if index not in segment.unusable:
                    value = with_identities(
                        segment.values[at], segment.identities.get(index, {}), is_saved=True
                    )
                    record = Record(
                        value, segment.seconds[at], segment.files[at], segment.drawn.get(index, ())
                    )
                    code = segment.codes.get(index, b"")
                    candidates[index] = addresses[at], Candidate(record, verdict, origin, code, is_cached)
        # A run has copies of the values that it has resumed. Equal inputs must not get a value and also its copy.
        own: dict[bytes, list[Candidate]] = defaultdict(list)
        for index in sorted(candidates, reverse=True):
            address, candidate = candidates[index]
            own[address].append(candidate)
        for address, group in own.items():
            calls = set(map(_call_of, group))
            older = [candidate for candidate in self._earlier[address] if _call_of(candidate) not in calls]
            self._earlier[address] = older + group

    def take(
        self,
        addresses: Mapping[int, bytes],
        keys: Mapping[int, Key],
        judge: Callable[..., list[Verdict]],
    ) -> dict[int, Candidate]:
        """Return the best record for each index that has one. Each record is used once. See `Manifests.verdicts`."""
        groups = [self._earlier[address] for address in set(addresses.values()) & self._earlier.keys()]
        # A finished run is a part of the cache, so its code counts too.
        verdicts = {}
        for is_cached in False, True:
            files = [
                saved.record.files for group in groups for saved in group if saved.is_cached == is_cached
            ]
            verdicts[is_cached] = iter(judge(files, with_code=is_cached))
        order = [State.CHANGED, State.IN_DOUBT, State.SAME]
        for group in groups:
            group[:] = [
                saved._replace(verdict=worst([saved.verdict, next(verdicts[saved.is_cached])]))
                for saved in group
            ]
            group.sort(key=lambda candidate: order.index(candidate.verdict.state))
        taken = {}
        for index, address in addresses.items():
            if self._earlier.get(address):
                candidate = self._earlier[address].pop()
                if candidate.code == keys[index].code:
                    taken[index] = candidate
                elif not candidate.is_cached:
                    taken[index] = candidate._replace(origin=Origin.EARLIER)
        return taken

    def discard(self, cached: Mapping[int, Record], addresses: Mapping[int, bytes]) -> None:
        """The cache has given these values. A further equal input must not get one of them again."""
        for index, record in cached.items():
            if group := self._earlier.get(addresses[index]):
                group[:] = [candidate for candidate in group if candidate.record.seconds != record.seconds]

    def other_notebooks_hint(self, name: str) -> str:
        """Return the `adoption_hint` for the runs of a function or cell."""

        def has_run(notebook: str) -> bool:
            runs = self._access(partial(_with_values, series_of(notebook, name)))
            return any(not run.is_finished for run in runs)

        return adoption_hint("such a run", has_run)


def _call_of(candidate: Candidate) -> tuple[bytes, float]:
    """A copy has the run and the duration of its original. If two calls have the same, one merely runs again."""
    return candidate.record.files.manifest, candidate.record.seconds


def _with_values(series: str, store: RunStore) -> list[StoredRun]:
    runs = read_all(folder for folder in store.attempts(series) if folder.has(VALUES))
    return [stored for stored in runs if stored.state.signature and segments.has_hashes(stored.folder)]


def _is_latest_unfinished(series: str, store: RunStore) -> bool:
    return any(not stored.is_finished for stored in read_all(store.attempts(series)[:1]))


def _segments(folder: RunFolder, _store: RunStore) -> list[Segment]:
    return [record for record in segments.read_values(folder) if isinstance(record, Segment) and record.names]


def _manifests(series: str, store: RunStore) -> dict[bytes, Manifest]:
    """A later attempt has added its own writes to the manifests that it has used."""
    manifests: dict[bytes, Manifest] = {}
    for folder in reversed(store.attempts(series)):
        for key, manifest in segments.read_manifests(folder).items():
            if key not in manifests or manifest.version >= manifests[key].version:
                manifests[key] = manifest
    return manifests
