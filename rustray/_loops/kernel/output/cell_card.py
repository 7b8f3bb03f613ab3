"""The one card of a cell with several executions: a line for each site, and then the progress of the latest execution.

A card for each execution would be simpler. But a nest may have thousands, and the notebook saves each card.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
import uuid
from collections.abc import Callable
from html import escape

from rustray._base.errors import RustRayError
from rustray._base.model.runs import CellPart
from rustray._base.text import counted, short_duration
from rustray._base.text.hidden_names import with_user_names
from rustray._integrations.ipykernel import is_console
from rustray._loops.kernel.notes.idle_cpus import GAIN
from rustray._maps import progress
from rustray._maps.driver.card import NEWS_S, MapCard
from rustray._maps.loops.kind import loop_of
from rustray._maps.records import Origin
from rustray._maps.state import MapState
from rustray._runtime.console import cells

MANY_EXECUTIONS = 10
MEASURED_S = 5.0
"""A site is judged after both limits, so that the start of the workers counts little."""


@dataclasses.dataclass
class SiteTotals:
    """The sums of the ended executions of a site. `work_s` is the time of the computed iterations."""

    executions: int = 0
    done: int = 0
    computed: int = 0
    elapsed_s: float = 0.0
    work_s: float = 0.0

    def add(self, state: MapState) -> None:
        self.executions += 1
        self.done += state.done
        self.computed += state.counts[Origin.COMPUTED]
        self.elapsed_s += state.elapsed_s
        self.work_s += state.report.usage.work_s if state.report.usage else 0.0

    def __str__(self) -> str:
        reused = f", {self.done - self.computed:,} reused" if self.done > self.computed else ""
        counts = f"{counted(self.executions, 'execution')}, {counted(self.done, 'iteration')} done"
        return f"{counts}{reused}, {short_duration(self.elapsed_s)}"


class CellCards:
    """Creates the cards for one run of a cell."""

    def __init__(self) -> None:
        self._card: CellCard | None = None
        self._id = uuid.uuid4().hex
        self._advised: set[str] = set()

    def next_part(self) -> CellPart:
        """Return the place of the execution that is about to begin."""
        if self._card is None:
            return CellPart(self._id, number=1)
        state = self._card.state
        _cell, number, done, seconds = loop_of(state).part
        return CellPart(self._id, number + 1, done + state.done, seconds + time.time() - state.started)

    def new(self, state: MapState) -> MapCard:
        id = uuid.uuid4().hex
        if not loop_of(state).is_part:
            return MapCard(state, id)
        if self._card is None:
            self._card = CellCard(state, id)
        else:
            self._card.follow(state, id)
        return self._card

    def add_planning(self, seconds: float) -> None:
        """Count the time before the run of the latest execution. The proof for a refit may take longer than the run."""
        if self._card is not None:
            self._card.add_time(seconds)

    def lack_of_gain(self, count_cpus: Callable[[], float]) -> str:
        """Return, once for each site, why its executions gain no time. Call this after each of them."""
        if self._card is None or (title := loop_of(self._card.state).title) in self._advised:
            return ""
        totals = self._card.totals()[title]
        if (
            totals.executions < MANY_EXECUTIONS
            or totals.elapsed_s < MEASURED_S
            or totals.computed < totals.done
        ):
            return ""
        self._advised.add(title)
        if totals.work_s < totals.elapsed_s:
            return f"The executions of {title} are too short: starting them takes longer than their work."
        with contextlib.suppress(RustRayError):  # the loss of the head must not end the cell
            inputs = totals.done / totals.executions
            if GAIN * inputs <= min(totals.executions, count_cpus()):
                return f"The executions of {title} have only {inputs:.0f} inputs, and leave CPUs idle."
        return ""

    def close(self) -> None:
        card, self._card = self._card, None
        if card is not None:
            card.close()


class CellCard(MapCard):
    """Shows one execution after another, and sends at most one update in `NEWS_S`."""

    def __init__(self, state: MapState, id: str) -> None:
        super().__init__(state, id)
        self._sites: dict[str, SiteTotals] = {}
        self._earlier_notes: dict[str, None] = {}
        self._timer: threading.Timer | None = None  # it sends an update that had to wait
        self._is_closed = False

    def follow(self, state: MapState, id: str) -> None:
        """Show the next execution, and add the previous one to the sums."""
        self._sites = self.totals()
        self._earlier_notes = dict.fromkeys([*self._earlier_notes, *progress.sentences(self.state)])
        self.state, self.id = state, id

    def add_time(self, seconds: float) -> None:
        self._sites.setdefault(loop_of(self.state).title, SiteTotals()).elapsed_s += seconds

    def totals(self) -> dict[str, SiteTotals]:
        """Return the sums for each site, with the latest execution."""
        title = loop_of(self.state).title
        totals = dataclasses.replace(self._sites.get(title, SiteTotals()))
        totals.add(self.state)
        return self._sites | {title: totals}

    def _line(self) -> str:
        return super()._line() + loop_of(self.state).outer_text

    def _notes(self) -> list[str]:
        present = progress.sentences(self.state)
        earlier = [note for note in self._earlier_notes if note not in present]
        return [*earlier[: progress.MAX_NOTES], *super()._notes()]

    def display(self) -> None:
        if not self._shown:
            super().display()
            return
        if not is_console():
            self.state.set_card_cell(cells.running_cell())
        self._publish()

    def _publish(self) -> None:
        pause_s = self._shown + NEWS_S - time.monotonic()
        if pause_s <= 0 or self._is_closed:
            super()._publish()
        elif self._timer is None or not self._timer.is_alive():
            self._timer = threading.Timer(pause_s, super()._publish)
            self._timer.start()

    def _print_end(self) -> None:
        if self._is_closed:
            super()._print_end()

    def close(self) -> None:
        self._is_closed = True
        if self._timer is not None:
            self._timer.cancel()
            self._timer.join()
        if self._shown:
            self._publish()

    def _site_lines(self) -> list[str]:
        return [f"{title}: {totals}" for title, totals in self.totals().items()]

    def __repr__(self) -> str:
        return with_user_names("\n".join([*self._site_lines(), super().__repr__()]))

    def _repr_html_(self) -> str:
        lines = "".join(f"<div><small>{escape(line)}</small></div>" for line in self._site_lines())
        return with_user_names(lines + super()._repr_html_())
