"""`rustray_cells`: the results of cells by name."""

from __future__ import annotations

import re
from collections import ChainMap
from collections.abc import Iterator, MutableMapping, Sequence
from typing import Any
from weakref import WeakValueDictionary

from rustray._runtime.maps.results import MapResults

CELLS = "rustray_cells"
"""The name of the notebook variable."""
MAX_NAMED_CELLS = 100
"""The maximum number of cells. The oldest are removed first."""
MAX_UNNAMED_BYTES = 256 << 20
"""The limit for the values of earlier maps that have only a number as their name, such as "cell_7"."""


class NamedCells(MutableMapping[str, Any]):
    """The results of cells by name.

    The result of a background cell is a ref. The result of a cell with `--name` is its value. A cell with `--map` has
    its `MapResults` in both cases.
    """

    def __init__(self) -> None:
        self._kept: dict[str, Any] = {}
        self._borrowed: WeakValueDictionary[str, Any] = WeakValueDictionary()

    def __getitem__(self, name: str) -> Any:
        try:
            return ChainMap(self._kept, self._borrowed)[name]
        except KeyError:
            raise KeyError(
                f"There is no result of a cell named {name!r}. Either the cell has not run, its last run failed or "
                "was stopped, or its variables were deleted."
            ) from None

    def __setitem__(self, name: str, given: object) -> None:
        self.pop(name, None)
        self._remove_large_maps()
        self._kept[name] = given
        while len(self._kept) > MAX_NAMED_CELLS:
            del self._kept[next(iter(self._kept))]

    def __delitem__(self, name: str) -> None:
        if self._borrowed.pop(name, None) is None:
            del self._kept[name]

    def __iter__(self) -> Iterator[str]:
        return iter([*self._kept, *self._borrowed])

    def __len__(self) -> int:
        return len(self._kept) + len(self._borrowed)

    def __repr__(self) -> str:
        return repr(dict(self))

    def __reduce__(self) -> tuple[object, ...]:
        return NamedCells, (), None, None, iter(self.items())

    def keep_with(self, name: str, variables: Sequence[MapResults[Any]]) -> None:
        """Keep the results of a map only as long as one of its `variables` exists."""
        if name in self._kept:
            results = self._borrowed[name] = self._kept.pop(name)
            for variable in variables:
                vars(variable)["_results_of_cell"] = results

    def _remove_large_maps(self) -> None:
        total = 0
        for name, results in reversed(list(self._kept.items())):
            if (
                re.fullmatch(r"cell_\d+", name)
                and isinstance(results, MapResults)
                and results._state.has_ended
            ):
                total += results._state.result_bytes
                if total > MAX_UNNAMED_BYTES:
                    del self._kept[name]


def named_cells(space: dict[str, object]) -> NamedCells:
    """Return the notebook's `rustray_cells` from its variables. It is created if necessary."""
    results = space.get(CELLS)
    if not isinstance(results, NamedCells):
        results = space[CELLS] = NamedCells()
    return results
