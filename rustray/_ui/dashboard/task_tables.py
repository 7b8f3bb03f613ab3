"""The tables of the panels about tasks: the Gantt chart, progress by function, and the queues."""

from __future__ import annotations

from collections.abc import Iterable
from heapq import nlargest

from rustray._base.model.rows import LevelRow, numbers
from rustray._base.text import duration, rate_text, short_duration
from rustray._base.text.colours import CANCELLED, DONE, FAILED, GREY, LEVELS, RUNNING, SUSPENDED, WAITING
from rustray._ui.dashboard.columns import (
    UNKNOWN,
    Bar,
    Columns,
    PanelTable,
    Value,
    axis,
    bar_labels,
    bar_parts,
    cluster_columns,
    columns,
    count_value,
    latest_sample,
    legend,
    note,
    number,
    plot_rows,
    rate,
    short_function,
    short_node,
    shown_of,
    stacked_bar,
    values,
)
from rustray._ui.dashboard.readers import (
    SHOWN_S,
    STREAM_S,
    Answers,
    ProgressRow,
    TaskBar,
    TaskTimeline,
    Worker,
)

LANES = 32
"""Maximum number of workers shown. The busiest are selected."""
BARS = 1500
FUNCTIONS_IN_LEGEND = 6
RUNNING_ALPHA = 0.4
"""Running tasks are pale and have an outline in the colour of their function."""
LANE_PX = 20
FRAME_PX = 50
"""The height of the title and the time axis."""


def tasks_table(answers: Answers, now: float) -> PanelTable:
    """Return the table of the panel from "task_events", "function_metrics" and "metrics"."""
    stream = answers["task_events"]
    busiest = nlargest(
        LANES,
        {**stream.workers, **stream.running},
        key=lambda worker: sum(min(bar.busy, STREAM_S) for bar in stream.of(worker)),
    )
    lanes = _lane_names(sorted(busiest))
    longest = nlargest(
        BARS,
        ((lane, bar) for worker, lane in lanes.items() for bar in stream.of(worker)),
        key=lambda pair: pair[1].end - pair[1].start,
    )
    bars = sorted(longest, key=lambda pair: pair[1].start)
    return {
        "bars": {
            "lane": [lane for lane, _bar in bars],
            "left": [round(bar.start - now, 2) for _lane, bar in bars],
            "right": [round(bar.end - now, 2) for _lane, bar in bars],
            "color": [answers["colours"][bar.function] for _lane, bar in bars],
            "alpha": [RUNNING_ALPHA if bar.is_running else 1.0 for _lane, bar in bars],
            "line": [_outline(bar, answers) for _lane, bar in bars],
            "function": [bar.function for _lane, bar in bars],
            "took": [_run_time(bar) for _lane, bar in bars],
            "outcome": [bar.outcome for _lane, bar in bars],
            "target": [bar.task for _lane, bar in bars],
        },
        "failures": columns(
            ("lane", "ago"),
            ((lane, round(min(0.0, bar.end - now), 2)) for lane, bar in bars if bar.outcome == "failed"),
        ),
        "values": _task_values(answers, stream),
        "legend": legend([*_function_legend(answers, stream), *_outcome_legend(stream)]),
        "note": note("" if bars else f"No tasks in the last {STREAM_S:.0f} s"),
        "set": {
            "gantt": {"height": max(1, len(lanes)) * LANE_PX + FRAME_PX},
            "lanes": {"factors": [*lanes.values()][::-1]},
        },
    }


def _lane_names(workers: list[Worker]) -> dict[Worker, str]:
    """Return process ids, with the node's name if there are several nodes. The names are unique."""
    has_one_node = len({node for node, _pid in workers}) < 2
    names = {
        (node, pid): str(pid) if has_one_node else f"{short_node(node.removeprefix('node-'), 10)} {pid}"
        for node, pid in workers
    }
    if len(set(names.values())) < len(names):
        return {(node, pid): f"{node} {pid}" for node, pid in workers}
    return names


def _function_legend(answers: Answers, stream: TaskTimeline) -> list[tuple[str, str]]:
    """Return the most frequent functions. If several have the same colour, only the first is listed."""
    by_colour: dict[str, str] = {}
    for function, _count in stream.count("function").most_common():
        by_colour.setdefault(answers["colours"][function], function)
        if len(by_colour) == FUNCTIONS_IN_LEGEND:
            break
    return [(short_function(function), colour) for colour, function in by_colour.items()]


def _outcome_legend(stream: TaskTimeline) -> list[tuple[str, str]]:
    outcomes = stream.count("outcome")
    rows = (
        ("running", "pale: running", GREY),
        ("failed", "outline and cross: failed", FAILED),
        ("cancelled", "outline: cancelled", CANCELLED),
    )
    return [(label, color) for outcome, label, color in rows if outcomes[outcome]]


def _outline(bar: TaskBar, answers: Answers) -> str | None:
    if bar.is_running:
        return answers["colours"][bar.function]
    return {"failed": FAILED, "cancelled": CANCELLED}.get(bar.outcome)


def _run_time(bar: TaskBar) -> str:
    if bar.is_running:
        return f"{duration(bar.busy)} so far"
    if bar.tasks == 1:
        return duration(bar.busy)
    return f"{number(bar.tasks)} tasks, {duration(bar.busy / bar.tasks)} each"


def _task_values(answers: Answers, stream: TaskTimeline) -> Columns:
    sample = latest_sample(answers["metrics"])
    finished = sample["tasks_per_s"] if sample else None
    workers = len({*stream.workers, *stream.running})
    return values(
        ("tasks", "Tasks", UNKNOWN if finished is None else rate(finished), "", finished),
        count_value("workers", "Workers", workers, shown_of(min(LANES, workers), workers)),
        # The failed bars of the stream may be batches, so all counts come from the functions.
        *_state_values(answers["function_metrics"], ("running", "waiting", "failed")),
    )


def _state_values(rows: list[ProgressRow], states: Iterable[str]) -> list[Value]:
    return [
        count_value(state, state.capitalize(), sum(getattr(row, state) for row in rows)) for state in states
    ]


FUNCTIONS_SHOWN = 12
TASK_STATES = {"done": DONE, "failed": FAILED, "cancelled": CANCELLED, "running": RUNNING, "waiting": WAITING}
"""Attributes of `ProgressRow`, with their colours."""


def progress_table(answers: Answers, now: float) -> PanelTable:
    """Return the table of the panel from "function_metrics"."""
    rows = [row for row in answers["function_metrics"] if row.total != 0]
    shown = rows[:FUNCTIONS_SHOWN]
    return {
        "parts": bar_parts(map(_task_bar, shown), "state", "count", "function"),
        "rows": bar_labels((row.name, _progress_details(row)) for row in shown),
        "values": values(
            count_value("functions", "Functions", len(rows), shown_of(len(shown), len(rows))),
            *_state_values(rows, TASK_STATES),
        ),
        "legend": legend(TASK_STATES.items()),
        "note": note("" if shown else f"No tasks in the last {SHOWN_S / 60:.0f} min"),
        "set": plot_rows("bars", len(shown), title_px=4),
    }


def _task_bar(row: ProgressRow) -> Bar:
    counts = {state: getattr(row, state) for state in TASK_STATES}
    return stacked_bar(
        row.total or sum(counts.values()),
        ((count, TASK_STATES[state], state, f"{count:,}", row.name) for state, count in counts.items()),
    )


def _progress_details(row: ProgressRow) -> str:
    """Return, for example, "120/300 · 52/s · 4 s left"."""
    details = [f"{row.done:,} done" if row.total is None else f"{row.done:,}/{row.total:,}"]
    if row.failed:
        details.append(f"{row.failed:,} failed")
    if row.cancelled:
        details.append(f"{row.cancelled:,} cancelled")
    if row.rate and row.active:
        details.append(rate_text(row.rate))
    if row.remaining_s is not None:
        details.append(f"{short_duration(row.remaining_s)} left")
    return " · ".join(details)


SLOT_STATES = {
    "running": ("in use", RUNNING),
    "suspended": ("suspended", SUSPENDED),
    "waiting": ("requested", WAITING),
}
"""(label, colour) by key in the answer to "levels". These are slots, not tasks: one slot runs many tasks in turn."""
LEVEL_NAMES = tuple(f"level{level}" for level in range(len(LEVELS)))


def queues_table(answers: Answers, now: float) -> PanelTable:
    """Return the table of the panel from "metrics" and "levels"."""
    samples = answers["metrics"]
    levels = answers["levels"]
    largest = max([1, *(sum(numbers(row)[state] for state in SLOT_STATES) for row in levels)])
    return {
        "samples": {
            **cluster_columns(samples, now, ["suspended"]),
            **columns(LEVEL_NAMES, (sample["levels"] for sample in samples)),
        },
        "parts": bar_parts((_level_bar(row, largest) for row in levels), "state", "count", "tasks"),
        "rows": bar_labels(
            (f"Level {row['level']}: {_task_length(row)}", _level_details(row)) for row in levels
        ),
        "values": values(
            *(
                count_value(state, f"Slots {label}", sum(numbers(row)[state] for row in levels))
                for state, (label, _color) in SLOT_STATES.items()
            ),
        ),
        "legend": legend(
            [*((f"level {level}", color) for level, color in enumerate(LEVELS)), *SLOT_STATES.values()]
        ),
        "note": note("" if levels else "No queues yet"),
        "set": {
            **axis("depth", (max(sum(sample["levels"]), sample["suspended"]) for sample in samples)),
            **plot_rows("levels_now", len(levels)),
        },
    }


def _level_bar(row: LevelRow, largest: float) -> Bar:
    return stacked_bar(
        largest,
        (
            (numbers(row)[state], color, label, numbers(row)[state], _task_length(row))
            for state, (label, color) in SLOT_STATES.items()
        ),
    )


def _task_length(row: LevelRow) -> str:
    quantum = row["quantum_s"]
    return f"tasks up to {duration(quantum)}" if quantum else "longer tasks"


def _level_details(row: LevelRow) -> str:
    counts = {label: numbers(row)[state] for state, (label, _color) in SLOT_STATES.items()}
    return " · ".join(f"{number(count)} {label}" for label, count in counts.items() if count) or "empty"
