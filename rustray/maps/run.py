"""Runs a map for the program: sends the inputs that have no value yet, and collects the results."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import sys
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from types import CodeType
from typing import Protocol

from rustray.api.debug import unraised
from rustray.api.functions import changed_surroundings, class_environment
from rustray.cache import Uncacheable
from rustray.cache.fingerprints import Fingerprint
from rustray.cache.paths import FINE_TICK_S, Paths
from rustray.cache.results import Key
from rustray.cache.values import FileTimes
from rustray.client.cancellation import Stopped
from rustray.client.functions import LimitedCalls
from rustray.client.records import Task
from rustray.client.repeated_parts import Keep
from rustray.client.session import Session, current_or_none
from rustray.console.output import output_of
from rustray.durable import store_folder
from rustray.errors import DurableStoreError, RustRayError
from rustray.integrations import Settings
from rustray.integrations.ipykernel import is_restart, kernel_shell
from rustray.maps import reuse
from rustray.maps.batch import BatchRunner
from rustray.maps.card import MapBar, MapCard
from rustray.maps.inputs import MAX_CHUNK, Inputs, Read
from rustray.maps.job import MapJob
from rustray.maps.random_numbers import Seeded, Splitter
from rustray.maps.records import (
    Chunk,
    Item,
    Layout,
    MapRequest,
    Origin,
    Report,
    Status,
    decode,
    encode,
    refs_in,
)
from rustray.maps.results import MapResults
from rustray.maps.shared import Build
from rustray.maps.state import MISSING, MapState
from rustray.model.options import TaskOptions
from rustray.serialization import serialize_code
from rustray.serialization.hooks import noted_code
from rustray.text import counted

REPORT_S = 0.25
AHEAD_BYTES = 256 << 20
"""How far an iterator is read ahead, unless workers would have nothing to do."""
CACHED_CHUNK = 2000
"""Looking for this many inputs in the cache takes about 50 ms."""
NO_INPUTS = "The map has no inputs. If they are files of another machine, list them in a task."
NO_RUN = "There is no failed or stopped run to resume."
NO_RUN_OF_VARIANT = (
    f"{NO_RUN} Another lambda, or a function with other bound values, counts as another map, unless both runs have the "
    "same option `name`."
)
SAME_NUMBERS = (
    "Several inputs, or the methods of their class, use the same random generator. So elements may draw the same "
    "numbers. Use the generator in the mapped function, or give each input its own one, such as rng.spawn(n)."
)


class Owner(Protocol):
    """Owns the tasks of a map: a `MapJob`, or its proxy in a kernel."""

    def add(self, chunk: Chunk | None) -> None: ...
    def report(self, received: int, timeout: float) -> Report: ...
    def stop(self) -> Stopped: ...
    def drop_results(self) -> None: ...


def own_job(session: Session, request: MapRequest) -> Owner:
    def show(kind: str, text: str, name: str, pid: int, task: Task | None) -> None:
        if (sink := output_of(session).sink) is not None:
            sink(kind, text, name, pid, task)

    return MapJob(session, request, show, lambda: None, keeps=False)


@dataclass(frozen=True)
class Work:
    """What each element does.

    Attributes
    ----------
    identity: the name under which the cache and `resume` find earlier runs.
    code, values: the arguments of `Fingerprint`.
    shared, cell: the function, or the variables and the code of a cell. `build` gets a copy of `shared`.
    content: the key of its run times. settings: the settings of libraries.
    variant: separates functions with the same identity for `resume`.
    arguments: the number of iterables. For `resume`, the pair (1, 2) is another input than the arguments 1 and 2.
    """

    identity: str
    code: object
    values: Mapping[str, object]
    shared: object
    build: Build
    content: bytes | None
    settings: dict[str, Settings] = field(default_factory=dict)
    cell: CodeType | None = None
    variant: str = ""
    arguments: int = 1


class Follower:
    """Collects the results of a map that its owner runs, and shows the progress. A new kernel uses this class alone."""

    def __init__(self, state: MapState, owner: Owner, card: MapCard | MapBar) -> None:
        self.state, self._owner, self._card = state, owner, card
        state.cancel = owner.stop

    def follow_in_thread(self) -> None:
        def follow() -> None:
            try:
                self._follow()
            except Exception as error:  # `MapResults.wait` raises it
                self.state.problem = error
                self.state.notes[f"{type(error).__name__}: {error}"] = None
                self._stop()
            finally:
                self._end()

        threading.Thread(target=follow, name="rustray-map-results", daemon=True).start()

    def _follow(self) -> None:
        while self.state.report.status is Status.RUNNING:
            self.receive(0.0 if self._feed() else REPORT_S)

    def _feed(self) -> bool:
        """Send more inputs if they are needed. Return whether there were any."""
        return False

    def receive(self, timeout: float) -> None:
        report = self._owner.report(len(self.state.order), timeout)
        if (session := current_or_none()) is not None:
            session.project.wait()
        self._take(report)
        self.state.report = dataclasses.replace(report, pieces=())
        if report.status is Status.RUNNING:
            self._card.update()

    def _take(self, report: Report) -> None:
        for piece in report.pieces:
            self.state.add_piece(piece)

    def _stop(self) -> str:
        """Stop the map, and get the finished elements. Return a description."""
        try:
            stopped = self._owner.stop()
            self.receive(0.0)
        except RustRayError as error:
            return f"{self.state.layout.name} could not be stopped: {error}"
        return f"{self.state.layout.name}: {stopped}"

    def _end(self) -> None:
        state = self.state
        if state.report.status is Status.RUNNING:
            state.report = dataclasses.replace(state.report, status=Status.STOPPED, batches=0)
        if not state.errors:
            state.repeat = None
        elif kernel_shell() is not None:
            error = MapResults(state)._first_error()
            unraised[:] = [lambda: error]
        with state.changed:  # the last line appears before a waiting thread continues
            state.end()
            self._card.update()


class MapRun(Follower):
    """Starts a map. `start_owner` creates the owner of its tasks. `keep` stores its large variables.

    A cell without `--map` brings its own `card`, with the state.

    Raises SerializationError if the shared variables cannot be pickled.
    """

    def __init__(
        self,
        session: Session,
        start_owner: Callable[[Session, MapRequest], Owner],
        work: Work,
        inputs: Inputs,
        layout: Layout,
        options: TaskOptions,
        *,
        resume: bool,
        seed: int | None,
        block: bool,
        keep: Keep | None,
        card: MapCard | None = None,
    ) -> None:
        self._session, self._identity, self._block = (
            session,
            " ".join((work.identity, *layout.outputs[1:], work.variant)).rstrip()
            + (f" with {work.arguments} arguments" if work.arguments > 1 else ""),
            block,
        )
        self._inputs: Inputs | None = inputs
        state = self.state = card.state if card else MapState(layout, time.time())
        state.add_inputs(inputs.shown)
        self._identities: list[Sequence[object]] = []
        self._large: dict[
            int, object
        ] = {}  # the unfinished inputs for which the results have only a description
        self._input_bytes = 0.0
        self._keys: dict[int, Key | None] = {}
        self._earlier, self._input_keys = reuse.recall(self._identity) if resume else {}, reuse.InputKeys()
        if resume and not self._earlier:
            state.notes[NO_RUN_OF_VARIANT if work.variant else NO_RUN] = None
        environment = class_environment(session, options.runtime_env, start_owner is not own_job)
        self._fingerprint = self._open_cache(work, options, seed) if options.cache else None
        what = "variables of the cell" if work.cell else f"function {layout.name}"
        taken = session.code.take(work.shared, what, cell=work.cell, keep=keep)
        self._splitter = Splitter(inputs.total, block)
        self._keep = keep
        self._definitions: set[object] = set(taken.classes)
        self._added: Seeded | None = None
        id = card.id if card else uuid.uuid4().hex
        runner = BatchRunner(
            id=id,
            name=layout.name,
            shared=self._splitter.split(taken),
            build=work.build,
            cell=work.cell,
            settings=work.settings,
            seed=seed,
            with_torch="torch" in sys.modules,
            is_plain_cell=layout.is_plain_cell,
        )
        code = serialize_code(LimitedCalls(runner, options.max_calls) if options.max_calls else runner, what)
        cache, place = self._fingerprint.cache if self._fingerprint else None, changed_surroundings(session)
        request = MapRequest(
            id,
            layout,
            code,
            options,
            work.content,
            environment,
            place,
            cache,
            os.uname().nodename,
            session.tasks.observer,
        )
        if card is None and kernel_shell() is not None and not session.is_worker:
            card = MapCard(state, id)
        super().__init__(state, start_owner(session, request), card or MapBar(state, session, block))

    def _open_cache(self, work: Work, options: TaskOptions, seed: int | None) -> Fingerprint | None:
        try:
            values = {**work.values, "the seed": seed}
            fingerprint = Fingerprint(work.identity, work.code, options, values, by_position=seed is not None)
            if changes := fingerprint.cache.changes():
                self.state.notes[f"Not from the cache: {', '.join(changes[:3])}."] = None
        except (Uncacheable, DurableStoreError) as reason:
            self.state.notes[f"The cache is not used: {str(reason).rstrip('.')}."] = None
            return None
        return fingerprint

    def run(self) -> None:
        """Run the map, or only start it. Errors of the program, such as an interrupt, get the attribute `results`."""
        state = self.state
        try:
            self._card.display()
            if not self._block:
                # The program may change its inputs later.
                while state.layout.expected is not None and self._feed():
                    pass
                return self.follow_in_thread()
            self._follow()
        except BaseException as error:
            try:
                if isinstance(error, KeyboardInterrupt) and self._session.backend.is_native and is_restart():
                    state.report = dataclasses.replace(state.report, status=Status.LEFT)
                    error.add_note(
                        f"{state.layout.name} continues; %rustray attach shows it in the next kernel"
                    )
                else:
                    error.add_note(self._stop())
            finally:
                self._end()
                if not state.layout.is_plain_cell:
                    if lines := [*state.details(), *filter(None, [state.resume_hint])]:
                        error.add_note("\n".join(lines))
                    error.results = MapResults(state)._as_list()  # type: ignore[attr-defined]
            raise
        self._end()

    def _feed(self) -> bool:
        inputs, state = self._inputs, self.state
        if inputs is None:
            return False
        if inputs.is_exhausted:
            if not inputs.count:
                state.notes[NO_INPUTS] = None
            self._owner.add(None)
            self._inputs = None
            return False
        count = CACHED_CHUNK if self._fingerprint else MAX_CHUNK
        if inputs.expected is None or inputs.total is None and self._block:
            report, unfinished = state.report, inputs.count - state.done - len(state.errors)
            # Inputs with a length are sent early, so that the map survives a restart of the kernel.
            room = report.room if inputs.expected is None else max(report.room, inputs.expected + 1)
            most = max(report.window + 1, min(room, int(AHEAD_BYTES / (self._input_bytes + 1))))
            count = min(count, most - unfinished)
            if count <= 0:
                return False
        first = inputs.count
        with noted_code as definitions:
            read = inputs.read(self._session, count, state.layout.name)
        if inputs.repeats.found:
            state.notes[SAME_NUMBERS] = None
        if inputs.total is None:
            state.add_inputs(read.shown)
            self._input_bytes = read.size / max(1, len(read.values))
            if not inputs.has_keys:
                rows = enumerate(zip(read.values, read.shown, read.items, strict=True), first)
                self._large |= {
                    index: item
                    for index, (value, shown, item) in rows
                    if type(shown) is str and shown is not value
                }
        self._identities.append(read.identities)
        chunk = self._chunk(range(first, inputs.count), read)
        chunk.added = self._addition(definitions, read)
        self._owner.add(chunk)
        return True

    def _addition(self, definitions: set[object], read: Read) -> Seeded | None:
        """Return the snapshot for the code of own modules in the inputs so far."""
        for ref in () if read.is_plain else refs_in(read.items):
            definitions.update(ref._entry.definitions)
        if not definitions <= self._definitions:
            self._definitions |= definitions
            taken = self._session.code.take(
                list(self._definitions), "the code in the inputs", keep=self._keep
            )
            self._added = self._splitter.split(taken)
        return self._added

    def _chunk(self, indices: range, read: Read) -> Chunk:
        if self._fingerprint is None and not self._earlier:
            return Chunk(read.labels, [], indices, read.items, (), read.is_plain)
        if self.state.layout.total is None:  # the iterator may have changed an object since it has yielded it
            pairs = zip(read.values, read.items, strict=True)
            read = read._replace(values=[one if one is item else decode(item) for one, item in pairs])
        keys, cached = self._from_cache(indices, read)
        earlier, files = {}, FileTimes(Paths())
        elements = zip(indices, read.identities, read.values, strict=True)
        for index, identity, value in elements if self._earlier else ():
            found = self._earlier.get(self._input_keys.next(identity))
            if found is not None and index not in cached and files.last_change(value) <= found[2]:
                earlier[index] = encode(found[0], f"the earlier value of element {index}"), found[1]
        known = reuse.known_piece(Origin.CACHE, cached) + reuse.known_piece(Origin.EARLIER, earlier)
        rest = [at for at, index in enumerate(indices) if index not in cached and index not in earlier]
        self._keys |= {indices[at]: keys[at] for at in rest}
        parts = [[column[at] for at in rest] for column in (indices, read.items, keys)]
        return Chunk(read.labels, known, parts[0], parts[1], parts[2], read.is_plain)  # type: ignore[arg-type]

    def _from_cache(
        self, indices: range, read: Read
    ) -> tuple[list[Key | None], dict[int, tuple[object, float]]]:
        """Return the key of each input, and the values that the cache has."""
        if self._fingerprint is None:
            return [None] * len(indices), {}
        keys: dict[int, Key] = {}
        for index, key in zip(indices, self._fingerprint.keys(read.values), strict=True):
            if isinstance(key, Uncacheable):
                self.state.notes[f"Not saved in the cache: {key}."] = None
            else:
                keys[index] = key
        try:
            results = dict(zip(keys, self._fingerprint.cache.load(list(keys.values())), strict=True))
        except DurableStoreError as error:
            self.state.notes[str(error)], results = None, {}
        cached = {index: (Item(*one.value), one.seconds) for index, one in results.items() if one is not None}
        return [keys.get(index) for index in indices], dict(cached)

    def _take(self, report: Report) -> None:
        state, unsaved = self.state, []
        for piece in report.pieces:
            outcome = state.add_piece(piece)
            self._splitter.drawn |= outcome.drawn
            for index in piece.indices if self._large else ():
                item = self._large.pop(index, None)
                if item is not None and index in state.errors and isinstance(state.inputs, list):
                    with contextlib.suppress(RustRayError):  # the element has failed with this error
                        state.inputs[index] = decode(item)
            if self._keys and piece.origin is Origin.COMPUTED:
                keys = [self._keys.pop(index, None) for index in piece.indices]
                unsaved += [] if report.saves else reuse.finished(piece, outcome, keys)
        if unsaved and self._fingerprint is not None:
            state.notes |= dict.fromkeys(reuse.save(self._fingerprint.cache, unsaved))

    def _end(self) -> None:
        state = self.state
        try:
            if state.is_success:
                reuse.forget(self._identity)
            elif state.done and state.report.status is not Status.LEFT and not state.layout.is_plain_cell:
                self._remember()
            state.notes |= dict.fromkeys(reuse.flush(store_folder()))
            if self._block and state.report.status is not Status.LEFT:
                self._owner.drop_results()
        finally:
            self._inputs = self._added = None
            self._splitter.end(len(state.values), is_known=state.counts[Origin.COMPUTED] == state.done)
            self._identities, self._earlier, self._large = [], {}, {}  # a traceback keeps this object
            super()._end()

    def _remember(self) -> None:
        state, keys, now = self.state, reuse.InputKeys(), time.time()
        time.sleep(FINE_TICK_S)  # the clock of files may be behind, and their next change must be after `now`
        identities = (identity for chunk in self._identities for identity in chunk)
        runs = zip(map(keys.next, identities), state.values, state.seconds, strict=False)
        # A run that was stopped may not have reached all values that it could resume.
        earlier = self._earlier | {
            key: (value, seconds, now) for key, value, seconds in runs if value is not MISSING
        }
        state.notes |= dict.fromkeys(reuse.remember(self._identity, earlier))
        where, option = "The attribute `results` of this error has", "resume=True"
        if names := state.layout.outputs[1:]:
            where = f"{', '.join(names)} {'have' if len(names) > 1 else 'has'}"
        elif state.layout.outputs:
            where = f"rustray_cells[{state.layout.name!r}] has"
        option = "--resume" if state.layout.outputs else option
        state.resume_hint = (
            f"{where} the {counted(state.done, 'finished value')}. To compute only the others, also after you have "
            f"changed the code, run it again with {option}."
        )
