"""`%%remote` without `--map`: a map with one element. Only this differs from other maps:

1. The value and the variables are results of the task itself. So `-b` can return their refs, a failed cell still has
   its variables, and the error is the user's own. The package `variables` has the rules for their return.
2. One call of the cell server starts the cell and returns its results, because most cells are quick.
3. The card has no counts, and a cell that is quick or prints has no card.
4. It is saved only with `--cache`: see `cached_cell`.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import sys
import time
import uuid
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from rustray._base.errors import GetTimeoutError, RustRayError, TaskCancelledError
from rustray._base.model.ids import NO_NODE, node_of
from rustray._base.model.options import TaskOptions
from rustray._base.wire.messages.tasks import CodeEnded, Notice, Printed
from rustray._runtime.api import core
from rustray._runtime.cells import map_owner
from rustray._runtime.cells.cell_client import ANSWER_S, cell_client, result_of
from rustray._runtime.cells.cell_server import CellEnd
from rustray._runtime.cells.variables.buffers import NEW_SOURCES
from rustray._runtime.cells.variables.random_states import STATES_NAME, read_states
from rustray._runtime.cells.variables.records import (
    BACKGROUND,
    IMPORTED_NAME,
    CacheRules,
    Returned,
    ReturnRules,
    result_names,
    waiting_in,
)
from rustray._runtime.cells.worker_cell import VALUE_NAME, ReturningCell
from rustray._runtime.cells.workspace_cell import WorkspaceCell
from rustray._runtime.client.cancellation import CELL_INTERRUPT_S, Stopped
from rustray._runtime.client.objects import ObjectRef
from rustray._runtime.client.session import Session
from rustray._runtime.console.cells import CellOutput
from rustray._runtime.maps.driver.inputs import Inputs
from rustray._runtime.maps.driver.options import MapOptions
from rustray._runtime.maps.driver.run import MapRun, Work
from rustray._runtime.maps.kinds import PLAIN_CELL
from rustray._runtime.maps.records import Chunk, Layout, MapRequest, Ranks, Report, Status
from rustray._runtime.maps.state import MapState
from rustray._runtime.workspaces.job import stop_patiently
from rustray._ui.notebook import cached_cell
from rustray._ui.notebook.cell_card import CellCard
from rustray._ui.notebook.map_cell import Cell, CellOptions
from rustray._ui.notebook.named_cells import named_cells
from rustray._ui.notebook.variables import arrival
from rustray._ui.notebook.variables.background import BackgroundCell
from rustray._ui.notebook.variables.slow_steps import SlowStep, preformatted
from rustray._ui.notebook.variables.waiting import waiting_table

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

LARGE_BYTES = 50 << 20
"""If the variables of a cell are larger, a card shows that they are being sent."""
REMOTE_BYTES = 100_000_000
"""The most that a cell sends from another node without being asked. The link to the notebook may be slow."""
STOP_NOTE_S = 0.5
SLOW_STOP = (
    f"Waiting for {{}} to end and to return its variables. Its code is killed {CELL_INTERRUPT_S:g} s after the "
    "interrupt. To give up the variables, stop it again."
)
_LIBRARIES = frozenset({"anndata", "numpy", "pandas", "polars", "pyarrow", "torch", "xarray"})
"""The libraries whose values can be large. For other classes, reading the size may run the user's code."""


def run_cell(
    shell: InteractiveShell,
    session: Session,
    cell: Cell,
    options: CellOptions,
    ranks: Ranks | None,
    *,
    is_repeat: bool,
) -> object:
    """Run the cell, assign its variables, and return its value. With `-b`, only start it.

    A cell that `is_repeat` runs again for a debugger, and returns no variables.
    """
    name = cell.name
    block = not options.pop("background", False)
    timeout = options.pop("timeout", None)
    map_options = cached_cell.take_map_options(shell, cast("dict[str, Any]", options), block=block)
    task_options = TaskOptions.build({**options, "name": name})
    has_default_cpus = ranks is None and "num_cpus" not in options
    if block and has_default_cpus:
        task_options = task_options.updated({"_processes_on_node": 1})
    received = [*cell.variables, *(name for entry in waiting_in(cell.variables) for name in entry.names)]
    if ranks is None:
        rules = _return_rules(session, cell, is_repeat=is_repeat)
        outputs = result_names(is_background=not block, new_sources=rules.new_sources)
        if task_options.cache:
            cache_rules = CacheRules(map_options.ignore.names, map_owner.cache_entry_limit(session))
            rules = rules._replace(cache=cache_rules)
            cached_cell.sort_variables(cell)
        work = _returning_work(cell, rules, map_options, is_repeat=is_repeat)
        if task_options.cache:
            cache_name = cached_cell.cache_name(shell, cell, is_named="name" in options)
            work = cached_cell.with_cache(work, cell, cache_name, block=block)
    else:
        outputs = cell.wanted
        work = cell.work(f"the cell {name}", WorkspaceCell, block)
    state = MapState(
        Layout(name, 1, (), ("value", *outputs), expected=1, kind=PLAIN_CELL, first_line=cell.first_line),
        time.time(),
    )
    card = CellCard(state, uuid.uuid4().hex)
    card.has_one_cpu = has_default_cpus and not block and session.backend.is_native
    card.shows_sentences = task_options.cache and not block
    card.expected = frozenset(cell.wanted) or cell.code.binds | cell.code.targets.edited
    if block and sum(map(_size, cell.variables.values())) < LARGE_BYTES:
        card.quiet_since = time.monotonic()
    with SlowStep() as slow_return:
        owner = _Owner(session, card, timeout, block, ranks, slow_return)
        if task_options.cache and block:
            owner.cache_notes = cached_cell.CacheNotes(state)
        receive = partial(_receive_from_workspace, shell, cell.wanted)
        if ranks is None:
            receive = partial(_receive, shell, cell, state, is_repeat=is_repeat)
        try:
            card.is_sending = True
            card.display()
            run = MapRun(
                session,
                owner.start,
                work,
                Inputs([None]),
                state.layout,
                task_options,
                map_options=map_options,
                keep=map_owner.uploader(session),
                card=card,
                saved_runs=map_owner.saved_runs_of(session),
            )
            # If this run fails, the value of an earlier run must not remain under this name.
            named_cells(shell.user_ns).pop(name, None)
            waiting_table(shell.user_ns).remove_background(name)
            run.run()
        except BaseException as error:
            if isinstance(error, Exception):
                state.problem = error
            card.close(Status.STOPPED)
            if block:
                receive(owner.take_results(), error)
            raise
        finally:
            cell.variables.clear()  # the traceback of a failed cell keeps this frame
            del work
        if not block:
            _leave_in_background(shell, cell, owner, received)
            return None
        owner.print_cache_notes()
        results = owner.take_results()
        failure = _failure(state, results, timeout)
        value = receive(results, failure)
    if failure is not None:
        del results
        raise failure
    return value


def _return_rules(session: Session, cell: Cell, *, is_repeat: bool) -> ReturnRules:
    only = cell.wanted or None
    if is_repeat:
        only = ()
    free = arrival.free_memory()
    rules = ReturnRules(
        cell.code.targets,
        only,
        node=NO_NODE,
        free_bytes=free,
        remote_bytes=min(free, REMOTE_BYTES),
        new_sources=1,  # an engine copies all results anyway, and each further one costs time there
    )
    if session.backend.is_native:
        return rules._replace(node=node_of(session.client), new_sources=NEW_SOURCES)
    return rules


def _returning_work(cell: Cell, rules: ReturnRules, map_options: MapOptions, *, is_repeat: bool) -> Work:
    block = map_options.block
    if block:
        cell.variables[STATES_NAME] = read_states()
        modules = (
            name
            for entry in cell.code.leading_imports
            for name in (entry.module, f"{entry.module}.{entry.member}")
        )
        cell.variables[IMPORTED_NAME] = [name for name in modules if name in sys.modules]
    work = cell.work(
        f"the cell {cell.name}",
        ReturningCell,
        block,
        rules,
        depends_on=map_options.depends_on,
        ignore=map_options.ignore,
        is_cached=rules.cache is not None,
    )
    return dataclasses.replace(work, continues_generators=block and not is_repeat)


def _leave_in_background(shell: InteractiveShell, cell: Cell, owner: _Owner, received: list[str]) -> None:
    card = owner.card
    named_cells(shell.user_ns)[cell.name] = owner.refs[0]
    if BACKGROUND in card.state.layout.outputs:
        waiting = BackgroundCell(cell.name, card.state, owner.refs, owner.drop_results, card.expected)
        waiting.remember(shell.user_ns, received)
        waiting.on_removed = card.forget_variables
    else:  # the variables of a workspace
        waiting = BackgroundCell(cell.name, card.state, owner.refs[:1])
        shell.user_ns.update(zip(cell.wanted, owner.refs[1:], strict=True))
    waiting_table(shell.user_ns).add_background(waiting)
    owner.refs = []


def _failure(state: MapState, results: list[object], timeout: float | None) -> RustRayError | None:
    """Return the error of a cell that has ended without an interrupt of the kernel, or None after a success."""
    name = state.layout.name
    if state.report.status is Status.TIMED_OUT:
        return GetTimeoutError(f"%%remote --timeout: {name} was stopped after {timeout:g} s.")
    if state.done:
        return None
    if not results:
        return TaskCancelledError(" ".join([f"{name} was stopped.", *state.sentences()]))
    try:
        arrival.load_result(results[0])
    except RustRayError as error:
        return error
    return None


def _receive(
    shell: InteractiveShell,
    cell: Cell,
    state: MapState,
    results: list[object],
    failure: BaseException | None,
    *,
    is_repeat: bool,
) -> object:
    """Assign the variables of a `ReturningCell`. Return its value, unless it has ended with a `failure`."""
    try:
        returned = arrival.returned_by(state, results[1]) if results else None
    except KeyboardInterrupt as interrupt:  # the link may be slow
        interrupt.add_note(arrival.LOST.format(cell.name))
        raise
    if returned is None:
        if failure is not None and arrival.may_have_run(state):
            failure.add_note(arrival.LOST.format(cell.name))
            waiting_table(shell.user_ns).note_failed(cell.name, cell.code.binds)
        return None
    if is_repeat:
        returned = Returned()
    variables = arrival.receive(shell, cell.name, returned, results[2:])
    if failure is not None:
        return None
    if returned.value_name in variables:
        return variables[returned.value_name]
    try:
        return arrival.load_result(results[0])
    except RustRayError as error:
        error.add_note(
            "The cell has finished, and has returned its variables. Only its last value is missing."
        )
        raise


def _receive_from_workspace(
    shell: InteractiveShell, wanted: tuple[str, ...], results: list[object], failure: BaseException | None
) -> object:
    """Assign the variables of `-o`, and return the value of the cell. A failed cell may have only some of them."""
    values: dict[str, object] = {}
    errors = []
    for name, result in zip((VALUE_NAME, *wanted), results, strict=False):
        try:
            values[name] = arrival.load_result(result)
        except RustRayError as error:
            errors.append(error)
    value = values.pop(VALUE_NAME, None)
    shell.user_ns.update(values)
    if failure is None and errors:
        raise errors[0]
    return value


def _size(value: object) -> int:
    """Estimate the size of an array or table in bytes. `sys.getsizeof` takes seconds for a large DataFrame."""
    if type(value).__module__.partition(".")[0] not in _LIBRARIES:
        return 0
    size = getattr(value, "nbytes", None)
    count = getattr(value, "size", None)
    if isinstance(size, int):
        return size
    if isinstance(count, int):
        return 16 * count
    return 0


class _Owner(map_owner.ServerOwner):
    """Starts the cell together with its only input.

    Attributes
    ----------
    refs
        The results of a background cell.
    cache_notes
        Only for a blocking cell with `--cache`.
    """

    def __init__(
        self,
        session: Session,
        card: CellCard,
        timeout: float | None,
        block: bool,
        ranks: Ranks | None,
        slow_return: SlowStep,
    ) -> None:
        super().__init__(cell_client(session), card.id, card.state)
        self.card = card
        self._slow_return = slow_return
        self._timeout = timeout
        self._block = block
        self._ranks = ranks
        self._results: list[object] = []
        self._query: ObjectRef[Report] | None = None
        self._progress = Report()
        self.refs: list[ObjectRef] = []
        self.cache_notes: cached_cell.CacheNotes | None = None
        self._client.cards.add(card)

    def start(self, _session: Session, request: MapRequest, _state: MapState) -> _Owner:
        self._request = dataclasses.replace(request, ranks=self._ranks)
        self.card.is_sending = False
        return self

    def print_cache_notes(self) -> None:
        if self.cache_notes is not None:
            self.cache_notes.print_new()

    def add(self, chunk: Chunk) -> None:
        self.print_cache_notes()  # the reason for a miss appears before the cell runs
        client = self._client
        request = self._request
        assert request is not None
        self._request = None  # it has the variables
        if self._block:
            self._output = [client.run(request, chunk, self._timeout, self._on_notice)]
        else:
            self.refs = client.submit(request, chunk, self._timeout)
            self.card.value = self.refs[0]
            self._output = [client.follow(self._id, request.layout.name, None)]

    def _on_notice(self, notice: Notice) -> None:
        if isinstance(notice, Printed):
            self.card.note_output()
        elif isinstance(notice, CodeEnded) and notice.traceback:
            # The kernel raises the error only when it has the variables, and these may take minutes.
            text = f"{notice.traceback}\nReturning the variables of {self.card.state.layout.name} ..."
            self._slow_return.start(partial(preformatted, text))

    def report(self, received: int, timeout: float) -> Report:
        if not self._output:  # the cell was not sent
            return Report()
        if not self._block:
            return super().report(received, timeout)
        if not core.wait(self._output, timeout=timeout)[0]:
            if timeout:
                return self._poll()
            return self._progress
        end: CellEnd = result_of(self._output[0])
        CellOutput.show_due(math.inf)  # report suppressed output above the value
        self._results = end.results
        return dataclasses.replace(end.report, pieces=end.report.pieces[received:])

    def _poll(self) -> Report:
        """Return the last known state of the running cell. This does not wait, because the server may be starting."""
        if self._query is None or core.wait([self._query], timeout=0)[0]:
            # The query fails if it has overtaken a large cell.
            with contextlib.suppress(RustRayError):
                if self._query is not None and (report := core.get(self._query)).status is Status.RUNNING:
                    self._progress = dataclasses.replace(report, pieces=())
            self._query = self._client.server.report.remote(self._id, 0, 0.0)
        return self._progress

    def stop(self) -> Stopped:
        if self._ranks is not None and self._block:
            stopped = stop_patiently(
                stop=lambda: core.get(self._client.server.stop.remote(self._id), timeout=ANSWER_S),
                wait=lambda: result_of(self._output[0]).report,
            )
        elif self._block and self._output:
            stopped = stop_patiently(stop=super().stop, wait=self._wait_after_stop)
        else:
            stopped = super().stop()
        core.wait(self._output, timeout=map_owner.OUTPUT_S)
        return stopped

    def _wait_after_stop(self) -> Report:
        if not core.wait(self._output, timeout=STOP_NOTE_S)[0]:
            print(f"rustray: {SLOW_STOP.format(self.card.state.layout.name)}", file=sys.stderr)
        end: CellEnd = result_of(self._output[0])
        return end.report

    def take_results(self) -> list[object]:
        """Return the results of a blocking cell, each as an `Item` or a ref."""
        results = self._results
        self._results = []
        self._output = []  # a traceback keeps this object
        return results
