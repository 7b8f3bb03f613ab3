"""The plots and the table on the page of a run. `run.js` of the server extension shows them.

A figure depends only on its `Drawing`. While that stays the same, the page replaces only the data, and keeps its zoom.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape
from typing import NamedTuple

from rustray._base.model.previews import Preview, Sample, is_not_finite
from rustray._base.model.runs import RunningInput
from rustray._base.text import byte_size, colours, duration
from rustray._base.text.table import html_table
from rustray._maps.preview.axes import is_logarithmic
from rustray._maps.preview.card_part import colours_of, notes_of, shown_values
from rustray._maps.preview.cells import cell_text, input_name
from rustray._maps.preview.columns import Column, Kind, Table
from rustray._ui.dashboard.runs import RunView

Source = Mapping[str, Sequence[object]]
MAX_LISTED = 200


class Scale(NamedTuple):
    """`kind` is Bokeh's type of the axis: "linear", "log" or "datetime"."""

    name: str
    kind: str
    starts_at_zero: bool = False

    @classmethod
    def of(cls, column: Column, *, is_time: bool = False) -> Scale:
        """An axis of times starts at zero. Otherwise it would enlarge the noise of equal times."""
        if column.kind is Kind.DATE:
            return cls(column.name, "datetime")
        numbers = [number for number in column.numbers if number is not None]
        if is_logarithmic(numbers):
            return cls(column.name, "log")
        return cls(column.name, "linear", starts_at_zero=is_time)


class Drawing(NamedTuple):
    x: Scale
    ys: tuple[Scale, ...]


class PageData(NamedTuple):
    """`choices` are the columns for both axes, and `sources` has the data of the figures by Bokeh's names."""

    drawing: Drawing
    choices: Sequence[str]
    sources: Mapping[str, Source]
    notes_html: str
    table_html: str


def page_data(view: RunView, x_name: str = "", y_name: str = "") -> PageData | None:
    """Return None if the run has no preview. The names are the user's choice for the x axis and the first plot."""
    preview = Preview.unpack(view.details.preview)
    samples = preview.samples
    if not samples:
        return None
    table = Table.of(samples)
    memory = Column.of("memory (MiB)", [sample.memory / 2**20 or None for sample in samples])
    columns = [*table.inputs, *table.values, table.time, memory, table.position]
    choices = {column.name: column for column in reversed(columns) if column.kind is not Kind.TEXT}
    x = choices.get(x_name, table.x)
    ys = [*shown_values(table, preview), table.time]
    if (chosen := choices.get(y_name)) is not None:
        ys = [chosen, *(column for column in ys if column is not chosen)]
    names = [_name(sample) for sample in samples]
    colour_of = colours_of(table.groups)
    groups = table.groups.cells if table.groups else [None] * len(samples)
    points: dict[str, Sequence[object]] = {
        "x": _places(x),
        "input": names,
        "row": [_row_text(sample) for sample in samples],
        "colour": [
            colours.FAILED if sample.has_failed else colour_of.get(group, colours.BLUE)
            for sample, group in zip(samples, groups, strict=True)
        ],
    }
    sources = {"points": points, "bars": _bars(samples, view.details.running, view.run.seconds or 0.0)}
    for number, y in enumerate(ys):
        points[f"y{number}"] = _places(y)
        marked = [at for at, sample in enumerate(samples) if sample.has_failed or is_not_finite(y.cells[at])]
        marks = {name: [points[name][at] for at in marked] for name in ("x", "input", "row")}
        marks["marker"] = ["x" if samples[at].has_failed else "dash" for at in marked]
        sources[f"marks{number}"] = marks
    return PageData(
        Drawing(Scale.of(x), tuple(Scale.of(y, is_time=y is table.time) for y in ys)),
        choices=list(reversed(choices)),
        sources=sources,
        notes_html=" ".join(notes_of(preview, table)),
        table_html=_slowest_html(samples),
    )


def _places(column: Column) -> list[float | None]:
    factor = 1000 if column.kind is Kind.DATE else 1  # Bokeh counts milliseconds
    return [None if number is None else factor * number for number in column.numbers]


def _name(sample: Sample) -> str:
    return input_name(sample.inputs, sample.element)


def _row_text(sample: Sample) -> str:
    if sample.has_failed:
        return "failed"
    return ", ".join(f"{name}={cell_text(cell)}" for name, cell in sample.values.items())


def _by_element(samples: Sequence[Sample]) -> list[Sample]:
    return list({sample.element: sample for sample in samples}.values())


class _Bar(NamedTuple):
    start: float
    end: float
    lane: int
    input: str
    colour: str


def _bars(samples: Sequence[Sample], running: Sequence[RunningInput], now: float) -> Source:
    """Each worker has a lane. The worker of a running element is unknown, so it takes a free lane."""
    bars = [
        _Bar(
            start=max(0.0, sample.ended - (sample.seconds or 0.0)),
            end=sample.ended,
            lane=sample.worker,
            input=_name(sample),
            colour=colours.FAILED if sample.has_failed else colours.DONE,
        )
        for sample in _by_element(samples)
    ]
    free_since = {bar.lane: bar.end for bar in sorted(bars, key=lambda bar: bar.end)}
    for element in sorted(running, key=lambda element: element.started):
        # Both times are measured on arrival, so they may overlap a little.
        free = (lane for lane, since in free_since.items() if since <= element.started + 0.5)
        lane = max(free, key=free_since.__getitem__, default=max(free_since) + 1)
        free_since[lane] = float("inf")
        bars.append(_Bar(element.started, now, lane, element.name, colours.RUNNING))
    source = {name: [getattr(bar, name) for bar in bars] for name in _Bar._fields}
    source["time"] = [duration(max(0.0, bar.end - bar.start)) for bar in bars]
    return source


def _slowest_html(samples: Sequence[Sample]) -> str:
    slowest = sorted(_by_element(samples), key=lambda sample: -(sample.seconds or 0.0))
    rows = [
        [
            _name(sample),
            "" if sample.seconds is None else duration(sample.seconds),
            byte_size(sample.memory) if sample.memory else "",
            "failed" if sample.has_failed else "",
        ]
        for sample in slowest[:MAX_LISTED]
    ]
    return html_table(["input", "time", "memory", ""], rows, [1, 2])


def code_html(view: RunView) -> str:
    return f"<pre>{escape(view.details.code)}</pre>" if view.details.code else ""
