"""Runs a `%%remote` cell for the kernel: waits for it, gets its results or stops it. Also defines `rustray_cells`.

Before a restart, the front end interrupts the kernel, exactly as the stop button does (`shutdown_kernel` of
jupyter_client). So after an interrupt, a run first waits for a moment to see whether a restart follows. If it does, the
cell continues for the next kernel.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections import UserDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from rustray.api import core
from rustray.client.cancellation import Stopped
from rustray.client.losses import grouped_failures
from rustray.client.objects import ObjectRef
from rustray.console import cells
from rustray.errors import GetTimeoutError, RustRayError, TaskCancelledError, TaskError
from rustray.integrations.ipykernel import is_ending, is_restarting, kernel_shell
from rustray.notebook.cell_card import FAILED, STOPPED, TIMED_OUT, CellCard, CellState
from rustray.notebook.cell_client import CellClient, result_of
from rustray.notebook.cell_server import CellOutcome, Rows
from rustray.notebook.cell_task import CellRequest, Sent
from rustray.notebook.worker_cell import PickledValue

if TYPE_CHECKING:
    from IPython.lib.pretty import RepresentationPrinter

STOP_S = 4.0
"""How long to wait for the cell server to stop a cell, in seconds. This takes up to two seconds."""
SHOWN_S = 2.0
"""Maximum number of seconds to wait for the remaining output of a stopped cell."""
RESTART_S = 0.25
"""How long after an interrupt the request for a restart can arrive, in seconds."""
CHECK_EVERY_S = 0.01
"""The time between two checks for such a request, in seconds."""
FIRST_STATE_S = 0.3
"""Maximum number of seconds that a new card waits for the state of its cell."""
CARD_S = 2.0
"""A cell without output for this many seconds gets a progress card. A card would disturb the output of other cells."""


class CellRun:
    """Runs one cell. Use it as a context manager.

    An interrupt in the `with` block stops the submitted tasks, unless the kernel restarts. The `__notes__` of the
    KeyboardInterrupt describe what was stopped.

    Parameters
    ----------
    card: the progress card of the cell. None: a card appears if the cell prints nothing for CARD_S.

    Attributes
    ----------
    partial: the values of a `--map` in which some elements failed or were stopped, with exceptions for these elements.
        The raised error has this list in its attribute `results`.
    variables: the variables of `-o` that a failed or stopped cell still has. For `--map`, they are lists with
        exceptions, like `partial`.
    """

    def __init__(self, client: CellClient, request: CellRequest, card: CellCard | None) -> None:
        self._client = client
        self._request = request
        self._card = card
        self._sent = False
        self._last_output = _LastOutput()
        self._continues = False
        """Whether the cell continues for the next kernel."""
        self._end: ObjectRef[CellOutcome] | None = None
        self.partial: list[object] | None = None
        self.variables: dict[str, object] = {}

    def __enter__(self) -> CellRun:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        interrupted = isinstance(error, KeyboardInterrupt)
        if interrupted:
            error.add_note(self._stop_cell())  # type: ignore[union-attr]
        if error is not None:
            if self.partial is not None:
                error.results = self.partial  # type: ignore[attr-defined]
            if (note := self._describe_remaining()) is not None:
                error.add_note(note)
        if self._card is not None and self._card.state.ended is None and error is not None:
            if not interrupted or self._end is None:
                status = STOPPED if interrupted else FAILED
                self._finish_card(dataclasses.replace(self._card.state, status=status, ended=time.time()))
        if self._end is not None and not self._continues and self._client.session.ended is None:
            self._client.server.delivered.remote(self._request.cell)
        self._request = self._request.without_values()  # a traceback keeps this object

    def _describe_remaining(self) -> str | None:
        """Return a sentence about the values that a failed or stopped cell still has."""
        names = ", ".join(self.variables)
        if self._request.elements is None:
            return f"The notebook has the last values of these variables: {names}." if names else None
        if self.partial is None and not names:
            return None
        where = names or f"{CELLS}[{self._request.name!r}]"
        verb = "contain" if len(self.variables) > 1 else "contains"
        return f"{where} {verb} the values of the finished elements, and an exception for each other element."

    # -- running ---------------------------------------------------------------------------------------

    def start(self) -> Rows:
        """Start a background cell, which has a card, and return its refs."""
        request, client, card = self._request, self._client, self._card
        assert card is not None
        self._sent = True
        client.cards.show(card)
        rows = client.submit(request)
        client.follow(request.cell, request.name, named=request.elements is not None)
        return rows

    def results(self) -> list[list[object]]:
        """Run a cell and wait for it. Return rows of values, after all output has arrived."""
        request = self._request.without_values()
        self._sent = True  # an interrupt in the next line may come after the message was sent
        self._end = self._client.run(self._request, self._last_output.note)
        if self._card is not None:
            self._client.cards.show(self._card)
        else:
            self._wait_without_card()
        state, sent = result_of(self._end)
        cells.CellOutput.show_due(math.inf)  # report suppressed output above the value
        self._finish_card(state)
        rows = self._open_rows(sent)
        if state.status == TIMED_OUT:
            raise GetTimeoutError(
                f"%%remote --timeout: {request.name} was stopped after {request.timeout:g} s."
            )
        return self._all_of(rows)

    def _wait_without_card(self) -> None:
        """Wait until the cell has ended. If it prints nothing for CARD_S, show its card and return."""
        assert self._end is not None
        started = time.time()
        while (left := self._last_output.time + CARD_S - time.monotonic()) > 0:
            if core.wait([self._end], timeout=left)[0]:
                return
        cell = self._request.cell
        state = CellState(cell, self._request.name, started=started)
        with contextlib.suppress(RustRayError):
            states = self._client.server.states.remote([cell])
            state = core.get(states, timeout=FIRST_STATE_S).get(cell, state)
        self._card = CellCard(state)
        self._card.display()
        self._client.cards.show(self._card)

    def _open_rows(self, rows: list[list[Sent | None]]) -> list[list[object]]:
        """Return the results of each task, with a `_Missing` for each result that does not exist.

        If a task has failed or was stopped, set `partial` and `variables`.
        """
        opened = [[self._open(one) for one in row] for row in rows]
        if not any(isinstance(row[0], _Missing) for row in opened):
            return opened
        is_loop = self._request.elements is not None
        values, *columns = [list(column) for column in zip(*opened, strict=True)]
        for name, column in zip(self._request.wanted, columns, strict=True):
            if not all(isinstance(one, _Missing) for one in column):
                self.variables[name] = _with_errors(column) if is_loop else column[0]
        if is_loop and not all(isinstance(one, _Missing) for one in values):
            self.partial = _with_errors(values)
        return opened

    def _open(self, sent: Sent | None) -> object:
        if sent is None:
            when = "" if self._request.elements is None else " before this element had finished"
            return _Missing(TaskCancelledError(f"{self._request.name} was stopped{when}."))
        try:
            return open_result(sent)
        except RustRayError as error:
            return _Missing(error)

    def _all_of(self, rows: list[list[object]]) -> list[list[object]]:
        """Return the results of all tasks. If some results are missing, raise the first error."""
        missing = {n: one.error for n, row in enumerate(rows) for one in row if isinstance(one, _Missing)}
        if missing:
            first = next(iter(missing.values()))
            if self._request.elements is not None:
                failures = [(position, _line(error)) for position, error in missing.items()]
                first.add_note(grouped_failures(len(rows), failures, "element"))
            raise first
        return rows

    def _finish_card(self, state: CellState) -> None:
        if self._card is not None:
            self._client.cards.hide(self._request.cell)
            self._card.update(state)

    # -- stopping --------------------------------------------------------------------------------------

    def _stop_cell(self) -> str:
        """Stop the cell, and return a description. A second interrupt skips the wait for a restart."""
        name, cell, total = self._request.name, self._request.cell, self._request.total
        if not self._sent:
            return f"{name} had not started"
        pressed = time.monotonic()
        until = pressed + RESTART_S
        while True:
            try:
                if _is_restart(until):
                    self._continues = True
                    return f"{name} continues; %rustray attach shows it in the next kernel"
                stopping = self._client.server.stop.remote(cell, total, time.monotonic() - pressed)
            except KeyboardInterrupt:
                until = 0.0
                continue
            except RustRayError as error:
                return f"{name} could not be stopped: {error}"
            return f"{name}{self._outcome(stopping)}"

    def _outcome(self, stopping: ObjectRef, is_first_try: bool = True) -> str:
        """Wait for the answer of the cell server, and describe it. Only a second interrupt ends the wait."""
        try:
            stopped: Stopped = core.get(stopping, timeout=STOP_S)
            if self._end is not None and core.wait([self._end], timeout=SHOWN_S)[0]:
                state, rows = core.get(self._end)
                self._finish_card(state)
                self._open_rows(rows)
                cells.CellOutput.show_due(math.inf)  # report suppressed output above the error
        except GetTimeoutError:
            return " is being stopped"
        except KeyboardInterrupt:
            return self._outcome(stopping, False) if is_first_try else " is being stopped"
        except RustRayError as error:
            return f" could not be stopped: {error}"
        return f": {stopped}"


class _LastOutput:
    """The time of a cell's last output, or of its start, in monotonic seconds.

    The output handler holds a reference to this object, so it must not refer to the cell.
    """

    def __init__(self) -> None:
        self.note()

    def note(self) -> None:
        self.time = time.monotonic()


def _is_restart(until: float) -> bool:
    """Return whether the kernel is about to restart. Wait for the request until this monotonic time."""
    while kernel_shell() is not None and not is_ending() and time.monotonic() < until:
        time.sleep(CHECK_EVERY_S)
    return is_restarting()


@dataclass(frozen=True)
class _Missing:
    """Stands for a result that does not exist."""

    error: RustRayError


def _with_errors(results: list[object]) -> list[object]:
    return [result.error if isinstance(result, _Missing) else result for result in results]


def open_result(sent: Sent) -> object:
    return sent.open() if isinstance(sent, PickledValue) else core.get(sent)


def _line(error: Exception) -> str:
    """Describe an error in one line, for example "ValueError: no"."""
    cause = error.cause if isinstance(error, TaskError) and error.cause is not None else error
    return f"{type(cause).__name__}: {cause}".partition("\n")[0]


CELLS = "rustray_cells"
"""The name of the notebook variable."""
MAX_NAMED_CELLS = 100
"""The maximum number of cells. The oldest are removed first."""


class NamedCells(UserDict[str, Any]):
    """The results of cells by name.

    The result of a background cell is a ref. The result of a cell with `--name` is its value. For `--map` it is a list,
    with an exception for each failed element.
    """

    def __setitem__(self, name: str, given: object) -> None:
        self.data.pop(name, None)
        self.data[name] = given
        while len(self.data) > MAX_NAMED_CELLS:
            del self.data[next(iter(self.data))]

    def __getitem__(self, name: str) -> Any:
        if name not in self.data:
            raise KeyError(
                f"There is no result of a cell named {name!r}. Either the cell has not run, or its last run failed or "
                "was stopped."
            )
        return self.data[name]


def named_cells(space: dict[str, object]) -> NamedCells:
    """Return the notebook's `rustray_cells` from its variables. It is created if necessary."""
    results = space.get(CELLS)
    if not isinstance(results, NamedCells):
        results = space[CELLS] = NamedCells()
    return results


SHOWN = 3
"""Maximum number of refs of a list that are shown."""


class NoValues(list[None]):
    """The values of a loop without results. A notebook shows nothing, as for any cell without a value."""

    def _ipython_display_(self) -> None:
        pass


class LoopRefs(list[ObjectRef]):
    """The refs of a background loop. A notebook shows the first ones and their number."""

    def _repr_pretty_(self, printer: RepresentationPrinter, cycle: bool) -> None:
        shown = ", ".join(map(repr, self[:SHOWN]))
        printer.text(f"[{shown}]" if len(self) <= SHOWN else f"[{shown}, …] ({len(self):,} refs)")
