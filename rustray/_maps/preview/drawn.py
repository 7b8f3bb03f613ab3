"""Chooses the elements whose growing lists are drawn, and gives each a colour."""

from collections.abc import Callable, Container, Mapping, Sequence

from rustray._base.model.previews import MAX_DRAWN, Cell, ElementCurves
from rustray._base.text import colours
from rustray._base.wire.messages.tasks import Curves
from rustray._maps.curves.points import coarser

BUCKETS = 64
"""The curve of an element is coarser than a cell's, because a report has many."""


class DrawnElements:
    """A running element takes the place of the oldest ended one. So a curve never vanishes while it grows."""

    def __init__(self) -> None:
        self._drawn: dict[int, ElementCurves] = {}
        self._seen: set[int] = set()

    @property
    def elements(self) -> list[ElementCurves]:
        return list(self._drawn.values())

    @property
    def undrawn(self) -> int:
        return len(self._seen) - len(self._drawn)

    @property
    def points(self) -> int:
        return sum(len(curve) for drawn in self._drawn.values() for curve in drawn.curves.values())

    def add(self, curves: Curves, inputs: Callable[[int], Mapping[str, Cell]]) -> None:
        """Replace the curves of a running element. `inputs` returns the parameters for an index."""
        element = curves.element
        assert element is not None
        self._seen.add(element)
        drawn = self._drawn.get(element)
        if drawn is None:
            if not self._make_room():
                return
            drawn = ElementCurves(element, inputs(element), {}, self._free_colour())
        short = {
            name: [(at, float(f"{number:.6g}")) for at, number in coarser(curve, BUCKETS)]
            for name, curve in curves.points.items()
        }
        self._drawn[element] = drawn._replace(curves=short, is_partial=curves.is_partial)

    def _make_room(self) -> bool:
        if len(self._drawn) < MAX_DRAWN:
            return True
        ended = next((drawn for drawn in self._drawn.values() if not drawn.is_running), None)
        if ended is None:
            return False
        del self._drawn[ended.element]
        return True

    def _free_colour(self) -> str:
        """Above all, the running elements must differ."""
        running = [drawn.colour for drawn in self._drawn.values() if drawn.is_running]
        used = [drawn.colour for drawn in self._drawn.values()]
        return min(colours.FUNCTIONS, key=lambda colour: (running.count(colour), used.count(colour)))

    def end(self, elements: Container[int] | None = None) -> bool:
        """Mark these elements as ended, or all. Return whether a drawn one was among them."""
        running = [element for element, drawn in self._drawn.items() if drawn.is_running]
        ended = [element for element in running if elements is None or element in elements]
        for element in ended:
            self._drawn[element] = self._drawn[element]._replace(is_running=False)
        return bool(ended)


def colour_of(drawn: ElementCurves) -> str:
    return drawn.colour if drawn.is_running else colours.pale(drawn.colour)


def ended_first(elements: Sequence[ElementCurves]) -> list[ElementCurves]:
    """Return the order of drawing, in which the running elements are on top."""
    return sorted(elements, key=lambda drawn: drawn.is_running)
