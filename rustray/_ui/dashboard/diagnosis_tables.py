"""The tables of the panels that show what is wrong: errors and workers. Also the details for a click."""

from __future__ import annotations

from heapq import nlargest
from html import escape

from rustray._base.errors import RustRayError
from rustray._base.metrics.errors import ErrorGroup
from rustray._base.model.ids import is_id, is_internal_code
from rustray._base.model.rows import WorkerLoad
from rustray._base.text import byte_size, short_duration
from rustray._base.text.colours import FAILED, GREEN, RUNNING, SUSPENDED, WAITING
from rustray._base.wire.messages.queries import ListErrors, Querier
from rustray._runtime.api.explain import Explainer
from rustray._runtime.api.explanation import Explanation
from rustray._ui.dashboard.columns import (
    UNKNOWN,
    PanelTable,
    count_value,
    legend,
    note,
    plot_rows,
    ranked_bars,
    short_function,
    short_node,
    shown_of,
    values,
)
from rustray._ui.dashboard.readers import Answers

ROWS = 12
TITLE_PX = 22
COMPUTES_PERCENT = 20


def errors_table(answers: Answers, now: float) -> PanelTable:
    """Return the table of the panel from "errors"."""
    groups = answers["errors"]
    rows = [
        (
            group.tasks,
            FAILED,
            _error_name(group),
            f"{group.tasks:,} × · {short_duration(group.age_s)} ago",
            group.key,
        )
        for group in groups[:ROWS]
    ]
    return {
        **ranked_bars("", rows),
        "values": values(
            count_value("errors", "Errors", sum(group.tasks for group in groups)),
            count_value("kinds", "Kinds", len(groups), shown_of(len(rows), len(groups))),
        ),
        "note": note("" if rows else "No errors"),
        "set": plot_rows("bars", len(rows), TITLE_PX),
    }


def _error_name(group: ErrorGroup) -> str:
    message = group.examples[0].get("error", "").partition("\n")[0][:120].rstrip(".")
    error = ": ".join(filter(None, (short_function(group.function), group.type, message)))
    return error + (group.line and f", at {group.line}")


def workers_table(answers: Answers, now: float) -> PanelTable:
    """Return the table of the panel from "workers" and "peaks"."""
    workers = answers["workers"]
    functions = [row for row in answers["peaks"] if not is_internal_code(row["name"])]
    has_nodes = len({worker["node"] for worker in workers}) > 1
    # Small differences of memory must not move a row that the user wants to click.
    shown = nlargest(ROWS, workers, key=lambda worker: (worker["memory"] >> 25, bool(worker["function"])))
    peaks = [
        (row["peak_memory"], GREEN, row["name"], byte_size(row["peak_memory"]), "")
        for row in nlargest(ROWS, functions, key=lambda row: row["peak_memory"])
        if row["peak_memory"]
    ]
    memory = sum(worker["memory"] for worker in workers)
    return {
        **ranked_bars("", [_worker_row(worker, has_nodes) for worker in shown]),
        **ranked_bars("peak_", peaks),
        "values": values(
            count_value("workers", "Workers", len(workers), shown_of(len(shown), len(workers))),
            count_value("busy", "Busy", sum(bool(worker["function"]) for worker in workers)),
            ("memory", "Memory", byte_size(memory), "", memory),
        ),
        "legend": legend((("computes", RUNNING), ("waits or is idle", WAITING), ("suspended", SUSPENDED))),
        "note": note("" if workers else "No workers"),
        "set": plot_rows("bars", len(shown), TITLE_PX) | plot_rows("peaks", len(peaks), TITLE_PX),
    }


def _worker_row(worker: WorkerLoad, has_nodes: bool) -> tuple[float, str, str, str, str]:
    cpu = worker["cpu"]
    name = worker["function"] or "idle"
    target = worker["actor"]
    if worker["running"]:
        target, function, seconds = worker["running"][0]
        name = f"{short_function(function)} for {short_duration(seconds)}"
    place = f"{short_node(worker['node'], 14)} " * has_nodes
    share = UNKNOWN if cpu is None else f"{cpu:.0f}"
    details = f"{byte_size(worker['memory'])} · {share} % CPU · {place}pid {worker['pid']}"
    if worker["suspended"]:
        colour = SUSPENDED
    elif (cpu or 0.0) >= COMPUTES_PERCENT:
        colour = RUNNING
    else:
        colour = WAITING
    return worker["memory"], colour, name, details, target


def details_html(query: Querier, target: str) -> str:
    """Return the details for a click. `target` is the id of a task or actor, or the key of a group of errors."""
    try:
        if is_id(target):
            return Explainer(query).of_id(target)._repr_html_()
        groups = [group for group in query(ListErrors()) if group.key == target]
    except RustRayError as error:
        return escape(str(error))
    return (
        Explanation(groups[0].examples[0])._repr_html_() if groups else "This error is no longer available."
    )
