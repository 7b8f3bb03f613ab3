"""The empty Bokeh figures of the page of a run. `run_page` has their data. Grey texts suit both themes."""

from __future__ import annotations

import math
from typing import Any

from bokeh.core.properties import value
from bokeh.embed import json_item
from bokeh.models import (
    BasicTicker,
    BasicTickFormatter,
    ColumnDataSource,
    DataRange1d,
    HoverTool,
    LinearScale,
    NumeralTickFormatter,
    Range1d,
)
from bokeh.plotting import column, figure, row

from rustray._base.text.colours import FAILED, GREY
from rustray._ui.dashboard.plots import FONT, bare_plot, show_axes
from rustray._ui.dashboard.run_page import Drawing

TOOLS = "box_zoom,wheel_zoom,pan,reset"
TOOLTIP = [("input", "@input"), ("row", "@row")]
PER_ROW = 3
X_TICKS = 4
PLAIN_DIGITS = 7
"""A tick with more digits gets an exponent. By default, Bokeh writes 200000 as 2.000e+5."""


def _source(name: str, *columns: str) -> ColumnDataSource:
    return ColumnDataSource({column: [] for column in columns}, name=name)


def _plot(title: str, x_name: str, **options: Any) -> figure:
    plot = bare_plot(title, tools=TOOLS, toolbar_location="above", min_border_right=16, **options)
    show_axes(plot)
    plot.toolbar.logo = None
    plot.toolbar.autohide = True
    plot.xaxis.update(
        axis_label=x_name,
        axis_label_text_color=GREY,
        axis_label_text_font=FONT,
        axis_label_text_font_size="12px",
        axis_label_text_font_style="normal",
    )
    return plot


def item(drawing: Drawing) -> dict[str, Any]:
    """Return the plots and the timeline, in the format of BokehJS's `embed_item`."""
    points = _source("points", "x", "input", "row", "colour", *(f"y{at}" for at in range(len(drawing.ys))))
    x_range = DataRange1d()
    plots = []
    for number, y in enumerate(drawing.ys):
        plot = _plot(
            y.name,
            drawing.x.name,
            height=270,
            x_range=x_range,
            x_axis_type=drawing.x.kind,
            y_axis_type=y.kind,
        )
        dots = plot.scatter("x", f"y{number}", source=points, color="colour", size=6)
        plot.y_range.update(renderers=[dots])
        if y.starts_at_zero:
            plot.y_range.update(start=0)
        plot.xaxis.ticker.desired_num_ticks = X_TICKS  # type: ignore[union-attr]
        for axis, scale in (plot.xaxis, drawing.x), (plot.yaxis, y):
            if scale.kind == "linear":
                axis.formatter = BasicTickFormatter(power_limit_high=PLAIN_DIGITS)
        # A failure has no y, so its mark stays at the bottom at each zoom.
        plot.extra_y_ranges = {"marks": Range1d(start=0, end=1, bounds=(0, 1), min_interval=1)}
        plot.extra_y_scales = {"marks": LinearScale()}
        marks = plot.scatter(
            "x",
            0.03,
            source=_source(f"marks{number}", "x", "input", "row", "marker"),
            marker="marker",
            color=FAILED,
            size=10,
            line_width=2,
            angle=math.pi / 2,
            y_range_name="marks",
        )
        plot.add_tools(HoverTool(renderers=[dots, marks], tooltips=TOOLTIP, visible=False))
        plots.append(plot)
    per_row = PER_ROW if len(plots) != PER_ROW + 1 else 2
    rows = [
        row(plots[at : at + per_row], sizing_mode="stretch_width") for at in range(0, len(plots), per_row)
    ]
    return dict(json_item(column([*rows, _timeline()], sizing_mode="stretch_width")))


def _timeline() -> figure:
    source = _source("bars", "start", "end", "lane", "input", "colour", "time", "label")
    plot = _plot("Timeline, with a line for each worker", "time since the start", height=200, name="timeline")
    plot.x_range.update(start=0)
    plot.y_range.update(flipped=True)
    plot.yaxis.visible = plot.ygrid.visible = False
    plot.xaxis.formatter = NumeralTickFormatter(format="00:00:00")
    plot.xaxis.ticker = BasicTicker(min_interval=1)
    bars = plot.hbar(
        y="lane", left="start", right="end", height=0.8, source=source, color="colour", fill_alpha=0.3
    )
    plot.text(
        x="start",
        y="lane",
        text="label",
        source=source,
        x_offset=3,
        text_baseline="middle",
        text_color=GREY,
        text_font=value(FONT),
        text_font_size="11px",
    )
    plot.add_tools(
        HoverTool(renderers=[bars], tooltips=[("input", "@input"), ("time", "@time")], visible=False)
    )
    return plot
