"""Finds the values that a map need not compute, and saves those that it computes.

The cache is a look-up by all parts of the fingerprint, the input and its random stream. `resume` is the same look-up
without the code, in the unfinished runs of the function or cell. Both use the same records and check the same files.

Any map may fail, and so any map saves its run: after `SAVE_S`, and when it ends without success. A quick map must not
pay for this. So while the program waits, and cannot change its variables, nothing is hashed before it is needed.
"""

from __future__ import annotations

import contextlib
import functools
import marshal
import os
import pickle
import time
from array import array
from bisect import bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Any

from msgspec.structs import astuple

from rustray._base.errors import RustRayError
from rustray._base.model.options import TaskOptions
from rustray._runtime.api import core
from rustray._runtime.api.functions import RemoteFunction
from rustray._runtime.cache import runs
from rustray._runtime.cache.files import Evidence, Files
from rustray._runtime.cache.fingerprints import KEY_BYTES, Fingerprint, Key, Subject, differences
from rustray._runtime.cache.paths import Paths
from rustray._runtime.client.records import NUMBERS
from rustray._runtime.client.session import Session
from rustray._runtime.maps.inputs import MAX_CHUNK, InputChunk
from rustray._runtime.maps.random_numbers import Splitter
from rustray._runtime.maps.records import Chunk, Item, Origin, Outcome, Piece, decode, encode
from rustray._runtime.maps.saved import Record, Recorder, Records, with_identities
from rustray._runtime.maps.state import MISSING, MapState
from rustray._storage.durable import store_folder
from rustray._storage.durable.results import ResultTable

SAVE_S = 0.5
"""With the time between two reports, a run is saved once a second."""
SLOW_SHARE = 20
"""Saving takes at most one part in this number of the elements' own time. What remains is saved after a failure."""
WRITE_BYTES = 8 << 20
CACHED_CHUNK = 2000
"""Looking for this many inputs in the cache takes about 25 ms."""
ASK_S = 60.0
NO_RUN = "There is no failed or stopped run to resume."
UNSEEN = (
    "Elements may have read files that RustRay cannot see, in compiled code or in another process. Such a file is "
    "watched only if its whole path, or its folder, is in the input or in a variable."
)


def works_in_copy(session: Session, options: TaskOptions) -> bool:
    """Return whether tasks may see other files than the program does. Then a task looks at the files."""
    has_copy = (session.info.get("runtime_env") or {}).get("cwd") or "working_dir" in (
        options.runtime_env or {}
    )
    has_machines = session.project.state is not None or session.info.get("on_gateway")
    return session.backend.is_native and bool(has_copy or has_machines)


def _look(folder: str, is_copy: bool, method: Callable[..., object], argument: object) -> object:
    return method(Paths(folder, is_copy), argument)


def _look_in_task(options: TaskOptions, method: Callable[..., object], argument: object) -> object:
    # Without a CPU, it does not wait for the elements.
    task = RemoteFunction(_look, TaskOptions(name="check files", num_cpus=0, runtime_env=options.runtime_env))
    return core.get(task.remote("", True, method, argument), timeout=ASK_S)  # noqa: FBT003


@dataclass
class _Inputs:
    """The inputs of a chunk: their `keys`, or else their `values`. `streams` is b"" if positions do not matter."""

    indices: range
    streams: bytes
    values: Sequence[object]
    keys: list[Key] | None

    @functools.cached_property
    def is_numeric(self) -> bool:
        """Whether each value is its own `Key.name`, and has no text."""
        return self.keys is None and (type(self.values) is range or set(map(type, self.values)) <= NUMBERS)


def _addresses(streams: bytes, indices: Iterable[int], names: Iterable[Any]) -> list[bytes]:
    """Return what must be the same for each element. Later formats of `marshal` depend on reference counts."""
    return [
        marshal.dumps((streams, streams and index, name), 2)
        for index, name in zip(indices, names, strict=True)
    ]


def _saved_addresses(segment: bytes) -> dict[int, bytes]:
    """Return the addresses by index. After an interrupt, two segments of a run may have the same element."""
    streams, indices, names = marshal.loads(segment)
    return dict(zip(indices, _addresses(streams, indices, names), strict=True))


_Row = tuple[_Inputs, list[Any], Records]
"""Finished elements: their chunk, the `Key.name` of each, and their records."""


class Reuse:
    """Belongs to one `MapRun`. `resume` is the option, or the state of the results that the user has passed.

    `is_lazy`: whether the variables and the inputs stay as they are until the end of the map.
    """

    def __init__(
        self,
        subject: Subject,
        options: TaskOptions,
        state: MapState,
        splitter: Splitter,
        *,
        resume: bool | MapState,
        is_copy: bool,
        is_lazy: bool,
    ) -> None:
        self._subject = subject
        self._options = options
        self._state = state
        self._splitter = splitter
        self._store = store_folder()
        self._folder = runs.runs_folder(self._store, subject.name)
        self._ask: Callable[..., Any] = functools.partial(_look, os.getcwd(), False)
        if is_copy:
            self._ask = functools.partial(_look_in_task, options)
        self._inputs: list[_Inputs] = []
        self._unsaved: list[Callable[[], _Row]] = []
        self._optional: deque[tuple[_Inputs, Piece, int]] = deque()
        self._credit_s = -SAVE_S / SLOW_SHARE  # less work than `SAVE_S` is not worth a save
        self._save_element_s = 0.002  # until it is measured: about the time for a small table as the input
        self._run: runs.Run | None = None
        self._problems: dict[str, None] = {}
        # A program that asks for `resume` expects to be stopped.
        self._interval = 0.0 if resume is True else SAVE_S
        # Hashing large variables takes a few times as long as their snapshot, which has begun with the map.
        self._due = time.monotonic() + (self._interval and max(SAVE_S, SLOW_SHARE * state.elapsed_s))
        self._repeats: Counter[bytes] = Counter()
        self._in_cache: dict[int, bytes] = {}
        self._earlier: dict[bytes, list[Record]] = defaultdict(list)
        self._given: dict[bytes, list[tuple[object, float]]] = defaultdict(list)
        self.cache: Recorder | None = None
        self.chunk_size = MAX_CHUNK
        self.describe = None if is_lazy and not (options.cache or resume) else self._fingerprint.key
        """Gives the key of an input that must be described as soon as it is read."""
        if options.cache:
            with self._noting(state.notes, "The cache is not used"):
                self._open_cache()
        if isinstance(resume, MapState):
            self._open_given(resume)
        elif resume:
            with self._noting(state.notes, "Nothing is resumed"):
                self._open_runs()

    @functools.cached_property
    def _fingerprint(self) -> Fingerprint:
        return Fingerprint(self._subject, self._options, self._splitter.seeds)

    @functools.cached_property
    def _recorder(self) -> Recorder:
        mark = self._fingerprint
        files = Files(self._store, mark.texts, mark.libraries, self._ask)
        return Recorder(self._store, self._subject.name, mark.digest, mark.parts, mark.identities, files)

    @contextlib.contextmanager
    def _noting(self, notes: dict[str, None], what: str) -> Iterator[None]:
        try:
            yield
        except (RustRayError, OSError) as error:
            notes[f"{what}: {str(error).rstrip('.')}."] = None

    # -- the look-up -----------------------------------------------------------------------------------

    def _open_cache(self) -> None:
        mark = self._fingerprint
        if mark.doubt:
            self._state.notes[f"The cache is not used: {mark.doubt}."] = None
            return
        before = ResultTable(self._store).other_parts(self._subject.name, mark.digest)
        if changes := differences(before, mark.parts):
            self._state.notes[f"Not from the cache: {', '.join(changes[:3])}."] = None
        self.cache = self._recorder
        self.chunk_size = CACHED_CHUNK

    def _open_runs(self) -> None:
        note = NO_RUN + runs.other_notebooks_hint(self._store, self._subject.name)
        for run in reversed(runs.unfinished(self._store, self._folder)):
            if changes := differences(run.variables, self._fingerprint.variables):
                note = f"Not from the earlier run: {', '.join(changes[:3])}."
                continue
            rows: dict[int, tuple[bytes, Record]] = {}
            for inputs, data in run.read(runs.INPUTS, runs.RECORDS):
                addresses = _saved_addresses(inputs)
                rows.update(
                    zip(
                        addresses,
                        zip(addresses.values(), pickle.loads(data).rows(), strict=True),
                        strict=True,
                    )
                )
            # The last record of an address is used first.
            for index in sorted(rows, reverse=True):
                address, record = rows[index]
                self._earlier[address].append(record)
        if not self._earlier:
            self._state.notes[note] = None

    def _open_given(self, earlier: MapState) -> None:
        for index in reversed(range(len(earlier.values))):
            if earlier.values[index] is not MISSING:
                name = marshal.dumps(self._fingerprint.key(earlier.inputs[index]).name, 2)
                self._given[name].append((earlier.value(index), earlier.seconds[index]))

    def chunk(self, indices: range, read: InputChunk) -> Chunk:
        """Return the chunk for the next inputs, with the values that are known."""
        seeds = list(self._splitter.seeds.values())
        has_streams = seeds or self._subject.values.get("the seed") is not None
        streams = sha256(ascii(seeds).encode()).digest() if has_streams else b""
        inputs = _Inputs(indices, streams, () if read.keys else read.values, read.keys)
        self._inputs.append(inputs)
        if not (self.cache or self._earlier or self._given):
            return Chunk(read.labels, [], indices, read.items, read.is_plain)
        keys = inputs.keys = list(self._keys(inputs, indices))
        addresses = _addresses(streams, indices, [key.name for key in keys])
        cached: dict[int, Record] = {}
        earlier: dict[int, Record] = {}
        with self._noting(self._state.notes, "Saved values are not used"):
            cached = self._from_cache(indices, keys, addresses)
            earlier = self._from_runs(
                {i: one for i, one in zip(indices, addresses, strict=True) if i not in cached}
            )
        earlier |= self._from_given(indices, read.shown, cached.keys() | earlier.keys())
        known = self._piece(Origin.CACHE, cached, inputs) + self._piece(Origin.EARLIER, earlier, inputs)
        if cached:  # after a fix of the code, the cache no longer has them
            self._unsaved.append(functools.partial(self._of_cache, inputs, cached))
        rest = [index for index in indices if index not in cached and index not in earlier]
        chunk = Chunk(
            read.labels, known, rest, [read.items[index - indices.start] for index in rest], read.is_plain
        )
        if self.cache:
            # Each look-up reads most blocks of the table. While all inputs are found, no worker waits for a larger one.
            self.chunk_size = CACHED_CHUNK if rest else min(4 * self.chunk_size, MAX_CHUNK)
            chunk.keys = [keys[index - indices.start] for index in rest]
            chunk.addresses = {index: self._in_cache[index] for index in rest if index in self._in_cache}
        self._show_files()
        return chunk

    def _from_cache(self, indices: range, keys: list[Key], addresses: list[bytes]) -> dict[int, Record]:
        if self.cache is None:
            return {}
        wanted = {}
        for index, key, address in zip(indices, keys, addresses, strict=True):
            if key.doubt:
                self._state.notes[f"Not saved in the cache: {key.doubt}."] = None
                continue
            # Equal inputs have their own results, in their order, as the repeated runs of a simulation do.
            address += key.code
            repeats = self._repeats[address] = self._repeats.get(address, 0) + 1
            wanted[index] = sha256(b"%s %d %s" % (self.cache.digest, repeats, address)).digest()[:KEY_BYTES]
        self._in_cache |= wanted
        records = dict(self._valid(list(self.cache.load(wanted).items()), "the cache"))
        for index in records:
            del self._in_cache[index]
        return records

    def _from_runs(self, addresses: dict[int, bytes]) -> dict[int, Record]:
        candidates = [
            (one, record) for one in set(addresses.values()) for record in self._earlier.pop(one, ())
        ]
        for address, record in self._valid(candidates, "the earlier run"):
            self._earlier[address].append(record)
        return {index: self._earlier[one].pop() for index, one in addresses.items() if self._earlier.get(one)}

    def _from_given(self, indices: range, shown: Sequence[object], known: set[int]) -> dict[int, Record]:
        records = {}
        for index, one in zip(indices, shown, strict=True) if self._given else ():
            if index not in known and (
                rows := self._given.get(marshal.dumps(self._fingerprint.key(one).name, 2))
            ):
                value, seconds = rows.pop()
                value = encode(value, f"the earlier value of element {index}")
                # Nobody knows whether it has drawn, so the generators move on.
                records[index] = Record(
                    value, seconds, Evidence({}, b"", is_seen=True), range(len(self._splitter.seeds))
                )
        return records

    def _valid(self, rows: list[tuple[Any, Record]], source: str) -> list[tuple[Any, Record]]:
        """Return the rows whose files are unchanged."""
        changes = self._recorder.files.changes([record.files for _key, record in rows])
        if change := next(filter(None, changes), ""):
            notes = self._state.notes
            if not any(note.startswith(f"Not from {source}") for note in notes):
                notes[f"Not from {source}: {change}."] = None
        return [row for row, change in zip(rows, changes, strict=True) if not change]

    def _piece(self, origin: Origin, records: dict[int, Record], inputs: _Inputs) -> list[Piece]:
        if not records:
            return []
        outcome = Outcome(seconds=array("d", [record.seconds for record in records.values()]))
        note = self._recorder.files.note
        for index, record in records.items():
            value = record.value
            if type(value) is Item:
                outcome.size += value.size
                (key,) = self._keys(inputs, [index])
                value = with_identities(value, key.identities or self._fingerprint.identities, is_saved=False)
            outcome.values.append(value)
            note(record.files)
            if record.drawn:
                outcome.drawn[index] = record.drawn
        indices = inputs.indices if list(records) == list(inputs.indices) else list(records)
        return [Piece(indices, outcome, 0, {}, origin)]

    def _keys(self, inputs: _Inputs, indices: Iterable[int]) -> list[Key]:
        first = inputs.indices.start
        if inputs.keys is not None:
            return [inputs.keys[index - first] for index in indices]
        return [self._fingerprint.key(inputs.values[index - first]) for index in indices]

    def _show_files(self) -> None:
        files = self._recorder.files
        if self.cache or self._state.counts[Origin.EARLIER] or self._interval == 0:
            self._state.watched = len(files.watched)
            if files.has_unseen:
                self._state.notes[UNSEEN] = None

    # -- saving ----------------------------------------------------------------------------------------

    def add(self, pieces: Sequence[tuple[Piece, Outcome]]) -> None:
        """Take computed pieces before the program sees them. Call it for each report, also without pieces."""
        rows = []
        for piece, outcome in pieces:
            if outcome.reads is None or len(piece.errors) == len(piece.indices):
                continue
            at = bisect_right(self._inputs, piece.indices[0], key=lambda inputs: inputs.indices.start)
            inputs = self._inputs[at - 1]
            if self.cache is None and self._interval:
                self._optional.append((inputs, piece, outcome.size // len(outcome.values)))
                self._credit_s += (
                    sum(outcome.seconds[piece.offset : piece.offset + len(piece.indices)]) / SLOW_SHARE
                )
            else:
                rows.append(functools.cache(functools.partial(self._of_piece, inputs, piece)))
        self._unsaved += rows
        if self.cache is not None and rows:
            with self._noting(self._state.notes, "Not saved in the cache"):
                self.cache.save([row()[2] for row in rows], self._in_cache)
            self._show_files()
        # As long as all values come from the cache, it has them too.
        if (pieces or self._state.counts[Origin.COMPUTED]) and time.monotonic() >= self._due:
            self._due = time.monotonic() + self._interval
            self._save(self._unsaved)
            while self._optional and self._credit_s > 0:
                # The first use hashes the variables. This happens only once, so it must not delay later saves.
                _ = self._fingerprint
                began = time.thread_time()
                count = self._save_optional(most=1 + int(self._credit_s / self._save_element_s))
                seconds = time.thread_time() - began
                self._credit_s -= seconds
                self._save_element_s = max(seconds / count, 1e-7)

    def _save_optional(self, most: int) -> int:
        """Save at most this many of the oldest elements with one write. Return their number."""
        rows: list[Callable[[], _Row]] = []
        count = 0
        size = 0
        while self._optional and count < most and size < WRITE_BYTES:
            inputs, piece, element_bytes = self._optional.popleft()
            taken = min(most - count, len(piece.indices))
            if rest := piece.indices[taken:]:
                later = piece._replace(indices=rest, offset=piece.offset + taken)
                self._optional.appendleft((inputs, later, element_bytes))
            rows.append(
                functools.partial(self._of_piece, inputs, piece._replace(indices=piece.indices[:taken]))
            )
            count += taken
            size += taken * element_bytes
        self._save(rows)
        return count

    def _of_piece(self, inputs: _Inputs, piece: Piece) -> _Row:
        # A large outcome is read again here. The program may have changed the values from the first read.
        outcome = decode(piece.outcome)
        first = inputs.indices.start
        is_numeric = inputs.is_numeric
        keys = [] if is_numeric else self._keys(inputs, piece.indices)
        records, reasons = self._recorder.records(piece, outcome, keys)
        for reason in reasons:
            if self.cache is not None:
                self._state.notes[f"Not saved in the cache: {reason}."] = None
            else:
                self._problems[f"Not saved for resume: {reason}."] = None
        if is_numeric:
            return inputs, [inputs.values[index - first] for index in records.indices], records
        names = {index: key.name for index, key in zip(piece.indices, keys, strict=True)}
        for index in piece.indices if inputs.keys else ():  # the texts of an iterator may not fit into memory
            inputs.keys[index - first] = Key(names[index])  # type: ignore[index]
        return inputs, [names[index] for index in records.indices], records

    def _of_cache(self, inputs: _Inputs, found: dict[int, Record]) -> _Row:
        values, seconds, files, drawn = zip(*map(astuple, found.values()), strict=True)
        records = Records(list(found), values, seconds, files, dict(zip(found, drawn, strict=True)))
        return inputs, [key.name for key in self._keys(inputs, found)], records

    def save(self) -> None:
        """Save all finished elements."""
        self._save(self._unsaved)
        while self._optional:
            self._save_optional(most=MAX_CHUNK)
        self._flush_cache()

    def _flush_cache(self) -> None:
        if self.cache is not None:
            with self._noting(self._state.notes, "Not saved in the cache"):
                self.cache.flush()

    def _save(self, waiting: list[Callable[[], _Row]]) -> None:
        if not self._subject.is_resumable:
            waiting.clear()
        with self._noting(self._problems, "Not saved for resume"):
            segments = [
                (marshal.dumps((inputs.streams, list(records.indices), names)), pickle.dumps(records, 5))
                for inputs, names, records in (row() for row in waiting)
                if names
            ]
            if segments:
                variables = self._fingerprint.variables
                self._run = self._run or runs.Run.start(
                    self._store, self._folder, self._subject.name, variables
                )
                self._run.add(segments)
                self._recorder.flush()
        waiting.clear()

    def end(self, is_success: bool) -> bool:
        """Save the run, or finish the runs that it replaces. Return whether there is something to resume."""
        if not is_success:
            self.save()
            self._state.notes |= self._problems
            return self._run is not None or bool(self._state.counts[Origin.EARLIER])
        self._flush_cache()
        with self._noting(self._state.notes, "An earlier run could not be removed"):
            if self._run is not None:
                self._run.finish()
            for run in runs.unfinished(self._store, self._folder):
                if not differences(run.variables, self._fingerprint.variables):
                    saved: dict[int, bytes] = {}
                    for (segment,) in run.read(runs.INPUTS):
                        saved |= _saved_addresses(segment)
                    if Counter(saved.values()) <= self._all_addresses:
                        run.finish()
        return False

    @functools.cached_property
    def _all_addresses(self) -> Counter[bytes]:
        return Counter(
            address
            for one in self._inputs
            for address in _addresses(
                one.streams, one.indices, [key.name for key in self._keys(one, one.indices)]
            )
        )
