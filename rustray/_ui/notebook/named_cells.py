"""`rustray_cells`: the results of cells by name."""

from __future__ import annotations

from collections import UserDict
from typing import Any

CELLS = "rustray_cells"
"""The name of the notebook variable."""
MAX_NAMED_CELLS = 100
"""The maximum number of cells. The oldest are removed first."""


class NamedCells(UserDict[str, Any]):
    """The results of cells by name.

    The result of a background cell is a ref. The result of a cell with `--name` is its value. A cell with `--map` has
    its `MapResults` in both cases.
    """

    def __setitem__(self, name: str, given: object) -> None:
        self.data.pop(name, None)
        self.data[name] = given
        while len(self.data) > MAX_NAMED_CELLS:
            del self.data[next(iter(self.data))]

    def __missing__(self, name: str) -> Any:
        raise KeyError(
            f"There is no result of a cell named {name!r}. Either the cell has not run, or its last run failed or "
            "was stopped."
        )


def named_cells(space: dict[str, object]) -> NamedCells:
    """Return the notebook's `rustray_cells` from its variables. It is created if necessary."""
    results = space.get(CELLS)
    if not isinstance(results, NamedCells):
        results = space[CELLS] = NamedCells()
    return results
