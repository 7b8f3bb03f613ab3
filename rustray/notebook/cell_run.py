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
from typing import Any

from rustray.api import core
from rustray.client.cancellation import Stopped
from rustray.client.objects import ObjectRef
from rustray.console import cells
from rustray.errors import GetTimeoutError, RustRayError, TaskCancelledError
from rustray.integrations.ipykernel import is_restart
from rustray.maps.sent_variables import Sent, open_sent
from rustray.notebook.cell_card import FAILED, STOPPED, TIMED_OUT, CellCard, CellState
from rustray.notebook.cell_client import CellClient, result_of
from rustray.notebook.cell_server import CellOutcome
from rustray.notebook.cell_task import CellRequest

STOP_S = 4.0
"""How long to wait for the cell server to stop a cell, in seconds. This takes up to two seconds."""
SHOWN_S = 2.0
"""Maximum number of seconds to wait for the remaining output of a stopped cell."""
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
    variables: the variables of `-o` that a failed or stopped cell still has.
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
        self.variables: dict[str, object] = {}

    def __enter__(self) -> CellRun:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        interrupted = isinstance(error, KeyboardInterrupt)
        if interrupted:
            error.add_note(self._stop_cell())  # type: ignore[union-attr]
        if error is not None and self.variables:
            error.add_note(
                f"The notebook has the last values of these variables: {', '.join(self.variables)}."
            )
        if self._card is not None and self._card.state.ended is None and error is not None:
            if not interrupted or self._end is None:
                status = STOPPED if interrupted else FAILED
                self._finish_card(dataclasses.replace(self._card.state, status=status, ended=time.time()))
        if self._end is not None and not self._continues and self._client.session.ended is None:
            self._client.server.delivered.remote(self._request.cell)
        self._request = self._request.without_values()  # a traceback keeps this object

    # -- running ---------------------------------------------------------------------------------------

    def start(self) -> list[ObjectRef]:
        """Start a background cell, which has a card, and return its refs."""
        request, client, card = self._request, self._client, self._card
        assert card is not None
        self._sent = True
        client.cards.show(card)
        refs = client.submit(request)
        client.follow(request.cell, request.name, named=False)
        return refs

    def results(self) -> list[object]:
        """Run a cell and wait for it. Return its value and the variables of `-o`, after all output has arrived."""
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
        results = self._open_all(sent)
        if state.status == TIMED_OUT:
            raise GetTimeoutError(
                f"%%remote --timeout: {request.name} was stopped after {request.timeout:g} s."
            )
        for result in results:
            if isinstance(result, _Missing):
                raise result.error
        return results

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

    def _open_all(self, sent: list[Sent | None]) -> list[object]:
        """Return the results, with a `_Missing` for each one that does not exist. After a failure, set `variables`."""
        results = [self._open(one) for one in sent]
        if isinstance(results[0], _Missing):
            pairs = zip(self._request.wanted, results[1:], strict=True)
            self.variables = {name: value for name, value in pairs if not isinstance(value, _Missing)}
        return results

    def _open(self, sent: Sent | None) -> object:
        if sent is None:
            return _Missing(TaskCancelledError(f"{self._request.name} was stopped."))
        try:
            return open_sent(sent)
        except RustRayError as error:
            return _Missing(error)

    def _finish_card(self, state: CellState) -> None:
        if self._card is not None:
            self._client.cards.hide(self._request.cell)
            self._card.update(state)

    # -- stopping --------------------------------------------------------------------------------------

    def _stop_cell(self) -> str:
        """Stop the cell, and return a description. A second interrupt skips the wait for a restart."""
        name, cell = self._request.name, self._request.cell
        if not self._sent:
            return f"{name} had not started"
        pressed = time.monotonic()
        if is_restart():
            self._continues = True
            return f"{name} continues; %rustray attach shows it in the next kernel"
        while True:
            try:
                stopping = self._client.server.stop.remote(cell, time.monotonic() - pressed)
            except KeyboardInterrupt:
                continue
            except RustRayError as error:
                return f"{name} could not be stopped: {error}"
            return f"{name}{self._outcome(stopping)}"

    def _outcome(self, stopping: ObjectRef, is_first_try: bool = True) -> str:
        """Wait for the answer of the cell server, and describe it. Only a second interrupt ends the wait."""
        try:
            stopped: Stopped = core.get(stopping, timeout=STOP_S)
            if self._end is not None and core.wait([self._end], timeout=SHOWN_S)[0]:
                state, sent = core.get(self._end)
                self._finish_card(state)
                self._open_all(sent)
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


@dataclass(frozen=True)
class _Missing:
    """Stands for a result that does not exist."""

    error: RustRayError


CELLS = "rustray_cells"
"""The name of the notebook variable."""
MAX_NAMED_CELLS = 100
"""The maximum number of cells. The oldest are removed first."""


class NamedCells(UserDict[str, Any]):
    """The results of cells by name.

    The result of a background cell is a ref. The result of a cell with `--name` is its value. A cell with `--map` has
    its `MapResults` in both cases.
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
