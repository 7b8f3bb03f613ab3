"""Decides when the finished elements of a map are saved, in the cache and for `resume`.

Any map may fail, and so any map saves its run: after `SAVE_S`, and when it ends without success. A quick map must not
pay for this. So while the driver waits, and cannot change its variables, nothing is hashed before it is needed.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from rustray._base.errors import RustRayError
from rustray._runtime.cache.fingerprints import Fingerprint, Key, Subject
from rustray._runtime.cache.observer import FileReport
from rustray._runtime.client.records import NUMBERS
from rustray._runtime.maps.file_access import FileAccess
from rustray._runtime.maps.records import Item, Outcome, Piece
from rustray._runtime.maps.resume import Runs, Segment, addresses_of
from rustray._runtime.maps.saved import Finished, Record, Recorder, Records
from rustray._runtime.maps.stamping import Stamper
from rustray._runtime.maps.state import MapState
from rustray._storage.durable import store_folder

SAVE_S = 0.5
"""With the time between two reports, a run is saved once a second."""
SLOW_SHARE = 20
"""Saving takes at most one part in this number of the elements' own time. What remains is saved after a failure."""
WRITE_BYTES = 8 << 20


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

    def names_of(self, indices: Iterable[int]) -> list[Any]:
        if self.is_numeric:
            return [self.values[index - self.indices.start] for index in indices]
        return [key.name for key in self.keys_of(indices)]

    def forget_strings(self, indices: Iterable[int]) -> None:
        """The strings of an iterator may not fit into memory."""
        if self.keys is not None:
            for index in indices:
                position = index - self.indices.start
                self.keys[position] = Key(self.keys[position].name)


class _Unsaved(NamedTuple):
    piece: Piece
    report: FileReport | None


class Saver:
    """Saves the values of one map. With `expects_stop`, as for `resume`, each value is saved at once.

    The same holds with `calls_service`, because the run time of a call says nothing about its price.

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
        expects_stop: bool,
        calls_service: bool,
    ) -> None:
        self._subject = subject
        self._fingerprint = fingerprint
        self._state = state
        self._access = access
        self._expects_stop = expects_stop
        self._calls_service = calls_service
        self._store = store_folder()
        self._folder = os.getcwd()
        self.runs = Runs(self._store, subject.name, fingerprint)
        self.cache_keys: dict[int, bytes] | None = None
        self.chunks: list[ChunkInputs] = []
        self._unsaved: deque[_Unsaved] = deque()
        self._segments: list[Segment] = []
        self._from_cache: list[tuple[ChunkInputs, dict[int, Record]]] = []
        self._has_begun = False
        self._problems: dict[str, None] = {}
        self._credit_s = -SAVE_S / SLOW_SHARE  # less work than `SAVE_S` is not worth a save
        self._save_element_s = 0.002  # until it is measured: about the time for a small table as the input
        # Hashing large variables takes a few times as long as their snapshot, which has begun with the map.
        self._due = time.monotonic() + max(SAVE_S, SLOW_SHARE * state.elapsed_s)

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
        return Stamper(
            self.recorder.new_files(), self._store, self._access, may_pause=not self._calls_service
        )

    @property
    def is_requested(self) -> bool:
        """Whether the user has asked for saved values. Then saving may take any share of the time."""
        return self._expects_stop or self.cache_keys is not None

    def add_from_cache(self, inputs: ChunkInputs, records: dict[int, Record]) -> None:
        """The run needs these records too. After a fix of the code, the cache no longer has them."""
        self._from_cache.append((inputs, records))

    def add(self, pieces: Sequence[tuple[Piece, Outcome]]) -> None:
        """Take computed pieces, and save what is due."""
        if not (self._subject.is_resumable or self.is_requested):
            return
        for piece, outcome in pieces:
            self._unsaved.append(_Unsaved(piece, outcome.reads))
            if outcome.reads is not None:
                seconds = outcome.seconds[piece.offset : piece.offset + len(piece.indices)]
                self._credit_s += sum(seconds) / SLOW_SHARE
        is_due = self._expects_stop or self._calls_service or time.monotonic() >= self._due
        if self.is_requested or self._calls_service:
            self._begin(most=len(self._state.values))
        elif is_due:
            self._save_affordable()
        # As long as all values come from the cache, it has them too.
        if self._has_begun:
            self._collect(self.stamper.poll)
            if is_due:
                self._due = time.monotonic() + SAVE_S
                self._write()

    def _save_affordable(self) -> None:
        if not self._unsaved or self._credit_s <= 0:
            return
        # The first use hashes the variables. This happens only once, so it must not delay later saves.
        stamper = self.stamper
        while self._unsaved and self._credit_s > 0:
            began = time.thread_time()
            count = self._begin(most=1 + int(self._credit_s / self._save_element_s))
            self._collect(stamper.poll)
            self._write()
            seconds = time.thread_time() - began
            self._credit_s -= seconds
            self._save_element_s = max(seconds / count, 1e-7)
            if stamper.is_busy:  # the cost of these elements is not known yet
                return

    def _begin(self, most: int) -> int:
        """Give at most this many of the oldest elements to the stamper. Return their number."""
        count = 0
        while self._unsaved and count < most:
            piece, report = self._unsaved[0]
            indices = piece.indices[: most - count]
            inputs = self._inputs_of(piece)
            keys = [] if inputs.is_numeric else inputs.keys_of(indices)
            self._has_begun = True
            self.stamper.add(Finished(piece._replace(indices=indices), report, keys))
            if rest := piece.indices[len(indices) :]:
                later = piece._replace(indices=rest, offset=piece.offset + len(indices))
                self._unsaved[0] = _Unsaved(later, report)
            else:
                self._unsaved.popleft()
            inputs.forget_strings(indices)
            count += len(indices)
        return count

    def _inputs_of(self, piece: Piece) -> ChunkInputs:
        after = bisect_right(self.chunks, piece.indices[0], key=lambda inputs: inputs.indices.start)
        return self.chunks[after - 1]

    def _collect(self, advance: Callable[[], None]) -> None:
        """Let the stamper `advance`. Save its ready elements in the cache, and prepare their segments."""
        if self.cache_keys is None:
            notes, what = self._problems, "Not saved for resume"
        else:
            notes, what = self._state.notes, "Not saved in the cache"
        with noting(notes, what):
            advance()
        ready = self.stamper.ready
        size = 0
        while ready:
            finished = ready[0].finished
            with noting(notes, what):
                records, reasons = self.recorder.records(ready[0])
                notes |= dict.fromkeys(f"{what}: {reason}." for reason in reasons)
                self._segments.append(self._segment(finished, records))
                if self.cache_keys is not None:
                    self.recorder.save(records, self.cache_keys)
                elif Item in set(map(type, records.values)):
                    size += sum(value.size for value in records.values if type(value) is Item)
            del ready[0]
            if size >= WRITE_BYTES:
                size = 0
                self._write()

    def _segment(self, finished: Finished, records: Records) -> Segment:
        inputs = self._inputs_of(finished.piece)
        if not finished.keys:
            return Segment(inputs.streams, inputs.names_of(records.indices), records)
        keys = dict(zip(finished.piece.indices, finished.keys, strict=True))
        return Segment(inputs.streams, [keys[index].name for index in records.indices], records)

    def _write(self) -> None:
        for inputs, records in self._from_cache:
            self._segments.append(Segment(inputs.streams, inputs.names_of(records), Records.of(records)))
        self._from_cache.clear()
        if self._segments and self._subject.is_resumable:
            with noting(self._problems, "Not saved for resume"):
                self.runs.save(self._segments)
                self.recorder.flush()
        self._segments.clear()

    def _drain(self, is_last: bool) -> None:
        # Without any value, there is nothing to save.
        if self._state.done or self._has_begun:
            self._begin(most=len(self._state.values))
        if self._has_begun:
            self._collect(functools.partial(self.stamper.drain, is_last=is_last))
            with noting(self._state.notes if self.is_requested else self._problems, "Values are not saved"):
                self.recorder.flush()

    def save_all(self, *, is_last: bool) -> None:
        """Save the unfinished run. `is_last` is False if elements may still be running."""
        self._drain(is_last)
        self._write()
        self._state.notes |= self._problems

    def finish(self, *, is_forced: bool) -> None:
        """The map has succeeded. Complete the cache, and remove the runs that the map replaces."""
        if self.is_requested:
            self._drain(is_last=True)
        with noting(self._state.notes, "An earlier run could not be removed"):
            if self._has_begun and self.cache_keys is None:
                self.stamper.baselines.discard(self.stamper.files)
            self.runs.finish(self._all_addresses, is_forced=is_forced)

    def _all_addresses(self) -> Counter[bytes]:
        addresses: Counter[bytes] = Counter()
        for inputs in self.chunks:
            addresses.update(addresses_of(inputs.streams, inputs.indices, inputs.names_of(inputs.indices)))
        return addresses
