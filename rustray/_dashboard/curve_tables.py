"""The table of the panel "curves": the growing lists of runs. `curves.js` draws equal names over each other."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rustray._base.model.previews import MAX_DRAWN, Curve, Preview
from rustray._base.model.runs import Run
from rustray._base.text import clock, colours
from rustray._dashboard.overview_tables import RUN_TARGET
from rustray._dashboard.panel_tables import columns, count_value, note, values
from rustray._dashboard.readers import AnswerReader
from rustray._maps.preview.axes import LOG_RATIO
from rustray._maps.preview.cells import input_name
from rustray._maps.preview.curves import undrawn_note
from rustray._maps.preview.drawn import colour_of

EMPTY = "No curves yet. Each list of numbers that grows in a %%remote cell or a long iteration appears here."
Cells = Sequence[tuple[Run, bytes]]


def _scale(numbers: Sequence[float]) -> str:
    """Only the extremes decide, so that the axis does not change back and forth."""
    return "log" if 0 < LOG_RATIO * min(numbers, default=0) <= max(numbers) else "linear"


class _Owner(NamedTuple):
    """A cell or an element, with its entry in the legend."""

    label: str
    colour: str
    run: Run
    state: str
    curves: Mapping[str, Curve]


class CellCurves(AnswerReader[Cells]):
    """A cell keeps its colour while it is shown. A new cell gets the colour that is used least.

    An element of a map has the same colour as on its card.
    """

    def __init__(self) -> None:
        self._colours: dict[str, str] = {}
        self.add([], 0.0)

    def _owners(self, previews: Sequence[tuple[Run, Preview]]) -> list[_Owner]:
        """Of several maps, the running elements are drawn first, and then those of the newest map."""
        self._colours = {
            run.id: self._colours[run.id] for run, _preview in previews if run.id in self._colours
        }
        names = [run.name for run, _preview in previews]
        labels = {
            run.id: run.name if names.count(run.name) == 1 else f"{run.name}, {clock(run.started)}"
            for run, _preview in previews
        }
        elements = []
        for run, preview in previews:
            for drawn in preview.drawn:
                shown = drawn._replace(is_running=drawn.is_running and run.is_active)  # its owner may be lost
                label = f"{labels[run.id]} {input_name(drawn.inputs, drawn.element)}"
                state = "running" if shown.is_running else "ended"
                elements.append(_Owner(label, colour_of(shown), run, state, drawn.curves))
        owners = sorted(elements, key=lambda owner: owner.state == "running")[-MAX_DRAWN:]
        for run, preview in previews:
            if run.kind == "cell":
                used = [
                    *self._colours.values(),
                    *(owner.colour for owner in owners if owner.run.kind == "map"),
                ]
                colour = self._colours.setdefault(run.id, min(colours.FUNCTIONS, key=used.count))
                owners.append(_Owner(labels[run.id], colour, run, run.state, preview.curves))
        return owners

    def add(self, answer: Cells, now: float) -> None:
        runs = sorted(answer, key=lambda cell: cell[0].started)
        previews = [(run, Preview.unpack(packed)) for run, packed in runs]
        owners = self._owners(previews)
        legend = []
        lines = []
        gaps = []
        numbers = defaultdict[str, list[float]](list)
        for owner in owners:
            look = owner.label, owner.colour, RUN_TARGET + owner.run.id
            legend.append((*look, owner.state))
            for name, curve in owner.curves.items():
                xs = [at for at, _number in curve]
                ys = [float(f"{number:.6g}") if math.isfinite(number) else None for _at, number in curve]
                lines.append((*look, name, xs, ys, xs[-1], ys[-1]))
                gaps += [(*look, name, x) for x, y in zip(xs, ys, strict=True) if y is None]
                numbers[name] += [y for y in ys if y is not None]
        drawn = sum(owner.run.kind == "map" for owner in owners)
        undrawn = sum(len(preview.drawn) + preview.undrawn for _run, preview in previews) - drawn
        remark = undrawn_note(drawn, undrawn) if undrawn else ""
        scales = ((name, _scale(ys)) for name, ys in numbers.items())
        common = "cell", "color", "target"
        self._answer = {
            "values": values(count_value("cells", "Runs", len(runs))),
            "legend": columns((*common, "state"), legend),
            "plots": columns(("name", "scale"), scales),
            "lines": columns((*common, "name", "xs", "ys", "x", "y"), lines),
            "gaps": columns((*common, "name", "x"), gaps),
            "note": note(remark if lines else EMPTY),
        }
