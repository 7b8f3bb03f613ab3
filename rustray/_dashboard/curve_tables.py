"""The table of the panel "curves": the growing lists of cells. `curves.js` draws equal names over each other."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Sequence

from rustray._base.model.previews import Preview
from rustray._base.model.runs import Run
from rustray._base.text import clock, colours
from rustray._dashboard.overview_tables import RUN_TARGET
from rustray._dashboard.panel_tables import columns, count_value, note, values
from rustray._dashboard.readers import AnswerReader
from rustray._maps.preview.axes import LOG_RATIO

EMPTY = "No curves yet. Each list of numbers that grows in a %%remote cell appears here."
Cells = Sequence[tuple[Run, bytes]]


def _scale(numbers: Sequence[float]) -> str:
    """Only the extremes decide, so that the axis does not change back and forth."""
    return "log" if 0 < LOG_RATIO * min(numbers, default=0) <= max(numbers) else "linear"


class CellCurves(AnswerReader[Cells]):
    """A cell keeps its colour while it is shown. A new cell gets the colour that is used least."""

    def __init__(self) -> None:
        self._colours: dict[str, str] = {}
        self.add([], 0.0)

    def add(self, answer: Cells, now: float) -> None:
        cells = sorted(answer, key=lambda cell: cell[0].started)
        self._colours = {run.id: self._colours[run.id] for run, _packed in cells if run.id in self._colours}
        names = [run.name for run, _packed in cells]
        legend = []
        lines = []
        gaps = []
        numbers = defaultdict[str, list[float]](list)
        for run, packed in cells:
            least_used = min(colours.FUNCTIONS, key=list(self._colours.values()).count)
            label = run.name if names.count(run.name) == 1 else f"{run.name}, {clock(run.started)}"
            look = label, self._colours.setdefault(run.id, least_used), RUN_TARGET + run.id
            legend.append((*look, run.state))
            for name, curve in Preview.unpack(packed).curves.items():
                xs = [at for at, _number in curve]
                ys = [float(f"{number:.6g}") if math.isfinite(number) else None for _at, number in curve]
                lines.append((*look, name, xs, ys, xs[-1], ys[-1]))
                gaps += [(*look, name, x) for x, y in zip(xs, ys, strict=True) if y is None]
                numbers[name] += [y for y in ys if y is not None]
        scales = ((name, _scale(ys)) for name, ys in numbers.items())
        common = "cell", "color", "target"
        self._answer = {
            "values": values(count_value("cells", "Cells", len(cells))),
            "legend": columns((*common, "state"), legend),
            "plots": columns(("name", "scale"), scales),
            "lines": columns((*common, "name", "xs", "ys", "x", "y"), lines),
            "gaps": columns((*common, "name", "x"), gaps),
            "note": note("" if lines else EMPTY),
        }
