"""The state of a `%%remote` cell, and the card that shows it.

A saved notebook may be opened long after its kernel has stopped. So the card of a running cell shows the time of its
last update.
"""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from html import escape

from rustray.console import cells
from rustray.console.bars import laid_out
from rustray.integrations.ipykernel import kernel_shell
from rustray.text import clock, colours, short_duration, time_left

RUNNING, DONE, FAILED, STOPPED, TIMED_OUT = "running", "done", "failed", "stopped", "timed out"
SENDING = "sending variables"
"""The kernel is sending the variables of the cell."""
LEFT, LOST = "left running", "connection lost"
"""The last known status of a cell if its kernel or its cell server has stopped."""

MAX_ERROR = 80
"""The maximum length of an error message on a card."""


@dataclass(frozen=True)
class CellState:
    """The state of a cell.

    Parameters
    ----------
    cell: the id of this run. name: the name that the user sees.
    status: SENDING, RUNNING, DONE, FAILED, STOPPED, TIMED_OUT, LEFT or LOST.
    running: whether its task has a worker.
    started, ended: in seconds since the epoch. `ended` is None while the cell runs.
    wanted: the variables of `-o`.
    mapped: whether it is a map, which has its own state and card (`rustray.maps`).
    has_results: whether the cell server still has its results.
    ends: the expected end in seconds since the epoch, or None. States that differ only in this value are equal, because
        it changes all the time.
    failure: the error of its task, for example "ValueError: no".
    place: the line that a long cell is running, or "".
    """

    cell: str
    name: str
    status: str = RUNNING
    running: bool = False
    started: float = field(default_factory=time.time)
    ended: float | None = None
    wanted: tuple[str, ...] = ()
    mapped: bool = False
    has_results: bool = True
    ends: float | None = field(default=None, compare=False)
    failure: str = ""
    place: str = field(default="", compare=False)

    def text(self, now: float) -> str:
        """Describe the state in one line, without the name of the cell."""
        seconds = max(0.0, (self.ended or now) - self.started)
        duration = short_duration(seconds)
        error = self.failure if len(self.failure) <= MAX_ERROR else self.failure[: MAX_ERROR - 1] + "…"
        reason = f": {error}" if self.status == FAILED and error else ""
        left = time_left(None if self.ends is None else self.ends - now)
        left = left and f", {left}"
        place = self.place and f", at {self.place}"
        is_running = self.status == RUNNING
        if self.status == SENDING:
            return "sending variables to the cluster"
        if self.status == LEFT:
            reason = ", %rustray attach shows it"
        if is_running:
            return f"{'running' if self.running else 'waiting for a worker'} for {duration}{left}{place}"
        return f"{self.status} after {duration}{reason}"


_COLOURS = {
    RUNNING: colours.RUNNING,
    LEFT: colours.RUNNING,
    DONE: colours.DONE,
    STOPPED: colours.CANCELLED,
    LOST: colours.WAITING,
}


class CellCard:
    """The progress card of one cell.

    If an earlier kernel has run the cell, the card also shows its start and its variables.
    """

    def __init__(self, state: CellState, label: str = "", from_before: bool = False) -> None:
        self.state = state
        self._label = label or state.name
        self._details = ""
        if from_before:
            variables = f"; variables: {', '.join(state.wanted)}" if state.wanted else ""
            self._details = f"started {clock(state.started)}{variables}"
        # This id belongs to the cell. So a card of an earlier kernel in the same front end is updated too.
        self._display_id = f"rustray-{state.cell}"
        self.is_shown = False
        self._from_before = from_before
        self._metadata: dict[str, object] = {}
        self._parent: Mapping[str, object] | None = None
        """For a cell of an earlier kernel, the request of the notebook cell that has attached it."""
        self._lock = threading.Lock()

    def __repr__(self) -> str:
        return f"{self._label}: {self.state.text(time.time())}{self._as_of()}{self._details and f'; {self._details}'}"

    def _repr_html_(self) -> str:
        state = self.state
        dot = f'<span style="color:{_COLOURS.get(state.status, colours.FAILED)}">&#9679;</span>'
        as_of = f'<small style="opacity:.6;white-space:nowrap">{self._as_of()}</small>'
        return laid_out(
            f"{dot} <b>{escape(self._label)}</b> <span>{escape(state.text(time.time()))}</span>{as_of}",
            self._details and f'<small style="margin-left:1.2em">{escape(self._details)}</small>',
        )

    def _as_of(self) -> str:
        return f" (as of {clock(time.time())})" if self.state.status == RUNNING else ""

    def display(self) -> None:
        from IPython.display import display

        self._metadata = cells.card_metadata(self._display_id)
        self.is_shown = True
        if self._from_before and (shell := kernel_shell()) is not None:
            self._parent = shell.get_parent()
        display(self, display_id=self._display_id, metadata=self._metadata)

    def update(self, state: CellState) -> None:
        """Show a new state. Any thread can call this.

        After the final state, older states are ignored. They can arrive late, because two threads query the states of
        cells.
        """
        with self._lock:
            if self.state.ended is not None and state.ended is None:
                return
            self.state = state
            shell = kernel_shell()
            if shell is None or not self.is_shown:
                return  # a terminal cannot change printed text
            content = {
                "data": {"text/plain": repr(self), "text/html": self._repr_html_()},
                "metadata": self._metadata,
                "transient": {"display_id": self._display_id},
            }
            # Front ends find the card by its id. Clients without a front end only listen to the running cell.
            # Such clients do not restart kernels, so the updates of an attached cell stay out of later cells.
            cells.publish(
                shell, self._parent or shell.get_parent(), "update_display_data", json.dumps(content)
            )
