"""`rustray.report()`: where the time of the last run went, and how to make the run faster."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Mapping
from html import escape
from typing import TYPE_CHECKING

from rustray.client.session import current
from rustray.errors import OptionError, RustRayError, UnsupportedError
from rustray.metrics.runs import Run
from rustray.text import clock, colours, counted, duration
from rustray.text.advice import advise, split, workers_of
from rustray.text.table import html_table
from rustray.wire.messages.queries import GetResources

if TYPE_CHECKING:
    from rustray.text.command_line import Parser

PARTS = {
    "waiting": ("waiting", colours.WAITING),
    "starting": ("start of workers", colours.PURPLE),
    "imports": ("imports", colours.OLIVE),
    "pickling": ("pickling", colours.ORANGE),
    "transfer": ("transfer", colours.SKY),
    "code": ("your code", colours.DONE),
}
"""The label and the colour of each field of `Split`."""
NO_ADVICE = "No advice: RustRay has found no usual cause of a slow run."
BAR_CHARACTERS = 30
GRID = "display:grid;grid-template-columns:auto auto auto 1fr;gap:0.2em 1em;align-items:center;margin:0.6em 0"
PAGE = """<!doctype html>
<html lang="en"><meta charset="utf-8"><title>RustRay report</title>
<style>:root {{color-scheme: light dark}} body {{font: 15px/1.5 system-ui, sans-serif; margin: 2em}}
th, td {{padding: 0.1em 1.5em 0.1em 0}}</style>
{}</html>
"""


class Report:
    """Where the time of one run went, as text or as a chart in a notebook.

    Attributes
    ----------
    kind: "cell", "map" or "tasks".
    ended: when the last task ended, in seconds since the epoch.
    is_running: whether the run has further tasks. Only finished tasks count.
    seconds: the duration of the run.
    workers: how many tasks ran at once.
    parts: the seconds of "waiting", "starting" (of workers), "imports", "pickling", "transfer" and "code". Each is the
        mean over the workers, so their sum is `seconds`.
    functions: rows of "name", "tasks" (for a map, its elements) and "seconds" (the sum over all workers).
    advice: the causes of lost time. Each has a `rule`, and a `text` with the cause and the fix.
    """

    def __init__(self, run: Run, resources: Mapping[str, float]) -> None:
        self._functions = sorted(run.functions.values(), key=lambda function: -function.seconds)
        self.kind, self.ended, self.is_running = run.kind, run.ended, run.is_running
        self.seconds = run.ended - run.began
        self.workers = workers_of(run)
        self.parts: dict[str, float] = split(run)._asdict()
        self.functions = [
            {"name": one.name, "tasks": one.tasks, "seconds": one.seconds} for one in self._functions
        ]
        self.advice = advise(run, resources)

    def plain(self) -> dict[str, object]:
        """Return the attributes as values for JSON."""
        values = {name: value for name, value in vars(self).items() if not name.startswith("_")}
        return values | {"advice": [advice._asdict() for advice in self.advice]}

    def save(self, file: str | os.PathLike[str]) -> None:
        """Write an HTML page that needs no other files and no network. Raises OSError."""
        with open(file, "w", encoding="utf-8", errors="replace") as page:
            page.write(PAGE.format(self._repr_html_()))

    def _title(self) -> str:
        first, count = self._functions[0], sum(function.tasks for function in self._functions)
        tasks = f"{count:,} {'element' if self.kind == 'map' else 'task'}{'' if count == 1 else 's'}"
        names = f"{first.name}()" if len(self._functions) == 1 else f"{len(self._functions)} functions"
        what = {
            "cell": f"Cell {first.name}",
            "map": f"Map {first.name}, {tasks}",
            "tasks": f"{tasks} of {names}",
        }
        end = "so far" if self.is_running else f"until {clock(self.ended)}"
        return f"{what[self.kind]}: {duration(self.seconds)} on {counted(self.workers, 'worker')}, {end}"

    def _rows(self) -> list[tuple[str, str, str, float]]:
        """Return the label, the colour, the time and the share of each part."""
        return [
            (*PARTS[name], duration(seconds) if seconds else "0 s", seconds / (self.seconds or 1.0))
            for name, seconds in self.parts.items()
        ]

    def _texts(self) -> list[str]:
        return [advice.text for advice in self.advice] or [NO_ADVICE]

    def __repr__(self) -> str:
        lines = [
            f"  {label:<17}{time:>11}{100 * share:>5.0f} %  {'█' * round(share * BAR_CHARACTERS)}".rstrip()
            for label, _colour, time, share in self._rows()
        ]
        return "\n".join([self._title(), *lines, *self._texts()])

    def _repr_html_(self) -> str:
        grid = "".join(
            f'<span>{label}</span><span style="text-align:right">{time}</span>'
            f'<span style="text-align:right">{100 * share:.0f} %</span><div style="background:{colours.TRACK}">'
            f'<div style="height:0.9em;width:{share:.1%};background:{colour}"></div></div>'
            for label, colour, time, share in self._rows()
        )
        html = f'<b>{escape(self._title())}</b><div style="{GRID}">{grid}</div>'
        edge = colours.ORANGE if self.advice else colours.DONE
        for text in self._texts():
            text = re.sub("`(.*?)`", r"<code>\1</code>", escape(text))
            html += (
                f'<div style="margin:0.6em 0;padding-left:0.7em;border-left:3px solid {edge}">{text}</div>'
            )
        if len(self._functions) > 1:
            rows = ((one.name, f"{one.tasks:,}", duration(one.seconds)) for one in self._functions)
            html += html_table(("Function", "Tasks", "Time in workers"), rows, (1, 2))
        return f'<div style="max-width:50em">{html}</div>'


def report() -> Report:
    """Show where the time of the last run went, and how to make the run faster.

    A run is a `%%remote` cell, a map, or a burst of other tasks and actor calls. A burst ends with a pause of about a
    second, with the notebook's cell, or with this call. You need no preparation.

    Raises
    ------
    RustRayError: no task of this program has finished yet.
    UnsupportedError: the cluster is a cluster of Ray or Dask.

    Example
    -------
    rustray.get([lookup.remote(table, key) for key in keys])
    print(rustray.report())  # "18 s of 41 s went into unpickling `table` for each of 200 tasks of lookup(). ..."
    """
    session = current()
    session.check_open()
    if not session.backend.is_native:
        raise UnsupportedError(
            "report() is not available on Ray and Dask. Use the dashboard of that cluster."
        )
    runs = [session.last_run(), *(tasks.last_run() for tasks in session.objects.delegated_tasks)]
    run = max(filter(None, runs), key=lambda run: run.ended, default=None)
    if run is None:
        raise RustRayError("There is no run to report, because no task of this program has finished yet.")
    return Report(run, session.requests.query(GetResources()).total)


def add_options(command: Parser) -> None:
    """Add the options of `rustray report` and `%rustray report`."""
    form = command.add_mutually_exclusive_group()
    form.add_argument("--json", dest="as_json", action="store_true", help="print JSON")
    form.add_argument("--html", metavar="FILE", help="write a page that needs no other files")


def export(shown: Report, as_json: bool, html: str | None) -> bool:
    """Do what the options of `add_options` ask for. Return False if they ask for nothing."""
    if as_json:
        print(json.dumps(shown.plain(), indent=2))
    elif html:
        try:
            shown.save(html)
        except OSError as error:
            raise OptionError(f"Cannot write {html}: {error}") from error
        print(f"Wrote {html}. Open it in a browser.")
    return as_json or bool(html)
