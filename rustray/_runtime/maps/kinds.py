"""A plain cell, which has no `--map`, runs as a map with one element. This file has all that differs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from rustray._runtime.client.cancellation import Stopped
    from rustray._runtime.client.objects import ObjectRef
    from rustray._runtime.maps.records import CellReport

REUSED_BUFFERS = "<reused>"
"""The name of a cell's result that is a list of `StoredPart`. A saved run has the bytes in their place."""


@dataclass(frozen=True)
class MapKind:
    """`rustray.map`, or a cell with `--map`. After its `Outcome`, a task has one further result: None or its error."""

    shows_elements: ClassVar[bool] = True
    """Whether output and errors name their inputs, and the user gets `MapResults`."""
    is_saved: ClassVar[bool] = True
    """Whether values are saved for resume. Otherwise workers observe files only for the cache."""
    has_several_tasks: ClassVar[bool] = True
    """Whether further tasks follow. Then workers keep the variables, and a failed `per_worker` stops the run."""

    def result_count(self, outputs: Sequence[str]) -> int:
        """Return the number of results of a task. `outputs` are the names of the results of a cell."""
        return 2

    def further_results(self, call: object, has_failed: bool) -> dict[int, object]:
        """Return the results after the outcome, by position. A missing result gets the error of the task."""
        if has_failed:
            return {}
        return {1: None}

    def cell_report(self, call: object) -> CellReport | None:
        """Return `Outcome.cell`."""
        return None

    def user_refs(self, refs: list[ObjectRef]) -> list[ObjectRef]:
        """Return the results of a task that the user gets as refs."""
        return []

    def stop_text(self, name: str, stopped: Stopped) -> str:
        return f"The map {name} was stopped. Unfinished elements: {', '.join(stopped.counts()) or 'none'}."


class PlainCellKind(MapKind):
    """The value of the cell and its variables are further results of the only task. So each has its own ref."""

    shows_elements = False
    is_saved = False
    has_several_tasks = False

    def result_count(self, outputs: Sequence[str]) -> int:
        return 1 + len(outputs)

    def further_results(self, call: object, has_failed: bool) -> dict[int, object]:
        # The attribute is removed, because the frames of a failure keep `call`.
        results: dict[int, object] = vars(call).pop("results")
        return results

    def cell_report(self, call: object) -> CellReport | None:
        report: CellReport | None = vars(call).get("cache_report")
        return report

    def user_refs(self, refs: list[ObjectRef]) -> list[ObjectRef]:
        return refs[1:]

    def stop_text(self, name: str, stopped: Stopped) -> str:
        return f"{name}: {stopped}"


MAP = MapKind()
PLAIN_CELL = PlainCellKind()
