"""`%rustray runs`: the cluster's recent cells and maps, and its workspaces and actors."""

from __future__ import annotations

import contextlib
from html import escape

from rustray._base.errors import OptionError, RustRayError
from rustray._base.model.runs import Run, RunDetails
from rustray._base.text import clock, short_duration
from rustray._base.text.table import Column, Table
from rustray._base.wire.messages.queries import DescribeRuns, ListRuns, StopRun
from rustray._runtime.client.session import current
from rustray._runtime.console.bars import laid_out
from rustray._ui.dashboard.runs import RunView, dot, summary
from rustray._ui.notebook.cell_client import known_clients

ID_DIGITS = 6
MAX_DONE = 10
"""Without `--all`, only this many successful runs are listed."""
MAX_OPENING = 20
"""This many rows contain their errors and output. These texts are saved with the notebook."""
MAX_WIDTH = 28
"""The width of a column in HTML, in characters. Only the last column may be wider."""
_COLUMNS = {
    "name": Column("Name"),
    "kind": Column("Kind"),
    "notebook": Column("Notebook"),
    "state": Column("State"),
    "started": Column("Started", clock),
    "seconds": Column("Duration", short_duration),
    "id": Column("Id", lambda id: id[:ID_DIGITS]),
    "summary": Column("Progress"),
}


def runs(name: str = "", stop: bool = False, all: bool = False) -> RunTable | RunView | None:  # noqa: A002
    """List the runs, or show or stop the run with this name or id."""
    session = current()
    query = session.requests.query
    # A cell that has just ended must be in the list.
    session.runs.send()
    for client in known_clients(session):
        with contextlib.suppress(RustRayError):  # the list shows what has become of its cells
            client.report_runs()
    listed = query(ListRuns())
    if stop:
        run = _run_to_stop(listed, name)
        query(StopRun(run.id))
        print(f"{'Stopping' if run.has_elements else 'Closed'} the {run.kind} {run.name} of {run.notebook}.")
        return None
    if name:
        run = _matches(listed, name)[0]
        return RunView(run, query(DescribeRuns([run.id])).get(run.id, RunDetails()))
    hidden = [] if all else [run for run in listed if run.state == "done"][MAX_DONE:]
    shown = [run for run in listed if run not in hidden]
    return RunTable(shown, query(DescribeRuns([run.id for run in shown[:MAX_OPENING]])), len(hidden))


def _matches(listed: list[Run], name: str) -> list[Run]:
    matches = [run for run in listed if name in (run.name, run.id, run.id[:ID_DIGITS])]
    if not matches:
        raise OptionError(
            f"%rustray runs: no run has the name or id {name!r}. %rustray runs --all lists them."
        )
    return matches


def _run_to_stop(listed: list[Run], name: str) -> Run:
    if not name:
        raise OptionError("%rustray runs --stop needs the name or id of a run. %rustray runs lists them.")
    active = [run for run in _matches(listed, name) if run.is_active]
    if not active:
        raise OptionError(f"%rustray runs --stop: {name} has already ended.")
    if len(active) > 1:
        choices = ", ".join(f"{run.id[:ID_DIGITS]} ({run.kind} of {run.notebook})" for run in active)
        raise OptionError(
            f"%rustray runs --stop: several runs have the name {name!r}. Give an id: {choices}."
        )
    return active[0]


class RunTable(Table):
    """In a notebook, a click on a row opens its errors and output. `hidden` runs were left out."""

    def __init__(self, runs: list[Run], details: dict[str, RunDetails], hidden: int) -> None:
        super().__init__(
            ({**run._asdict(), "summary": summary(run)} for run in runs),
            _COLUMNS | {"error": Column("Error")},
            if_empty="This cluster has no cells, maps, workspaces or actors yet.",
        )
        self._runs = runs
        self._details = details
        self._hidden = hidden

    def _repr_html_(self) -> str:
        if not self:
            return super()._repr_html_()
        # A row of an HTML table cannot open without a script. So each row is a <details>, with cells of fixed widths.
        headings = [column.heading for column in _COLUMNS.values()]
        rows = [
            ["" if row[field] is None else column.show(row[field]) for field, column in _COLUMNS.items()]
            for row in self
        ]
        widths = [min(MAX_WIDTH, max(map(len, cells))) for cells in zip(headings, *rows, strict=True)]
        lines = [f'<div style="margin-left:1em;opacity:.7">{_line("", headings, widths)}</div>']
        for run, cells in zip(self._runs, rows, strict=True):
            look = "cursor:pointer;display:list-item;list-style-position:outside"
            title = f'<summary style="{look}">{_line(dot(run), cells, widths)}</summary>'
            body = f'<div style="margin:0 0 .6em 1.2em">{self._body(run)}</div>'
            lines.append(f'<details style="margin-left:1em">{title}{body}</details>')
        if self._hidden:
            lines.append(f"<small>and {self._hidden} more that are done: %rustray runs --all</small>")
        return laid_out(*lines)

    def _body(self, run: Run) -> str:
        command = f"%rustray runs {escape(run.id[:ID_DIGITS])}"
        if run.id in self._details:
            body = RunView(run, self._details[run.id]).body_html()
        else:
            body = f"<div><small>For its errors and output: <code>{command}</code></small></div>"
        if run.is_active:
            action = "stop" if run.has_elements else "close"
            body += f"<div><small>To {action} it: <code>{command} --stop</code></small></div>"
        return body


def _line(mark: str, cells: list[str], widths: list[int]) -> str:
    """Return one row. `mark` is HTML, and `cells` are plain text."""
    html = f'<span style="display:inline-block;width:1.2em">{mark}</span>'
    look = (
        "display:inline-block;vertical-align:top;white-space:normal;overflow-wrap:anywhere;margin-right:1ch"
    )
    for cell, width in zip(cells[:-1], widths, strict=False):
        html += f'<span style="{look};width:{width + 1}ch">{escape(cell)}</span>'
    return f'<span style="white-space:nowrap;font-size:90%">{html}{escape(cells[-1])}</span>'
