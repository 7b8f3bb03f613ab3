"""The one card of a cell with several executions: its state, a line for each site, and the latest execution.

A card for each execution would be simpler. But a nest may have thousands, and the notebook saves each card.
"""

import contextlib
import dataclasses
import threading
import time
import uuid
from collections.abc import Callable, Iterator

from rustray._base.errors import RustRayError
from rustray._base.model.runs import CellPart, RunState
from rustray._base.text import counted, short_duration, state_and_time
from rustray._base.text.hidden_names import with_user_names
from rustray._cells.cell_client import known_clients
from rustray._cells.nests.tracker import NestEnd
from rustray._client.session import Session
from rustray._console import cells
from rustray._console.bars import sentence_html
from rustray._integrations.ipykernel import is_console, is_restart, is_restarting
from rustray._maps import progress
from rustray._maps.driver.card import CLOCK_S, NEWS_S, YOUNG_S, MapCard
from rustray._maps.loops.kind import loop_of
from rustray._maps.records import Origin, Status
from rustray._maps.state import MapState
from rustray._maps.tracker import failures_of


@dataclasses.dataclass
class SiteTotals:
    """The sums of the ended executions of a site."""

    executions: int = 0
    done: int = 0
    computed: int = 0
    elapsed_s: float = 0.0

    def add(self, state: MapState) -> None:
        self.executions += 1
        self.done += state.done
        self.computed += state.counts[Origin.COMPUTED]
        self.elapsed_s += state.elapsed_s

    def __str__(self) -> str:
        reused = f", {self.done - self.computed:,} reused" if self.done > self.computed else ""
        counts = f"{counted(self.executions, 'execution')}, {counted(self.done, 'iteration')} done"
        return f"{counts}{reused}, {short_duration(self.elapsed_s)}"


class CellCards:
    """Creates the cards for one run of a cell, and reports the end of a nest."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._card: CellCard | None = None
        self._id = uuid.uuid4().hex

    def next_part(self) -> CellPart:
        """Return the place of the execution that is about to begin."""
        if self._card is None:
            return CellPart(self._id, number=1)
        state = self._card.state
        _cell, number, done, seconds = loop_of(state).part
        return CellPart(self._id, number + 1, done + state.done, seconds + time.monotonic() - state.began)

    def new(self, state: MapState) -> MapCard:
        id = uuid.uuid4().hex
        if not loop_of(state).part.cell:
            return MapCard(state, id)
        if self._card is None:
            self._card = CellCard(state, id, self._update)
        else:
            self._card.follow(state, id)
        return self._card

    @contextlib.contextmanager
    def running_cell(self) -> Iterator[None]:
        """Enter this block around all lines of the cell."""
        try:
            yield
        except BaseException as error:
            self._end(error)
            raise
        self._end(None)

    def _end(self, error: BaseException | None) -> None:
        card, self._card = self._card, None
        if card is None:
            return
        latest = card.state
        is_interrupt = not isinstance(error, Exception | None)
        outcome: RunState = "failed" if error else "done"
        if latest.report.status is Status.LOST:
            outcome = "lost"
        elif is_interrupt or latest.is_cut_short:
            outcome = "stopped"
        is_known = latest.has_failed and (
            latest.errors or latest.is_cut_short
        )  # its execution has reported it
        failures = [] if is_known else failures_of(error)
        if is_interrupt and (is_restarting() if latest.stopped else is_restart()):
            card.close(None)  # the cell server reports the loss of this kernel, after the last execution
            return
        try:
            card.last_preview = self._update((outcome, failures))
        finally:
            card.close(outcome)

    def _update(self, end: NestEnd | None = None) -> bytes:
        """See `CellServer.update_nest`. If the server is gone, the run is lost, and has no preview."""
        if self._session.ended is None and (clients := known_clients(self._session)):
            with contextlib.suppress(RustRayError):
                return clients[-1].update_nest(self._id, end)
        return b""


class CellCard(MapCard):
    """Shows one execution after another. A thread sends the updates, also while the outer lines run."""

    def __init__(self, state: MapState, id: str, read_preview: Callable[[], bytes]) -> None:
        super().__init__(state, id)
        self._began = state.began
        self._sites: dict[str, SiteTotals] = {}
        self._earlier_notes: dict[str, None] = {}
        self._outcome: RunState | None = None
        self.last_preview = b""
        self._read_preview = read_preview
        self._has_news = False
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._send_updates, name="rustray-nest-card", daemon=True)

    def follow(self, state: MapState, id: str) -> None:
        """Show the next execution, and add the previous one to the sums."""
        with self.state.changed:  # an update must not count it twice
            self._sites = self.totals()
            self._earlier_notes = dict.fromkeys([*self._earlier_notes, *progress.sentences(self.state)])
            self.state, self.id = state, id

    def totals(self) -> dict[str, SiteTotals]:
        """Return the sums for each site, with the latest execution."""
        title = loop_of(self.state).title
        totals = dataclasses.replace(self._sites.get(title, SiteTotals()))
        totals.add(self.state)
        return self._sites | {title: totals}

    @property
    def _run_state(self) -> RunState:
        return self._outcome or "running"

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._began

    @property
    def _packed_preview(self) -> bytes:
        return self.last_preview

    @property
    def _is_final(self) -> bool:
        return self._outcome is not None

    def _line(self) -> str:
        return state_and_time(self._run_state, self._elapsed_s)

    def _notes(self) -> list[str]:
        present = progress.sentences(self.state)
        earlier = [note for note in self._earlier_notes if note not in present]
        return [*earlier[: progress.MAX_NOTES], *super()._notes()]

    def display(self) -> None:
        if not self._shown:
            super().display()
            self._thread.start()
        elif not is_console():
            self.state.set_card_cell(cells.running_cell())

    def _publish(self) -> None:
        self._has_news = True

    def _send_updates(self) -> None:
        while not self._closed.wait(NEWS_S):
            if self._has_news or time.monotonic() - self._shown >= CLOCK_S:
                self._has_news = False
                if self._elapsed_s >= YOUNG_S:
                    self.last_preview = self._read_preview() or self.last_preview
                super()._publish()

    def _print_end(self) -> None:
        if self._closed.is_set():
            super()._print_end()

    def close(self, outcome: RunState | None) -> None:
        """Send the last update. Without an `outcome`, JupyterLab gets the end of the run from its server."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join()
        self._outcome = outcome
        if self._shown:
            super()._publish()

    def _execution_lines(self) -> list[str]:
        lines = [f"{title}: {totals}" for title, totals in self.totals().items()]
        return [*lines, f"Latest execution: {progress.summary(self.state)}{loop_of(self.state).outer_text}"]

    def _bar(self) -> str:
        lines = "".join(
            f"<div><small>{sentence_html(line)}</small></div>" for line in self._execution_lines()
        )
        looks_complete = self.state.is_success and self._outcome not in (None, "done")
        return lines if looks_complete else lines + super()._bar()

    def __repr__(self) -> str:
        title, *rest = super().__repr__().split("\n")
        return with_user_names("\n".join([title, *(f"  {line}" for line in self._execution_lines()), *rest]))

    def _repr_html_(self) -> str:
        return with_user_names(super()._repr_html_())
