"""The second output of a dashboard's cell, which a notebook shows wherever the widget does not work.

That is the case in a saved notebook, in an export, and on a Jupyter server without anywidget. The output contains the
plain view, or a copy of the plots from the page if that has newer data. It always shows the time of its data.
"""

from __future__ import annotations

import json
import logging
import math
import threading
import time
from dataclasses import dataclass
from functools import partial
from html import escape
from typing import TYPE_CHECKING

from IPython.display import display

from rustray._base.errors import RustRayError, SessionError
from rustray._base.model.pauses import display_pause
from rustray._base.system.processes import start_thread
from rustray._base.text import clock
from rustray._cells.cell_client import report_runs
from rustray._client.cancellation import unfinished_tasks
from rustray._client.session import Session, current_or_none
from rustray._console.cells import publish
from rustray._dashboard.feed import Feed
from rustray._dashboard.panel_tables import PanelTable
from rustray._dashboard.plain_view import PLAIN_PANELS, plain_html, rows_of
from rustray._integrations.ipykernel import is_hidden_batch_cell, is_interactive, kernel_connection_file
from rustray._integrations.jupyter_sessions import dashboard_path
from rustray._integrations.vscode_displays import after_display

if TYPE_CHECKING:
    from ipykernel.zmqshell import ZMQInteractiveShell

log = logging.getLogger(__name__)

UNCONFIRMED_BYTES_PER_S = 3000
"""The limit for a page that may be closed. Jupyter Server keeps its messages in memory: 11 MB in an hour."""
BURST_S = 10.0
"""The bytes of this many seconds may be sent in advance, so that a few quick cells get their updates at once."""
RENEW_S = 2.0
LONGEST_PAUSE_S = 5.0
"""The pause between two updates that only show progress grows from `RENEW_S` to this."""
FOLLOW_S = 60.0
"""The view follows the work of other programs for this time after the notebook's last cell or task."""
SETTLE_S = 3.0
"""Within this time, the cluster has noticed that work has begun or ended."""
QUERY_TIMEOUT_S = 10.0
NEXT_CELL_S = 0.5
"""The pause after a cell. In "Run All", VS Code omits the duration of a cell if an update arrives just before it."""

_STYLE = """<style>
.jp-OutputArea-child:has(+ .jp-OutputArea-child .rustray-picture-KEY):not(:has(.rustray-widget-KEY)),
body:has(.rustray-widget-KEY) .rustray-picture-KEY .rustray-advice,
body:has(.rustray-live-KEY) .rustray-picture-KEY { display: none; }
.cell-output-ipywidget-background:has(.rustray-widget-KEY) { background: transparent !important; }
</style>"""
"""The first rule hides the text or the error that appears instead of a widget. `widget.js` sets the two classes.
The last rule is for VS Code, which puts each widget on white, but keeps the text colour of a dark theme."""


@dataclass
class Schedule:
    """Decides when the plain view is sent. Times are in monotonic seconds.

    Each message counts as activity of the kernel. So without work nothing is sent, and a hub can stop an idle kernel.
    """

    has_plots: bool = False
    _state: object = None
    _owes_update: bool = False
    _events: object = None
    _sent_at: float = -math.inf
    _work_since: float | None = None
    _paid_at: float = 0.0
    """When UNCONFIRMED_BYTES_PER_S covers all bytes that were sent."""
    _active_until: float = 0.0
    _follows_until: float = 0.0

    def on_own_work(self, now: float) -> None:
        """The notebook runs a cell, or has unfinished tasks."""
        self._follows_until = now + FOLLOW_S

    def on_data(
        self, now: float, state: object, *, has_work: bool, after_cell: bool, events: object = None
    ) -> bool:
        """Return whether to send this data.

        `state` is the part of it that does not change in an idle cluster. `events` is the part of `state` that does
        not change while work only makes progress.
        """
        if not has_work:
            self._work_since = None
        elif self._work_since is None:
            self._work_since = now
        if after_cell:
            self.on_own_work(now)
            self._owes_update = not self.has_plots
        if now >= self._follows_until:  # a shared cluster may never be idle
            return False
        has_changed = state != self._state
        if has_work or after_cell or has_changed or self._owes_update:
            self._active_until = now + SETTLE_S
        if self._paid_at > now + BURST_S:
            return False
        if self.has_plots:  # the widget shows the work, and a saved notebook needs only its outcome
            return has_changed and not has_work
        if self._owes_update:
            return True
        pause_s = RENEW_S
        if self._work_since is not None and events == self._events:
            # Data arrives only every `RENEW_S`, so send the last data before the limit.
            longest_s = LONGEST_PAUSE_S - RENEW_S
            pause_s = display_pause(now - self._work_since, shortest_s=RENEW_S, longest_s=longest_s)
        return now >= self._sent_at + pause_s and (has_work or has_changed)

    def on_sent(self, now: float, state: object, size: int, events: object = None) -> None:
        self._state = state
        self._events = events
        self._owes_update = False
        self._sent_at = now
        self._paid_at = max(self._paid_at, now) + size / UNCONFIRMED_BYTES_PER_S

    def is_idle(self, now: float) -> bool:
        return now >= self._active_until


class Picture:
    """The output of the dashboard with this key. A thread renews the newest picture of the kernel.

    The picture follows the notebook to its next session, for example after the loss of a node.
    `advice` is HTML, which a person sees until a page has shown the widget.
    """

    def __init__(self, shell: ZMQInteractiveShell, key: str, advice: str) -> None:
        self._advice = advice
        self._shell = shell
        self._key = key
        self._schedule = Schedule()
        self._session: Session | None = None
        self._feed = Feed(time.time)
        self._link = ""
        self._content = ""
        self._time = 0.0
        self._tables_with_work: dict[str, PanelTable] | None = None
        """The tables that it has sent last, unless they have no active run."""
        self._problem = ""
        self._is_interactive = is_interactive()
        self._follows_cells = not self._is_interactive
        self._cell = shell.get_parent()
        """The cell to which the updates belong: its own, or in a batch runner the running one. `MapCard` says why."""
        self._is_in_cell = True
        self._wake = threading.Event()
        self._cell_ended = False
        self._renewing = threading.Lock()
        self._sending = threading.Lock()
        """Never held during a query, because the kernel's main thread waits for it."""

    def display(self) -> None:
        """Add the output to the running cell, and end the updates of the previous picture."""
        global _newest
        previous, _newest = _newest, self
        self._cell = self._shell.get_parent()
        self._on_cell_begin(None)
        display(self._data(), raw=True, display_id=self._key)
        after_display(self._cell)
        self._renew(after_cell=True)
        if previous is self:
            return
        if previous is not None:
            previous._retire()
        self._shell.events.register("pre_run_cell", self._on_cell_begin)
        self._shell.events.register("post_run_cell", self._on_cell_end)
        start_thread(self._run, "rustray-picture")

    def on_page_answered(self) -> None:
        """A page shows the widget. Only its answer proves this: a page may also refuse the plots that it receives."""
        if not self._schedule.has_plots:
            self._schedule.has_plots = True
            self.show(self._content, self._time)

    def show(self, content: str, data_time: float) -> int:
        """Send the output with this HTML, unless it has newer data. Return the size of the message in bytes."""
        with self._sending:
            if data_time >= self._time:
                self._content = content
                self._time = data_time
            message = json.dumps(
                {"data": self._data(), "metadata": {}, "transient": {"display_id": self._key}}
            )
            publish(self._shell, self._cell, "update_display_data", message)
            return len(message)

    def _data(self) -> dict[str, str]:
        html = self._caption() + self._content
        if self._advice and self._is_interactive and not self._schedule.has_plots:
            html += f'<div class="rustray-advice"><small>{self._advice}</small></div>'
        style = _STYLE.replace("KEY", self._key)
        return {
            "text/html": f'{style}<div class="rustray-picture-{self._key}">{html}</div>',
            "text/plain": "",
        }

    def _caption(self) -> str:
        parts = []
        if self._time:
            # The kernel of a hub often has another time zone than the reader.
            when = f"{clock(self._time)} {time.localtime(self._time).tm_zone}"
            parts.append(f"<b>As of {when}.</b>")
        if self._problem:
            parts.append(escape(self._problem))
        elif self._is_interactive and _newest is self and not self._schedule.has_plots:
            parts.append(
                "This view is renewed after each cell and while this notebook has work, until the page is reloaded."
            )
        if self._link:
            parts.append(f'<a href="{escape(self._link)}" target="_blank">Open the live dashboard</a>')
        style = "padding:6px 10px;margin-bottom:8px;border-radius:6px;background-color:rgba(143,149,155,0.2)"
        return f'<div style="{style}">{" ".join(parts)}</div>'

    def _retire(self) -> None:
        self._shell.events.unregister("pre_run_cell", self._on_cell_begin)
        self._shell.events.unregister("post_run_cell", self._on_cell_end)
        self._wake.set()
        self.show(self._content, self._time)  # its caption no longer promises updates

    def _on_cell_begin(self, _info: object) -> None:
        if is_hidden_batch_cell():
            self._follows_cells = False
        if self._follows_cells:
            self._cell = self._shell.get_parent()
        self._is_in_cell = True
        self._wake.set()

    def _on_cell_end(self, _result: object) -> None:
        self._is_in_cell = False
        if self._is_interactive:  # a person must not wait for a distant cluster
            self._cell_ended = True
            self._wake.set()
        else:
            self._renew(after_cell=True)

    def _run(self) -> None:
        while True:
            awaits_cluster = bool(self._problem) and self._session is not None
            is_idle = self._schedule.is_idle(time.monotonic()) and not (self._is_in_cell or awaits_cluster)
            was_woken = self._wake.wait(None if is_idle else RENEW_S)
            self._wake.clear()
            if _newest is not self:
                return
            if self._cell_ended:
                time.sleep(NEXT_CELL_S)
                self._cell_ended = False
                self._renew(after_cell=True)
            elif not was_woken:
                self._renew(after_cell=False)

    def _renew(self, *, after_cell: bool) -> None:
        # A batch runner has no page that could be closed, and each cell may be its last.
        is_final = after_cell and not self._is_interactive
        with self._renewing:
            try:
                tables = self._fetch(is_final=is_final)
            except Exception as error:
                self._show_problem(error)
                return
            has_recovered = bool(self._problem)
            self._problem = ""
            rows = rows_of(tables["runs"], "rows")
            runs = [(row["target"], row["state"], "failed" in row["details"]) for row in rows]
            events = (runs, tables["nodes"]["nodes"]["state"])
            state = (events, [row["details"] for row in rows], tables["health"]["values"]["text"])
            counts = {value["key"]: value["number"] for value in rows_of(tables["runs"], "values")}
            now = time.monotonic()
            if self._has_own_work():
                self._schedule.on_own_work(now)
            is_due = self._schedule.on_data(
                now, state, has_work=counts["active"] > 0, after_cell=after_cell, events=events
            )
            if is_due or is_final or has_recovered:
                size = self.show(plain_html(tables), time.time())
                self._schedule.on_sent(now, state, size, events)
                self._tables_with_work = tables if counts["active"] else None

    def _has_own_work(self) -> bool:
        """Background cells count too, because an unfinished call follows their output."""
        return self._is_in_cell or (self._session is not None and bool(unfinished_tasks(self._session)))

    def _show_problem(self, error: Exception) -> None:
        if self._problem:
            return
        if not isinstance(error, RustRayError):
            log.error("Cannot renew the picture of a dashboard", exc_info=error)
        self._problem = f"No new data: {error}".partition("\n")[0]
        content = self._content
        if self._tables_with_work is not None:
            content = plain_html(self._tables_with_work, is_outdated=True)
        self.show(content, self._time)

    def _fetch(self, *, is_final: bool) -> dict[str, PanelTable]:
        """Query the present session. With `is_final`, no update may follow, so first collect the delayed reports."""
        session = current_or_none()
        if session is None or session.ended is not None:
            self._session = None
            raise SessionError("the notebook is no longer connected to the cluster.")
        if session.head.lost_since is not None:
            raise SessionError("the cluster has no leader.")
        if session is not self._session:
            self._session = session
            self._feed = Feed.of_session(session)
            self._link = self._feed.cluster and dashboard_path(kernel_connection_file(), self._feed.cluster)
        if is_final:
            report_runs(session)
        return self._feed.fetch(partial(session.requests.query_within, QUERY_TIMEOUT_S), PLAIN_PANELS)


_newest: Picture | None = None
