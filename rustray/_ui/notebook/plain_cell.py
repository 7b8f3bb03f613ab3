"""`%%remote` without `--map`: a map with one element. Only this differs from other maps:

1. The value and the variables of `-o` are results of the task itself. So `-b` can return their refs, a failed cell
   still has some of them, and the error is the user's own. Without `-o`, see the package `variables`.
2. One call of the cell server starts the cell and returns its results, because most cells are quick.
3. The card has no counts, and a cell that is quick or prints has no card.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import sys
import time
import uuid
from typing import TYPE_CHECKING, Any

from rustray._base.errors import GetTimeoutError, RustRayError, TaskCancelledError
from rustray._base.model.options import TaskOptions
from rustray._runtime.api import core
from rustray._runtime.cells import map_owner
from rustray._runtime.cells.cell_client import ANSWER_S, cell_client, result_of
from rustray._runtime.cells.cell_server import CellEnd
from rustray._runtime.cells.variables.random_states import STATES_NAME, read_states
from rustray._runtime.cells.variables.records import BACKGROUND_OUTPUTS, IMPORTED_NAME, OUTPUTS
from rustray._runtime.cells.worker_cell import PlainCell, ReturningCell
from rustray._runtime.cells.workspace_cell import WorkspaceCell
from rustray._runtime.client.cancellation import Stopped
from rustray._runtime.client.objects import ObjectRef
from rustray._runtime.client.session import Session
from rustray._runtime.console.cells import CellOutput
from rustray._runtime.maps.driver.inputs import Inputs
from rustray._runtime.maps.driver.options import MapOptions
from rustray._runtime.maps.driver.run import MapRun, Work
from rustray._runtime.maps.kinds import PLAIN_CELL
from rustray._runtime.maps.records import Chunk, Layout, MapRequest, Ranks, Report, Status, decode
from rustray._runtime.maps.state import MapState
from rustray._runtime.workspaces.job import stop_patiently
from rustray._ui.notebook.cell_card import CellCard
from rustray._ui.notebook.map_cell import Cell, CellOptions
from rustray._ui.notebook.named_cells import named_cells
from rustray._ui.notebook.variables import arrival
from rustray._ui.notebook.variables.background import BackgroundCell
from rustray._ui.notebook.variables.left_behind import left_behind

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

LARGE_BYTES = 50 << 20
"""If the variables of a cell are larger, a card shows that they are being sent."""
_LIBRARIES = frozenset({"anndata", "numpy", "pandas", "polars", "pyarrow", "torch", "xarray"})
"""The libraries whose values can be large. For other classes, reading the size may run the user's code."""


def run_cell(
    shell: InteractiveShell, session: Session, cell: Cell, options: CellOptions, ranks: Ranks | None
) -> object:
    """Run the cell, assign its variables, and return its value. With `-b`, only start it."""
    if not cell.returns_variables or options.get("background"):
        return _run(shell, session, cell, options, ranks)
    cell.variables[STATES_NAME] = read_states()
    modules = (
        name
        for entry in cell.code.leading_imports
        for name in (entry.module, f"{entry.module}.{entry.member}")
    )
    cell.variables[IMPORTED_NAME] = [name for name in modules if name in sys.modules]
    try:
        return _run(shell, session, cell, options, ranks)
    except BaseException:
        left_behind(shell.user_ns).note_failed(cell.name, cell.code.binds)
        raise


def _run(
    shell: InteractiveShell, session: Session, cell: Cell, options: CellOptions, ranks: Ranks | None
) -> object:
    name = cell.name
    wanted = cell.wanted
    block = not options.pop("background", False)
    timeout = options.pop("timeout", None)
    task_options = TaskOptions.build({**options, "name": name})
    has_default_cpus = ranks is None and "num_cpus" not in options
    if block and has_default_cpus:
        task_options = task_options.updated({"_processes_on_node": 1})
    if not cell.returns_variables:
        outputs = wanted
    elif block:
        outputs = OUTPUTS
    else:
        outputs = BACKGROUND_OUTPUTS
    received = list(cell.variables)
    state = MapState(Layout(name, 1, (), ("value", *outputs), expected=1, kind=PLAIN_CELL), time.time())
    card = CellCard(state, uuid.uuid4().hex)
    card.has_one_cpu = has_default_cpus and not block and session.backend.is_native
    card.expected = cell.code.binds | cell.code.targets.edited
    if block and sum(map(_size, cell.variables.values())) < LARGE_BYTES:
        card.quiet_since = time.monotonic()
    owner = _Owner(session, card, timeout, block, ranks)
    try:
        card.is_sending = True
        card.display()
        run = MapRun(
            session,
            owner.start,
            _work(cell, ranks, block),
            Inputs([None]),
            state.layout,
            task_options,
            map_options=MapOptions(block=block),
            keep=map_owner.uploader(session),
            card=card,
        )
        # If this run fails, the value of an earlier run must not remain under this name.
        named_cells(shell.user_ns).pop(name, None)
        left_behind(shell.user_ns).remove_background(name)
        run.run()
    except BaseException as error:
        if isinstance(error, Exception):
            state.problem = error
        card.close(Status.STOPPED)
        _assign(shell, wanted, owner.load(len(wanted))[0], error)
        raise
    finally:
        cell.variables.clear()  # the traceback of a failed cell keeps this frame
    if not block:
        named_cells(shell.user_ns)[name] = owner.refs[0]
        if cell.returns_variables:
            waiting = BackgroundCell(name, state, owner.refs, owner.drop_results, card.expected)
            waiting.remember(shell.user_ns, received)
        else:
            waiting = BackgroundCell(name, state, owner.refs[:1])
            shell.user_ns.update(zip(wanted, owner.refs[1:], strict=True))
        left_behind(shell.user_ns).add_background(waiting)
        owner.refs = []
        return None
    if cell.returns_variables and state.done and state.report.status is Status.DONE:
        return _receive(shell, name, owner.take_results())
    values, failure = owner.load(len(wanted))
    if state.report.status is Status.TIMED_OUT:
        failure = GetTimeoutError(f"%%remote --timeout: {name} was stopped after {timeout:g} s.")
    elif failure is None and not values:
        failure = TaskCancelledError(" ".join([f"{name} was stopped.", *state.sentences()]))
    _assign(shell, wanted, values, failure)
    if failure is not None:
        del values
        raise failure
    return values[0]


def _work(cell: Cell, ranks: Ranks | None, block: bool) -> Work:
    identity = f"the cell {cell.name}"
    if ranks is not None:
        return cell.work(identity, WorkspaceCell, block)
    if cell.returns_variables:
        work = cell.work(identity, ReturningCell, block, cell.code.targets)
        return dataclasses.replace(work, continues_generators=block)
    return cell.work(identity, PlainCell, block)


def _receive(shell: InteractiveShell, cell: str, results: list[object]) -> object:
    """Assign the variables of a `ReturningCell` that has succeeded, and return its value."""
    value, encoded, stored = results
    returned = _loaded(encoded)
    variables = arrival.receive(shell, cell, returned, stored)
    if returned.value_name in variables:
        return variables[returned.value_name]
    try:
        return _loaded(value)
    except RustRayError as error:
        error.add_note(
            "The cell has finished, and has returned its variables. Only its last value is missing."
        )
        raise


def _loaded(result: object) -> Any:
    if type(result) is ObjectRef:
        return core.get(result)
    return decode(result)


def _assign(
    shell: InteractiveShell, wanted: tuple[str, ...], values: dict[int, object], error: BaseException | None
) -> None:
    """Assign the variables of `-o`. As after a local cell, these include what a failed cell has assigned."""
    variables = {name: values[position] for position, name in enumerate(wanted, 1) if position in values}
    shell.user_ns.update(variables)
    if error is not None and variables:
        error.add_note(f"The notebook has the last values of these variables: {', '.join(variables)}.")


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
    """

    def __init__(
        self, session: Session, card: CellCard, timeout: float | None, block: bool, ranks: Ranks | None
    ) -> None:
        super().__init__(cell_client(session), card.id, card.state)
        self._card = card
        self._timeout = timeout
        self._block = block
        self._ranks = ranks
        self._results: list[object] = []
        self._query: ObjectRef[Report] | None = None
        self._progress = Report()
        self.refs: list[ObjectRef] = []
        self._client.cards.add(card)

    def start(self, _session: Session, request: MapRequest, _state: MapState) -> _Owner:
        self._request = dataclasses.replace(request, ranks=self._ranks)
        self._card.is_sending = False
        return self

    def add(self, chunk: Chunk) -> None:
        client = self._client
        request = self._request
        assert request is not None
        self._request = None  # it has the variables
        if self._block:
            self._output = [client.run(request, chunk, self._timeout, self._card.note_output)]
        else:
            self.refs = client.submit(request, chunk, self._timeout)
            self._card.value = self.refs[0]
            self._output = [client.follow(self._id, request.layout.name, None)]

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
        else:
            stopped = super().stop()
        core.wait(self._output, timeout=map_owner.OUTPUT_S)
        return stopped

    def take_results(self) -> list[object]:
        """Return the results of a blocking cell, each as an `Item` or a ref."""
        results = self._results
        self._results = []
        self._output = []  # a traceback keeps this object
        return results

    def load(self, count: int) -> tuple[dict[int, object], RustRayError | None]:
        """Return the value and `count` variables by their positions, and the error of the first missing one."""
        results = self.take_results()[: 1 + count]
        state = self._card.state
        firsts = state.values[0] if state.done and count else range(len(results))
        values: dict[int, object] = {}
        failure = None
        for position, (first, result) in enumerate(zip(firsts, results, strict=False)):
            try:
                if first in values:
                    values[position] = values[first]
                else:
                    values[position] = _loaded(result)
            except RustRayError as error:
                failure = failure or error
        return values, failure
