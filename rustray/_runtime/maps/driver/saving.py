"""Saves the finished elements of a map in the cache. The package `history` saves its run."""

from __future__ import annotations

import contextlib
import functools
import os
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass

from rustray._base.errors import RustRayError
from rustray._base.model.atoms import NUMBERS
from rustray._runtime.cache.fingerprints import Fingerprint, Key, Subject
from rustray._runtime.cache.manifests import Manifests
from rustray._runtime.maps.file_access import FileAccess
from rustray._runtime.maps.records import Outcome, Piece
from rustray._runtime.maps.saved import Finished, Recorder
from rustray._runtime.maps.stamping import Stamper
from rustray._runtime.maps.state import MapState
from rustray._storage.durable import store_folder


@contextlib.contextmanager
def noting(notes: dict[str, None], what: str) -> Iterator[None]:
    """Turn an error of the store into a note. The map itself can continue."""
    try:
        yield
    except (RustRayError, OSError) as error:
        notes[f"{what}: {str(error).rstrip('.')}."] = None


@dataclass
class ChunkInputs:
    """The inputs of a chunk: their `keys`, or else their `values`. `streams` is b"" if positions do not matter."""

    indices: range
    streams: bytes
    values: Sequence[object]
    keys: list[Key] | None
    fingerprint: Callable[[], Fingerprint]

    @functools.cached_property
    def is_numeric(self) -> bool:
        """Whether each value is its own `Key.name`, and has no string."""
        return self.keys is None and (type(self.values) is range or set(map(type, self.values)) <= NUMBERS)

    def keys_of(self, indices: Iterable[int]) -> list[Key]:
        first = self.indices.start
        if self.keys is not None:
            return [self.keys[index - first] for index in indices]
        key = self.fingerprint().key
        return [key(self.values[index - first]) for index in indices]

    def forget_strings(self, indices: Iterable[int]) -> None:
        """The strings of an iterator may not fit into memory."""
        if self.keys is not None:
            for index in indices:
                position = index - self.indices.start
                self.keys[position] = Key(self.keys[position].name)


class CacheSaver:
    """Finds the files of a map's values, and saves the values in the cache. For `resume`, the card shows the files too.

    Attributes
    ----------
    cache_keys
        None without the cache. Otherwise the key in the table for each index that may be saved.
    """

    def __init__(
        self,
        subject: Subject,
        fingerprint: Callable[[], Fingerprint],
        state: MapState,
        access: FileAccess,
        *,
        calls_service: bool,
    ) -> None:
        self._subject = subject
        self._fingerprint = fingerprint
        self._state = state
        self._access = access
        self._calls_service = calls_service
        self._store = store_folder()
        self._folder = os.getcwd()
        self.cache_keys: dict[int, bytes] | None = None
        self.chunks: list[ChunkInputs] = []

    @functools.cached_property
    def recorder(self) -> Recorder:
        fingerprint = self._fingerprint()
        return Recorder(
            store=self._store,
            folder=self._folder,
            name=self._subject.name,
            digest=fingerprint.digest,
            parts=fingerprint.parts,
            identities=fingerprint.identities,
            strings=fingerprint.strings,
            is_declared=self._subject.depends_on is not None,
        )

    @functools.cached_property
    def stamper(self) -> Stamper:
        manifests = Manifests(None)
        if self.cache_keys is not None:
            manifests = Manifests(self._store)
        return Stamper(self.recorder.new_files(), manifests, self._access, may_pause=not self._calls_service)

    def add(self, pieces: Sequence[tuple[Piece, Outcome]]) -> None:
        """Take computed pieces, and save what is ready."""
        for piece, outcome in pieces:
            after = bisect_right(self.chunks, piece.indices[0], key=lambda inputs: inputs.indices.start)
            inputs = self.chunks[after - 1]
            keys = []
            if not inputs.is_numeric:
                keys = inputs.keys_of(piece.indices)
            self.stamper.add(Finished(piece, outcome.reads, keys))
            inputs.forget_strings(piece.indices)
        # The run time of a call of a service says nothing about its price.
        self._collect(self.stamper.poll, flushes=self._calls_service)

    def save_all(self, *, is_last: bool) -> None:
        """`is_last` is False if elements may still be running."""
        if self._state.done:
            self._collect(functools.partial(self.stamper.drain, is_last=is_last), flushes=True)

    def _collect(self, advance: Callable[[], None], *, flushes: bool) -> None:
        """Let the stamper `advance`, and save its ready elements."""
        notes = self._state.notes
        what = "Not saved in the cache"
        with noting(notes, what):
            advance()
        ready = self.stamper.ready
        if self.cache_keys is None:
            ready.clear()
            return
        while ready:
            with noting(notes, what):
                records, reasons = self.recorder.records(ready[0])
                notes |= dict.fromkeys(f"{what}: {reason}." for reason in reasons)
                self.recorder.save(records, self.cache_keys)
            del ready[0]
        if flushes:
            with noting(notes, what):
                self.recorder.flush()
