"""The plots of the lists that grow in a cell. `_cells/curves/` finds them."""

from __future__ import annotations

import functools

from rustray._base.model.previews import Preview, Sample
from rustray._base.text import colours
from rustray._maps.preview.charts import Chart
from rustray._maps.preview.columns import Column
from rustray._maps.preview.plot import svg_of

ON_CARD = 6
PARTIAL = "A list grows too fast to read all its items, so its plot may lack spikes and NaNs."
NOT_FINITE = f'<b style="color:{colours.FAILED}">|</b> NaN or infinite.'


def curve_charts(preview: Preview) -> list[Chart]:
    charts = []
    for name, curve in preview.curves.items():
        indices, numbers = zip(*curve, strict=True)
        samples = [Sample(at, {"index": at}, {name: number}, None) for at, number in curve]
        x = Column.of("index", indices)
        charts.append(Chart(name, x, Column.of(name, numbers), samples, [colours.BLUE] * len(curve), "lines"))
    return charts


def curve_notes(preview: Preview, charts: list[Chart]) -> str:
    """Return the HTML of the sentences that explain the plots."""
    has_gaps = any(None in chart.y.numbers for chart in charts)
    return " ".join([NOT_FINITE] * has_gaps + [PARTIAL] * preview.is_partial)


@functools.lru_cache(maxsize=8)
def curves_html(packed: bytes) -> str:
    """Return the plots for a card, each with its newest number."""
    preview = Preview.unpack(packed)
    charts = curve_charts(preview)
    shown = charts[:ON_CARD]
    plots = "".join(
        svg_of(chart._replace(title=f"{chart.title}: {chart.y.cells[-1]:.4g}")) for chart in shown
    )
    notes = curve_notes(preview, shown)
    if len(charts) > ON_CARD:
        notes += f" The page of this cell has all {len(charts)} curves."
    look = "display:flex;flex-wrap:wrap;gap:4px 16px;margin:6px 0 2px"
    return f'<div style="{look}">{plots}</div><small style="opacity:.8">{notes}</small>'
