"""Draws one small scatter plot as SVG. A card has no scripts, so it works in each front end and in a saved notebook."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from html import escape
from typing import NamedTuple

from rustray._base.text import colours
from rustray._maps.preview.axes import Axis

WIDTH = 300
HEIGHT = 150
TOP = 22
BOTTOM = HEIGHT - 32
PADDING = 6
CHAR_WIDTH = 6.5
MANY_POINTS = 120


class Series(NamedTuple):
    colour: str
    points: Sequence[tuple[float, float]]


class Plot(NamedTuple):
    """`failed` and `not_finite` are places on the x axis that have no y. The text has the colour of the theme."""

    title: str
    x_name: str
    x: Axis
    y: Axis
    series: Sequence[Series]
    failed: Sequence[float] = ()
    not_finite: Sequence[float] = ()

    def svg(self) -> str:
        left = round(8 + CHAR_WIDTH * max([3, *(len(label) for _tick, label in self.y.ticks)]))

        def across(number: float) -> int:
            return round(left + PADDING + self.x.share(number) * (WIDTH - left - 2 * PADDING))

        def up(number: float) -> int:
            return round(BOTTOM - PADDING - self.y.share(number) * (BOTTOM - TOP - 2 * PADDING))

        grid = [f"M{left} {up(tick)}H{WIDTH}" for tick, _label in self.y.ticks]
        frame = [
            f"M{left} {TOP}V{BOTTOM}H{WIDTH}",
            *(f"M{across(tick)} {BOTTOM}v4" for tick, _ in self.x.ticks),
        ]
        parts = [
            _path(grid, "currentColor", 'opacity=".12"'),
            _path(frame, "currentColor", 'opacity=".45"'),
            f'<g font-weight="bold">{_text(left, 13, self.title, "start")}</g>',
            _text((left + WIDTH) // 2, HEIGHT - 3, self.x_name, "middle"),
            *(_text(left - 4, up(tick) + 4, label, "end") for tick, label in self.y.ticks),
            *_x_labels([(across(tick), label) for tick, label in self.x.ticks]),
        ]
        size = 5 if sum(len(series.points) for series in self.series) <= MANY_POINTS else 3
        for colour, points in self.series:
            dots = (f"M{across(x)} {up(y)}h0" for x, y in points)
            parts.append(_path(dots, colour, f'stroke-width="{size}" stroke-linecap="round"'))
        bars = (f"M{across(x)} {TOP - 3}v7" for x in self.not_finite)
        parts.append(_path(bars, colours.FAILED, 'stroke-width="2"'))
        crosses = (f"M{across(x) - 4} {BOTTOM - 4}l8 8m0-8l-8 8" for x in self.failed)
        parts.append(_path(crosses, colours.FAILED, 'stroke-width="2"'))
        description = escape(f"{self.title} against {self.x_name}")
        picture = (
            f'<svg width="{WIDTH}" height="{HEIGHT}" role="img" aria-label="{description}" font-size="11" '
            f'fill="currentColor">{"".join(parts)}</svg>'
        )
        # In a notebook that is not trusted, Jupyter removes the tags of SVG. The labels would remain as one long word.
        return f'<div style="flex:none;font-size:0px">{picture}</div>'


def _x_labels(ticks: Sequence[tuple[int, str]]) -> list[str]:
    """Keep each label inside the plot, and leave out a label that would touch its neighbour."""
    labels = []
    free = 0.0
    for place, label in ticks:
        half = CHAR_WIDTH * len(label) / 2
        middle = max(half, min(WIDTH - half, place))
        if middle - half >= free:
            labels.append(_text(round(middle), BOTTOM + 15, label, "middle"))
            free = middle + half + 4
    return labels


def _path(steps: Iterable[str], colour: str, look: str) -> str:
    """Points at the same pixel are drawn once."""
    outline = "".join(dict.fromkeys(steps))
    return f'<path d="{outline}" fill="none" stroke="{colour}" {look}/>' if outline else ""


def _text(x: int, y: int, text: str, anchor: str) -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{escape(text)}</text>'
