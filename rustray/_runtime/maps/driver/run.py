"""Runs a map for the driver: sends the inputs that have no value yet, and collects the results."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import os
import signal
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from types import CodeType
from typing import NamedTuple, Protocol
from weakref import WeakSet, finalize

from rustray._base.errors import OptionError, RustRayError
from rustray._base.errors.file_names import cell_names
from rustray._base.model.options import TaskOptions
from rustray._base.system.memory import return_free_memory
from rustray._base.system.signals import signal_handlers
from rustray._base.text import counted
from rustray._base.wire.messages.tasks import Notice, Printed
from rustray._integrations import class_name
from rustray._integrations.ipykernel import is_restart, kernel_shell
from rustray._pickling.serialization import serialize_code
from rustray._pickling.serialization.hooks import noted_code
from rustray._pickling.serialization.snapshot import PackedSnapshot
from rustray._runtime.cache.fingerprints import Subject
from rustray._runtime.client.cancellation import Stopped
from rustray._runtime.client.class_cache import LARGE_CODE_BYTES
from rustray._runtime.client.functions import LimitedCalls
from rustray._runtime.client.notebook_identity import notebook_id
from rustray._runtime.client.objects import ObjectRef, definitions_of, fetch
from rustray._runtime.client.process_context import Changes
from rustray._runtime.client.program_identity import PROCESS_ID, this_program
from rustray._runtime.client.records import Task
from rustray._runtime.client.repeated_parts import Keep
from rustray._runtime.client.scheduling_classes import (
    ClassEnvironment,
    changed_process_context,
    class_environment,
)
from rustray._runtime.client.session import Session, current_or_none
from rustray._runtime.client.setup_steps import with_setup
from rustray._runtime.console.cells import program_name
from rustray._runtime.console.output import output_of
from rustray._runtime.maps.driver.card import MapBar, MapCard
from rustray._runtime.maps.driver.cell_reuse import CachedCell, CellReuse
from rustray._runtime.maps.driver.earlier_values import UNKNOWN_NOTEBOOK
from rustray._runtime.maps.driver.inputs import FIRST_INPUTS, MAX_CHUNK, InputChunk, Inputs
from rustray._runtime.maps.driver.lookup import Lookup
from rustray._runtime.maps.driver.options import MapOptions
from rustray._runtime.maps.driver.reuse import Reuse
from rustray._runtime.maps.driver.shared_inputs import note_shared_inputs
from rustray._runtime.maps.file_access import file_access, works_in_copy
from rustray._runtime.maps.history.messages import Destination, NewHashes, Saved
from rustray._runtime.maps.history.resume import StoreAccess, in_local_store
from rustray._runtime.maps.history.segments import saved_addresses
from rustray._runtime.maps.job.shell import MapJob
from rustray._runtime.maps.limits import ASYNC_CONCURRENCY, CallRules
from rustray._runtime.maps.random_numbers import SeededSnapshot, Splitter
from rustray._runtime.maps.records import (
    Advice,
    Chunk,
    KeptInputs,
    Layout,
    MapRequest,
    Origin,
    Report,
    Status,
    decode,
    refs_in,
)
from rustray._runtime.maps.results import MapResults
from rustray._runtime.maps.state import MapState
from rustray._runtime.maps.tracker import Conclusion
from rustray._runtime.maps.worker.batch import BatchRunner
from rustray._runtime.maps.worker.shared import Build
from rustray._storage.durable.runs import RunStore, series_of

LARGE_RESULT_BYTES = 16 << 20
"""When the user drops results of this size, the driver returns its free memory to the system."""
REPORT_S = 0.25
"""The driver waits at most this long for the next report, and then updates the card."""
FETCHED_TOGETHER = 256
"""The most outcomes that are copied from a cell server at once. They are in memory together."""
AHEAD_BYTES = 256 << 20
"""An iterator is read at most this far ahead, unless workers would be idle. Its items may not all fit into memory."""
NO_INPUTS = "The map has no inputs. If they are files of another machine, list them in a task."
HIDDEN_COLUMN = 'As in `apply`, `group.name` is the key of the group. For the column, write group["name"].'
TERMINATE_S = 10.0
"""After SIGTERM, a map has this long to save its run."""
SAME_NUMBERS = (
    "Several inputs, or the methods of their class, use the same random generator. So elements may draw the same "
    "numbers. Use the generator in the mapped function, or give each input its own one, such as rng.spawn(n)."
)
OVERLAPPING_NUMBERS = (
    "Async elements overlap, so their random numbers would depend on their timing. Create a generator in each element, "
    "such as random.Random(x) for the input x."
)
_running: WeakSet[MapRun] = WeakSet()
background_maps: WeakSet[MapState] = WeakSet()
"""The background maps for which `%rustray get` has not waited yet."""


class Owner(Protocol):
    """The driver's interface to the owner of a map's tasks: a `MapJob`, or in a notebook a proxy of the cell server."""

    def add(self, chunk: Chunk) -> None: ...
    def report(self, received: int, timeout: float) -> Report: ...
    def stop(self) -> Stopped: ...
    def conclude(self, conclusion: Conclusion) -> None: ...
    def describe(self, description: NewHashes) -> bool: ...
    def settle(self, is_success: bool) -> Saved: ...
    def drop_results(self) -> None: ...


def _return_memory_after(state: MapState, session: Session) -> None:
    """Return the memory of large results to the system when the user has dropped them."""
    ticks = session.on_tick

    def return_memory() -> None:
        ticks.remove(return_memory)
        return_free_memory()

    # The values are freed only after the finalizer has run, so the memory is returned in the next tick.
    finalize(state, ticks.append, return_memory).atexit = False


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _is_small(taken: PackedSnapshot) -> bool:
    """Return whether a snapshot can go with each batch.

    Workers keep it, so it must contain no refs and no `per_worker` values.
    """
    return len(taken.packed.pickle) < LARGE_CODE_BYTES and not (taken.packed.refs or taken.recipes)


def _async_options(name: str, options: TaskOptions, seed: int | None) -> TaskOptions:
    """Add the default concurrency of an async map. Refuse the options that cannot work if elements overlap."""
    if seed is not None:
        raise OptionError(f"{name} cannot use the option seed. {OVERLAPPING_NUMBERS}")
    if options.max_calls:
        raise OptionError(
            f"{name} cannot use max_calls, because async elements share their worker. Remove it."
        )
    return dataclasses.replace(options, max_concurrency=options.max_concurrency or ASYNC_CONCURRENCY)


def own_job(session: Session, request: MapRequest, state: MapState) -> Owner:
    """Start a job in this process, so that the driver is the owner of the map's tasks."""

    def show(notice: Notice, name: str, task: Task | None) -> None:
        if (sink := output_of(session).sink) is not None:
            if isinstance(notice, Printed) and notice.element is not None:
                name = state.add_output(notice)
            sink(notice, name, task)

    return MapJob(session, request, show, lambda: None, keeps=False)


@dataclass(frozen=True)
class Work:
    """The function or cell that each element runs.

    Attributes
    ----------
    subject
        The code, variables and settings that resume and the cache compare.
    shared, cell
        For a function, `shared` is the function and `cell` is None. For a cell, they are its variables and its code.
    build
        Creates the function for one element from the worker's copy of `shared`.
    content
        The hash of the user's code, under which its run times are remembered, or None.
    continues_generators
        Whether a cell without `--map` uses the driver's random generators themselves, instead of streams from them.
    cached_cell
        The details for the cache. Only a cell with `--cache` and without `--map` has them.
    """

    subject: Subject
    shared: object
    build: Build
    content: bytes | None
    cell: CodeType | None = None
    continues_generators: bool = False
    cached_cell: CachedCell | None = None


def _listed_program(session: Session) -> str:
    """Return the name of this script or notebook for the list of runs, or "" for a map inside a task."""
    if session.is_worker:
        return ""
    return os.path.basename(this_program().file) or program_name()


def _destination(work: Work, *, is_on_server: bool) -> Destination:
    """Return where the run is saved. Its series is found by its name, or by its code if the name identifies nothing."""
    name: object = work.subject.name
    if not work.subject.is_resumable:
        name = work.content
    store = None
    if not is_on_server:
        store = RunStore.here()
    return Destination(store, series_of(this_program().id, name), notebook_id(), PROCESS_ID)


class _Setting(NamedTuple):
    """The facts about a map that both the look-up of saved values and the request to the owner need.

    `environment` and `process_context` describe the processes of its tasks. With `is_copy`, the tasks may work in
    copies of the driver's folder.
    """

    work: Work
    options: TaskOptions
    map_options: MapOptions
    rules: CallRules
    environment: ClassEnvironment
    process_context: Changes
    is_copy: bool
    destination: Destination


class MapReader:
    """Collects the results of a map from its owner, and shows the progress.

    `MapRun` adds the sending of inputs. A new kernel that attaches a map uses this class without it.
    """

    def __init__(self, state: MapState, owner: Owner, card: MapCard | MapBar) -> None:
        self.state = state
        self._owner = owner
        self._card = card
        state.cancel = owner.stop

    def _show(self) -> None:
        self._card.update()

    def follow_in_thread(self) -> None:
        """Collect the results of a background map in a new thread."""

        def follow() -> None:
            try:
                self._follow()
            except Exception as error:  # `MapResults.wait` raises it
                self.state.problem = error
                self.state.notes[f"{type(error).__name__}: {error}"] = None
                self._stop()
            finally:
                self._end(self.state.problem)

        if self.state.layout.kind.shows_elements and self.state.report.status is Status.RUNNING:
            background_maps.add(self.state)
        threading.Thread(target=follow, name="rustray-map-results", daemon=True).start()

    def _follow(self) -> None:
        while self.state.report.status is Status.RUNNING:
            self.receive(0.0 if self._feed() else REPORT_S)

    def _feed(self) -> bool:
        """Send more inputs if the owner needs them. Return whether the next call may have more to send at once."""
        return False

    def receive(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for the owner's next report, and add it to the state."""
        report = self._owner.report(len(self.state.order), timeout)
        for piece in report.pieces[:FETCHED_TOGETHER]:
            if isinstance(piece.outcome, ObjectRef):
                fetch(piece.outcome)
        if (session := current_or_none()) is not None:
            session.project.wait()
        self._take(report)
        self.state.report = dataclasses.replace(report, pieces=())
        if report.status is Status.RUNNING:
            self._show()

    def _take(self, report: Report) -> None:
        for piece in report.pieces:
            self.state.add_piece(piece, decode(piece.outcome))

    def _stop(self) -> str:
        """Stop the map, and collect the finished elements. Return a sentence about the stop for the user."""
        try:
            stopped = self._owner.stop()
            self.receive(0.0)
        except RustRayError as error:
            return f"{self.state.layout.name} could not be stopped: {error}"
        return self.state.layout.kind.stop_text(self.state.layout.name, stopped)

    def _settle(self) -> Saved:
        """Notify the owner that this driver has all results, so that it saves or removes the run. Return its report."""
        state = self.state
        # With these statuses, the job is still running or is out of reach. It then saves the run by itself.
        if state.report.status not in (Status.RUNNING, Status.LEFT):
            with contextlib.suppress(RustRayError):
                saved = self._owner.settle(state.is_success)
                state.notes |= dict.fromkeys(saved.notes)
                return saved
        return Saved()

    def _end(self, problem: BaseException | None) -> None:
        """Finish the map in the driver. `problem` is the driver's error that has ended the map, or None."""
        self._settle()
        self._conclude(problem)

    def _conclude(self, problem: BaseException | None) -> None:
        """Mark the state as ended, complete the entry in the list of runs, and show the last progress."""
        state = self.state
        if state.report.status is Status.RUNNING:
            session = current_or_none()
            status = Status.LOST if session is not None and session.link.lost_node else Status.STOPPED
            state.report = dataclasses.replace(state.report, status=status, batches=0)
        if state.result_bytes >= LARGE_RESULT_BYTES and (session := current_or_none()):
            _return_memory_after(state, session)
        if not state.errors:
            state.repeat = None
        elif kernel_shell() is not None and (session := current_or_none()):
            session.unraised = MapResults(state)._first_error()
        if state.layout.kind.shows_elements and (problem or state.errors or state.notes):
            # Naming an input runs the user's `__repr__`. If that fails, the list of runs keeps the owner's description.
            with contextlib.suppress(Exception):
                self._owner.conclude(Conclusion.of(state, problem))
        with state.changed:  # the last line appears before a waiting thread continues
            state.end()
            self._show()


class MapRun(MapReader):
    """One map or cell in the driver. It takes the snapshot, sends the inputs without a value, and collects the results.

    Parameters
    ----------
    start_owner
        Starts the job, in this process or in the cell server, and returns its `Owner`.
    keep
        Stores large variables and inputs in the cell server, if the driver is behind a gateway. Otherwise None.
    card
        The card of a cell without `--map`, which already has its state. A map creates its own card or bar.
    quiet_s
        The seconds after which the card appears. A failure or a note shows it earlier.
    saved_runs
        Calls a function on the machine where the owner saves its runs.

    Raises
    ------
    SerializationError
        The shared variables cannot be pickled.
    """

    def __init__(
        self,
        session: Session,
        start_owner: Callable[[Session, MapRequest, MapState], Owner],
        work: Work,
        inputs: Inputs,
        layout: Layout,
        options: TaskOptions,
        *,
        map_options: MapOptions,
        keep: Keep | None,
        card: MapCard | None = None,
        quiet_s: float = 0.0,
        is_async: bool = False,
        saved_runs: StoreAccess = in_local_store,
    ) -> None:
        if is_async:
            options = _async_options(layout.name, options, map_options.seed)
        self._is_async = is_async
        self._quiet_s: float | None = quiet_s
        self._session = session
        self._block = map_options.block
        self._keep = keep
        self._is_terminated = False
        state = self.state = card.state if card else MapState(layout, time.time())
        state.keeps_stored = not self._block
        self._take_inputs(inputs)
        self._unchecked: Work | None = work  # until its variables are compared with the first inputs
        environment = class_environment(session, options.runtime_env, start_owner is not own_job)
        taken = self._take_snapshot(work)
        setting = _Setting(
            work=work,
            options=options,
            map_options=map_options,
            rules=CallRules(is_async, map_options.max_rate, map_options.retry_delay),
            environment=environment,
            process_context=changed_process_context(session),
            is_copy=works_in_copy(session, options),
            # Only a cell server behind a gateway needs `keep`.
            destination=_destination(work, is_on_server=keep is not None),
        )
        self._reuse: Reuse | None = None
        if layout.kind.is_saved or work.cached_cell:
            self._reuse = self._open_reuse(setting, inputs, saved_runs)
        request = self._request(setting, taken, id=card.id if card else uuid.uuid4().hex)
        self._id = request.id
        self._store = setting.destination.store
        if card is None and kernel_shell() is not None and not session.is_worker:
            card = MapCard(state, request.id)
        _running.add(self)
        owner = start_owner(session, request, state)
        super().__init__(state, owner, card or MapBar(state, session, self._block))

    def _take_inputs(self, inputs: Inputs) -> None:
        state = self.state
        self._inputs: Inputs | None = inputs
        state.index = inputs.index
        if inputs.hides_column:
            state.notes[Advice(HIDDEN_COLUMN)] = None
        state.add_inputs(inputs.shown)
        # The encoded inputs of unfinished elements for which the results have only a description. A failure needs them.
        self._large: dict[int, object] = {}
        self._input_bytes = 0.0
        self._unsent: list[Chunk] = []

    def _title_of_code(self, work: Work) -> str:
        return "variables of the cell" if work.cell else f"function {self.state.layout.name}"

    def _take_snapshot(self, work: Work) -> PackedSnapshot:
        """Pickle the function or the variables of the cell, and draw a seed from each of their random generators."""
        taken = self._session.code.take(
            work.shared, self._title_of_code(work), cell=work.cell, keep=self._keep
        )
        self._splitter = Splitter(self._block, work.continues_generators)
        self._definitions: set[object] = set(taken.classes)
        self._added: SeededSnapshot | None = None
        self._split(taken)
        return taken

    def _open_reuse(self, setting: _Setting, inputs: Inputs, saved_runs: StoreAccess) -> Reuse:
        """Prepare the look-up of saved values. Raises OptionError and ResumeError."""
        access = file_access(
            self._session,
            setting.options,
            setting.environment,
            setting.process_context,
            is_copy=setting.is_copy,
        )
        # Resume needs the variables as they were at the start. We can hash them later only if none of the user's code
        # runs in the meantime: neither an iterator, nor the main thread.
        can_defer_hashing = self._block and inputs.total is not None and _is_main_thread()
        subject = setting.work.subject
        open_reuse: Callable[..., Reuse] = Reuse
        if (cell := setting.work.cached_cell) is not None:
            open_reuse = partial(CellReuse, cell)
            subject = dataclasses.replace(subject, name=cell.name)
            can_defer_hashing = False  # one call of the cell server does all
        reuse = open_reuse(
            Lookup(subject, setting.options, self.state, self._splitter, access=access, store=saved_runs),
            resume=setting.map_options.resume,
            uses_cache=setting.options.cache,
            series=setting.destination.series,
            is_copy=setting.is_copy,
            is_blocking=self._block,
            can_defer_hashing=can_defer_hashing,
            calls_service=setting.rules.calls_service,
        )
        inputs.describe = reuse.describe
        return reuse

    def _request(self, setting: _Setting, taken: PackedSnapshot, id: str) -> MapRequest:
        """Pickle the function of the tasks, and return the request for their owner."""
        session = self._session
        layout = self.state.layout
        work = setting.work
        options = setting.options
        # Resume may have replaced the seeds since the snapshot.
        shared = self._split(taken)
        in_code: SeededSnapshot | None = shared
        in_batches = None
        if _is_small(taken) and layout.kind.has_several_tasks and not self._is_async:
            in_code, in_batches = None, shared
        runner = BatchRunner(
            id=id if _running else (work.content or b"").hex(),
            name=layout.name,
            shared=in_code,
            build=work.build,
            cell=work.cell,
            settings=dict(work.subject.settings),
            seed=setting.map_options.seed,
            with_torch="torch" in sys.modules,
            kind=layout.kind,
            is_cached=options.cache,
            has_rate=setting.rules.max_rate is not None,
            is_copy=setting.is_copy,
        )
        function = LimitedCalls(runner, options.max_calls) if options.max_calls else runner
        code = with_setup(session, serialize_code(function, self._title_of_code(work)), self._keep)
        return MapRequest(
            id,
            layout,
            code,
            options,
            work.content,
            setting.environment,
            process_context=setting.process_context,
            cell_names=dict(cell_names),
            destination=setting.destination,
            observer=session.tasks.observer,
            recipes=taken.recipes,
            rules=setting.rules,
            keeps_stored=self.state.keeps_stored,
            program=_listed_program(session),
            shared=in_batches,
        )

    def run(self) -> None:
        """Run the map, or only start it. Errors of the driver, such as an interrupt, get the attribute `results`."""
        state = self.state
        try:
            self._show()
            if not self._block:
                # Send all inputs now if they have a length, because the user's next lines may change them.
                while state.layout.expected is not None and self._feed():
                    pass
                return self.follow_in_thread()
            with self._saving_at_sigterm():
                self._follow()
        except BaseException as error:
            try:
                if isinstance(error, KeyboardInterrupt) and self._session.backend.is_native and is_restart():
                    state.report = dataclasses.replace(state.report, status=Status.LEFT)
                    error.add_note(
                        f"{state.layout.name} continues; %rustray attach shows it in the next kernel"
                    )
                elif not self._session.link.lost_node:
                    error.add_note(self._stop())
            finally:
                self._end(error)
                if state.layout.kind.shows_elements:
                    if lines := [*state.error_details(), *filter(None, [state.resume_hint])]:
                        error.add_note("\n".join(lines))
                    error.results = MapResults(state)._as_list()  # type: ignore[attr-defined]
            raise
        state.is_cut_short = state.report.status is Status.STOPPED
        self._end(None)

    def _show(self) -> None:
        """Update the card. A quick map shows it only for a failure, a note or reused values."""
        state = self.state
        if self._quiet_s is None:
            self._card.update()
            return
        has_reused = state.done > state.counts[Origin.COMPUTED] and self._quiet_s < math.inf
        is_unsuccessful = state.errors or (state.has_ended and not state.is_success)
        if state.elapsed_s >= self._quiet_s or has_reused or is_unsuccessful or state.sentences():
            self._quiet_s = None
            self._card.display()

    @contextlib.contextmanager
    def _saving_at_sigterm(self) -> Iterator[None]:
        """Let SIGTERM end the driver only after `_take` has saved the run. Slurm ends a job in this way."""

        def on_signal(_number: int, _frame: object) -> None:
            # The handler may have interrupted a save, so it cannot save itself.
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
            self._is_terminated = True
            threading.Timer(TERMINATE_S, os.kill, (os.getpid(), signal.SIGTERM)).start()

        is_ours = self._reuse and not self._session.is_worker and _is_main_thread()
        is_free = signal.getsignal(signal.SIGTERM) == signal.SIG_DFL
        try:
            with signal_handlers({signal.SIGTERM: on_signal} if is_ours and is_free else {}):
                yield
        finally:
            self._end_if_terminated()

    def _end_if_terminated(self) -> None:
        if self._is_terminated and self._reuse is not None:
            self._reuse.save(self._owner.describe)
            signal.raise_signal(signal.SIGTERM)

    def _next_count(self, inputs: Inputs) -> int:
        """Return how many inputs to read now."""
        largest = self._reuse.chunk_size if self._reuse else MAX_CHUNK
        is_read_lazily = inputs.expected is None or (inputs.total is None and self._block)
        if not is_read_lazily:
            return largest
        state = self.state
        ahead = state.report.space
        if inputs.expected is not None:
            # Inputs with a length are sent early, so that the map survives a restart of the kernel.
            ahead = max(ahead, inputs.expected + 1)
        ahead = min(ahead, int(AHEAD_BYTES / (self._input_bytes + 1)))
        # However large the inputs are, each worker needs some.
        ahead = max(ahead, (state.report.window + 1) * inputs.group)
        # Held elements, such as those that wait for a retry, do not keep the workers busy.
        unfinished = inputs.count - state.done - len(state.errors) - state.report.held
        return min(largest, ahead - unfinished)

    def _feed(self) -> bool:
        inputs = self._inputs
        state = self.state
        if inputs is None:
            return False
        count = self._next_count(inputs)
        if count <= 0:
            return False
        first = inputs.count
        with noted_code as definitions:
            read = inputs.read(self._session, count, state.layout.name, self._keep)
        self._check_first_inputs([*read.values[:FIRST_INPUTS], *inputs.originals])
        if inputs.repeats.found:
            state.notes[SAME_NUMBERS] = None
        if inputs.total is None:
            state.add_inputs(read.shown)
            self._input_bytes = read.size / max(1, len(read.values))
            self._large |= {index: read.items[index - first] for index in read.unkept}
        # This may add random generators, on which the look-up depends.
        added = self._addition(definitions, read)
        indices = range(first, inputs.count)
        if self._reuse is None:
            chunk = Chunk(read.labels, [], indices, read.items, read.is_plain)
        else:
            notes_before = len(state.notes)
            chunk = self._reuse.chunk(indices, read)
            if len(state.notes) > notes_before:  # the reason for a miss appears before its elements run
                self._show()
        chunk.added = added
        chunk.source = read.source
        chunk.is_last = inputs.is_exhausted
        if chunk.is_last:
            self._inputs = None
            if not inputs.count:
                state.notes[Advice(NO_INPUTS)] = None
        self._unsent.append(chunk)
        # A ResumeError must come before anything runs. Only an iterator cannot wait, because it may have no end.
        may_be_refused = self._reuse is not None and self._reuse.has_earlier_values
        if chunk.is_last or inputs.total is None or not may_be_refused:
            while self._unsent:
                self._owner.add(self._unsent.pop(0))
        return not chunk.is_last

    def _check_first_inputs(self, values: list[object]) -> None:
        if (work := self._unchecked) is not None:
            self._unchecked = None
            note_shared_inputs(values, subject=work.subject, cell=work.cell)

    def _split(self, taken: PackedSnapshot) -> SeededSnapshot:
        """Add the seeds to a snapshot. Raises OptionError if an async map uses a random generator."""
        if taken.generators and self._is_async:
            kind = class_name(type(taken.generators[0]))
            raise OptionError(
                f"{self.state.layout.name} uses a random generator ({kind}). {OVERLAPPING_NUMBERS}"
            )
        return self._splitter.split(taken)

    def _addition(self, definitions: set[object], read: InputChunk) -> SeededSnapshot | None:
        """Return a snapshot for the code of local modules in all inputs so far, such as their classes, or None."""
        if not read.is_plain:
            for ref in refs_in(read.items):
                definitions.update(definitions_of(ref))
        if not definitions <= self._definitions:
            self._definitions |= definitions
            taken = self._session.code.take(
                list(self._definitions), "the code in the inputs", keep=self._keep
            )
            self._added = self._split(taken)
        return self._added

    def _take(self, report: Report) -> None:
        state = self.state
        pieces = [(piece, decode(piece.outcome)) for piece in report.pieces]
        if self._reuse is not None:
            self._reuse.add(pieces)
        for piece, outcome in pieces:
            state.add_piece(piece, outcome)
            self._splitter.drawn.update(*outcome.drawn.values())
            if outcome.generator_states:
                self._splitter.continue_from(outcome.generator_states)
            if self._large:
                self._release_inputs(piece.indices)
        if self._reuse is not None and report.status is Status.RUNNING:
            self._reuse.describe_due(self._owner.describe)
        self._end_if_terminated()

    def _release_inputs(self, indices: Sequence[int]) -> None:
        """Drop the large inputs of ended elements. The results keep the input of a failed element."""
        state = self.state
        for index in indices:
            item = self._large.pop(index, None)
            if item is not None and index in state.errors and isinstance(state.inputs, KeptInputs):
                with contextlib.suppress(RustRayError):  # the element has failed with this error
                    state.inputs[index] = decode(item)

    def _end(self, problem: BaseException | None) -> None:
        state = self.state
        try:
            if self._reuse is not None:
                self._reuse.end(self._owner.describe)
            saved = self._settle()
            if self._reuse is not None and saved.files is not None:
                self._reuse.show_files(saved.files)
            if self._reuse is not None and state.is_success:
                self._reuse.note_success()
            is_unfinished = state.done and not state.is_success and state.report.status is not Status.LEFT
            if self._reuse and is_unfinished and state.layout.kind.is_saved:
                self._add_resume_hint(self._reuse, saved.can_resume)
            if self._block and state.report.status is not Status.LEFT:
                self._owner.drop_results()
        finally:
            _running.discard(self)
            # Free the inputs and the variables, because a traceback may keep this object alive.
            self._inputs = self._added = self._reuse = self._unchecked = None
            self._large = {}
            self._unsent = []
            self._splitter.end()
            self._conclude(problem)

    def _count_saved(self, store: RunStore) -> int:
        """Return how many values resume will find on the disk. A lost owner cannot report this."""
        # The run may not have copied the values of its earlier attempts yet.
        saved = self.state.done - self.state.counts[Origin.COMPUTED]
        with contextlib.suppress(OSError):
            if (stored := store.find(self._id)) is not None:
                saved = max(saved, saved_addresses(stored.folder).total())
        return saved

    def _add_resume_hint(self, reuse: Reuse, can_resume: bool) -> None:
        """Write the last lines of the error: how to resume the map, and where the finished values are."""
        state = self.state
        subject = reuse.subject
        where = "The attribute `results` of this error has"
        if names := state.layout.outputs[1:]:
            where = f"{', '.join(names)} {'have' if len(names) > 1 else 'has'}"
        elif state.layout.is_cell:
            where = f"rustray_cells[{state.layout.name!r}] has"
        option = "--resume" if state.layout.is_cell else "resume=True"
        lines = []
        if self._session.link.lost_node:
            if self._store is None:  # the lost node was a gateway
                lines.append("The map continues in the cluster. To follow it again: %rustray attach")
                if names:
                    lines.append(f"That keeps existing variables, so first run: del {', '.join(names)}")
            elif subject.is_resumable:
                saved = self._count_saved(self._store)
                can_resume = saved > 0
                lines.append(f"{counted(saved, 'value')} {'is' if saved == 1 else 'are'} saved.")
        if can_resume and subject.is_resumable:
            lines.append(f"To compute only the rest, run it again with {option}.")
            if reuse.allows_repair:
                lines[-1] += " You may edit the code first."
            if this_program().kernel and not subject.is_named:
                lines.append(UNKNOWN_NOTEBOOK)
        lines.append(f"{where} the {counted(state.done, 'finished value')}.")
        state.resume_hint = "\n".join(lines)
