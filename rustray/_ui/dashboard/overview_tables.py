"""The tables at the top of the overview: the health of heads and nodes, and the list of runs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rustray._base.metrics.errors import ErrorGroup
from rustray._base.metrics.usage_history import SPANS
from rustray._base.model.rows import NODE_LEFT, HeadRow
from rustray._base.model.runs import Run, RunState, replaced_ids
from rustray._base.text import counted, short_duration, time_left
from rustray._base.text.colours import DONE, FAILED, GREEN, OF_RUNS, ORANGE, RUNNING
from rustray._runtime.console.bars import task_counts
from rustray._ui.dashboard.cluster_tables import (
    BUSY,
    HEALTHY,
    LOST,
    NEARLY_FULL,
    SILENT,
    STOPPED,
    Tile,
    node_tiles,
)
from rustray._ui.dashboard.columns import (
    ListRow,
    PanelTable,
    Value,
    columns,
    count_value,
    latest_sample,
    list_sources,
    note,
    stacked_bar,
    values,
    workers_value,
)
from rustray._ui.dashboard.readers import Answers, ProgressRow
from rustray._ui.dashboard.runs import summary
from rustray._ui.dashboard.task_tables import task_bar

NAMES_SHOWN = 3
DOTS_SHOWN = 16
DOT_COLOURS = {LOST: FAILED, SILENT: FAILED, NEARLY_FULL: ORANGE, BUSY: GREEN, HEALTHY: GREEN}
RUNS_SHOWN = 30
RUN_TARGET = "run:"
"""The target of a click on a run is this prefix and its id."""


class Alert(NamedTuple):
    """A banner above all panels. `level` is "error" or "warning", and `text` names the way out."""

    level: str
    title: str
    text: str


def health_table(answers: Answers, now: float) -> PanelTable:
    """Return the table of the panel from "heads", "metrics" and the answers about nodes."""
    heads = sorted(answers["heads"], key=lambda head: head["address"])
    tiles = [tile for tile in node_tiles(answers, now) if tile.state != STOPPED]
    dots = [
        ("heads", FAILED if _is_down(head) else GREEN, f"{head['address']}: {head['state']}")
        for head in heads
    ]
    worst_first = sorted(tiles, key=lambda tile: list(DOT_COLOURS).index(tile.state))
    dots += [
        ("nodes", DOT_COLOURS[tile.state], f"{tile.name}: {tile.state}") for tile in worst_first[:DOTS_SHOWN]
    ]
    shown = [
        _nodes_value(answers, tiles, now),
        workers_value(latest_sample(answers["metrics"])),
        _cores_value(answers),
    ]
    if heads:  # Ray and Dask have none
        shown.insert(0, _heads_value(heads))
    return {
        "values": values(*shown),
        "dots": columns(("key", "color", "title"), dots),
        "alerts": columns(Alert._fields, _head_alerts(heads) + _node_alerts(tiles)),
        "note": note(""),
    }


def _is_down(head: HeadRow) -> bool:
    return head["state"] == "unreachable"


def _heads_value(heads: Sequence[HeadRow]) -> Value:
    running = sum(not _is_down(head) for head in heads)
    spare = _spare_heads(heads)
    details = f"survives {counted(spare, 'failure')}" if spare > 0 else ""
    return "heads", "Heads", f"{running} of {len(heads)}", details, running


def _spare_heads(heads: Sequence[HeadRow]) -> int:
    """Return how many further heads can fail before the cluster loses its majority."""
    return sum(not _is_down(head) for head in heads) - (len(heads) // 2 + 1)


def _nodes_value(answers: Answers, tiles: Sequence[Tile], now: float) -> Value:
    running = [tile.name for tile in tiles if tile.state not in (LOST, SILENT)]
    lost = [
        node["removed"]
        for node in answers["gone_nodes"]
        if node["cause"] != NODE_LEFT and now - node["removed"] < SPANS["day"].seconds
    ]
    details = _listed(running)
    if lost:
        details = f"{len(lost)} lost, {short_duration(now - max(lost))} ago"
    return "nodes", "Nodes", f"{len(running)} of {len(tiles)}", details, len(running)


def _cores_value(answers: Answers) -> Value:
    """The cores of a machine count once, however many CPUs its nodes offer to tasks."""
    sample = latest_sample(answers["metrics"])
    cores = sample["cpus"] if sample else 0
    cpus, gpus = (
        sum(node["resources"].get(name, 0.0) for node in answers["nodes"] if node["alive"])
        for name in ("CPU", "GPU")
    )
    details = []
    if cpus != cores:
        details.append(f"offered as {counted(round(cpus), 'CPU')}")
    if gpus:
        details.append(f"and {counted(round(gpus), 'GPU')}")
    return count_value("cores", "Cores", cores, ", ".join(details))


def _head_alerts(heads: Sequence[HeadRow]) -> list[Alert]:
    down = [head["address"] for head in heads if _is_down(head)]
    if not down:
        return []
    title = f"{len(down)} of {len(heads)} heads {'is' if len(down) == 1 else 'are'} down: {_listed(down)}."
    risk = "Work continues."
    if _spare_heads(heads) <= 0:
        risk = "The cluster stops if another head fails."
    return [Alert("error", title, f"{risk} To bring it back, repeat its “rustray start” command.")]


def _node_alerts(tiles: Sequence[Tile]) -> list[Alert]:
    kinds = (
        (
            LOST,
            "warning",
            "Lost",
            "“rustray status” shows the cause. To replace it, repeat its start command.",
        ),
        (SILENT, "error", "Not responding", "Check the machine and its network."),
        (NEARLY_FULL, "warning", "Memory nearly full", "Tasks may wait, and objects may move to disk."),
    )
    alerts = []
    for state, level, title, text in kinds:
        if names := [tile.name for tile in tiles if tile.state == state]:
            alerts.append(Alert(level, f"{title}: node {_listed(names)}.", text))
    return alerts


def _listed(names: Sequence[str]) -> str:
    text = ", ".join(names[:NAMES_SHOWN])
    if len(names) > NAMES_SHOWN:
        text += f" and {len(names) - NAMES_SHOWN} more"
    return text


def runs_table(answers: Answers, now: float) -> PanelTable:
    """Return the table of the panel from "runs", and from "function_metrics" for tasks outside cells and maps."""
    # A sweep that was run again is no longer a failure. `%rustray runs` still lists its earlier attempts.
    replaced = replaced_ids(answers["runs"])
    runs = [run for run in answers["runs"] if run.state == "done" or run.id not in replaced]
    errors = answers["errors"]
    # The calls of a workspace count as tasks with the name of their cell.
    names = {run.name for run in runs if run.kind == "cell"}
    functions = [row for row in answers["function_metrics"] if row.total and not row.is_map]
    functions = [row for row in functions if row.name not in names]
    # Work in progress comes first, then ended work with the newest first, then workspaces and actors.
    active = [_run_row(run, now) for run in runs if run.has_elements and run.is_active]
    active += [
        _function_row(row, errors, now) for row in sorted(functions, key=lambda row: row.name) if row.active
    ]
    ended = [(end_of(run), _run_row(run, now)) for run in runs if run.has_elements and not run.is_active]
    ended += [(row.last_active, _function_row(row, errors, now)) for row in functions if not row.active]
    ended.sort(key=lambda pair: -pair[0])
    rows = active + [row for _end, row in ended]
    processes = [_run_row(run, now) for run in runs if not run.has_elements]
    return {
        **list_sources(rows[:RUNS_SHOWN] + processes[:RUNS_SHOWN]),
        "values": values(
            count_value("active", "Active", len(active)),
            count_value("failed", "Failed", sum(row.state in ("failed", "lost") for row in rows)),
        ),
        "note": note("" if rows or processes else "No runs yet. Cells, maps, tasks and actors appear here."),
    }


def end_of(run: Run) -> float:
    return run.started + (run.seconds or 0.0)


def _run_row(run: Run, now: float) -> ListRow:
    times = []
    if run.seconds is not None:
        times.append(short_duration(run.seconds))
        if not run.is_active:
            times.append(_ago(now - end_of(run)))
    parts = ((run.done, DONE), (run.failed, FAILED), (run.running, RUNNING))
    return ListRow(
        state=run.state,
        color=OF_RUNS[run.state],
        name=run.name,
        origin=" · ".join(filter(None, (run.kind, run.notebook))),
        bar=stacked_bar(run.total, parts) if run.total else [],
        details=summary(run),
        time=" · ".join(filter(None, times)),
        text=run.error,
        target=RUN_TARGET + run.id,
    )


def _function_row(row: ProgressRow, errors: Sequence[ErrorGroup], now: float) -> ListRow:
    state: RunState = "done"
    if row.active:
        state = "running" if row.running or row.rate else "waiting"
    elif row.failed:
        state = "failed"
    elif row.cancelled:
        state = "stopped"
    counts = task_counts(row.total, row.done, row.failed, stopped=row.cancelled, running=row.running)
    error = next((group for group in errors if row.failed and group.function == row.name), None)
    return ListRow(
        state=state,
        color=OF_RUNS[state],
        name=row.name,
        origin="tasks",
        bar=task_bar(row),
        details=", ".join(filter(None, [*counts, time_left(row.remaining_s)])),
        text=error.message.partition("\n")[0] if error else "",
        target=error.key if error else "",
        time="" if row.active else _ago(now - row.last_active),
    )


def _ago(seconds: float) -> str:
    return "just ended" if seconds < 10 else f"ended {short_duration(seconds)} ago"
