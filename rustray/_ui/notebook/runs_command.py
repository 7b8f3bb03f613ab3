"""`%rustray runs` and `rustray runs`: the saved cells and maps, and the live runs of the connected cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from html import escape

from rustray._base.errors import DurableStoreError, OptionError
from rustray._base.model.runs import Run, RunDetails
from rustray._base.text import byte_size, clock, counted, short_duration
from rustray._base.text.table import Column, Table
from rustray._base.wire.messages.queries import StopRun
from rustray._runtime.cache import results
from rustray._runtime.cells.map_owner import saved_runs_of
from rustray._runtime.client.notebook_identity import notebook_id
from rustray._runtime.client.session import current, current_or_none
from rustray._runtime.console.bars import laid_out
from rustray._storage.durable.runs import RunFolder, RunStore
from rustray._ui.dashboard.runs import RunView, dot, summary
from rustray._ui.notebook import ssh
from rustray._ui.notebook.run_list import ID_DIGITS, RunList, has_name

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
    "size": Column("Saved", byte_size),
    "id": Column("Id", lambda id: id[:ID_DIGITS]),
    "summary": Column("Progress"),
}


def runs(
    name: str = "",
    stop: bool = False,
    all: bool = False,  # noqa: A002
    clear: bool = False,
    command: str = "%rustray runs",
) -> RunTable | RunView | None:
    """List the runs, or show, stop or clear the runs with this name or id."""
    listing = RunList()
    listed = listing.runs
    if stop:
        run = _run_to_stop(listed, name)
        if run.id not in listing.live:
            raise OptionError(
                f"{command} --stop: {name} runs in another cluster. Connect to it, or stop {run.notebook}."
            )
        current().requests.query(StopRun(run.id))
        print(f"{'Stopping' if run.has_elements else 'Closed'} the {run.kind} {run.name} of {run.notebook}.")
        return None
    if name:
        listed = _matches(listed, name, command)
    if clear:
        sizes = [size for access in listing.stores for size in access(partial(_clear, name))]
        print(f"Removed {counted(len(sizes), 'saved run')} with {byte_size(sum(sizes))}.")
        return None
    if name:
        return RunView(listed[0], listing.details(listed[:1])[listed[0].id])
    hidden = set()
    if not all:
        hidden = set([run.id for run in listed if run.state == "done"][MAX_DONE:])
    shown = [run for run in listed if run.id not in hidden]
    footer = []
    if hidden:
        footer.append(f"and {len(hidden)} more that are done: {command} --all")
    for usage in dict.fromkeys(filter(None, (access(_usage) for access in listing.stores))):
        footer.append(f"{usage} To remove them: {command} --clear")
    if len(listing.stores) == 1 and notebook_id() and (address := ssh.remembered(notebook_id())):
        footer.append(f"The runs on a server are saved there. To see them: %rustray init {address}")
    saved = {id: on_disk.stored.size for id, on_disk in listing.on_disk.items()}
    return RunTable(shown, listing.details(shown[:MAX_OPENING]), saved, footer)


def cache(action: str, names: Sequence[str]) -> Table:
    """`%rustray cache`. With `ssh://`, the cache of a notebook is on the server, beside its runs."""
    session = current_or_none()
    if session is None or session.ended is not None:
        return results.command(action, names)
    return results.command(action, names, saved_runs_of(session))


def _usage(store: RunStore) -> str:
    size = sum(run.size for run in store.usage())
    if not size:
        return ""
    return f"Saved runs use {byte_size(size)} of {byte_size(store.limit)} in {store.root}."


def _clear(name: str, store: RunStore) -> list[int]:
    """Remove the ended runs with this name, or all of them. Return their sizes."""
    sizes = []
    for usage in store.usage():
        folder = RunFolder(usage.path)
        stored = folder.read()
        is_chosen = not name or (stored and has_name(stored.run, name))
        if is_chosen and not (stored and stored.run.is_active):
            try:
                folder.remove()
            except OSError as error:
                raise DurableStoreError(
                    f"Cannot remove the saved run in {folder.path}: {error.strerror}."
                ) from None
            sizes.append(usage.size)
    return sizes


def _matches(listed: list[Run], name: str, command: str = "%rustray runs") -> list[Run]:
    matches = [run for run in listed if has_name(run, name)]
    if not matches:
        raise OptionError(f"No run has the name or id {name!r}. {command} --all lists them.")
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
    """In a notebook, a click on a row opens its errors and output. `sizes` has the bytes of saved values."""

    def __init__(
        self, runs: list[Run], details: dict[str, RunDetails], sizes: Mapping[str, int], footer: list[str]
    ) -> None:
        super().__init__(
            ({**run._asdict(), "summary": summary(run), "size": sizes.get(run.id) or None} for run in runs),
            _COLUMNS | {"error": Column("Error")},
            if_empty="There are no cells, maps, workspaces or actors yet.",
        )
        self._runs = runs
        self._details = details
        self._footer = footer

    def __repr__(self) -> str:
        return "\n".join([super().__repr__(), *self._footer])

    def _repr_html_(self) -> str:
        footer = [f"<small>{escape(line)}</small>" for line in self._footer]
        if not self:
            return laid_out(super()._repr_html_(), *footer)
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
        return laid_out(*lines, *footer)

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
    return f'<span style="display:inline-block;white-space:nowrap;font-size:90%">{html}{escape(cells[-1])}</span>'
