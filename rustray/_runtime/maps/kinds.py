"""The differences between a map and a *plain cell*. A plain cell has no `--map`, and runs as a map with one element."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from rustray._runtime.client.cancellation import Stopped
    from rustray._runtime.client.objects import ObjectRef
    from rustray._runtime.maps.records import CellReport

REUSED_BUFFERS = "<reused>"
"""The name of the cell result that lists, as `StoredPart`s, the buffers that the object store already had. A saved run
contains their bytes instead."""


@dataclass(frozen=True)
class MapKind:
    """The behaviour of `rustray.map`, and of a cell with `--map`.

    Each task has two results: its `Outcome`, and then None or its error.
    """

    shows_elements: ClassVar[bool] = True
    """Whether output and errors name their inputs, and the user gets `MapResults`."""
    is_saved: ClassVar[bool] = True
    """Whether values are saved for resume. If not, workers observe files only when the cache is on."""
    has_several_tasks: ClassVar[bool] = True
    """Whether further tasks may follow. Then workers keep the variables, and a failed `per_worker` stops the run."""

    def result_count(self, outputs: Sequence[str]) -> int:
        """Return the number of results of a task. `outputs` are the names of the results of a cell."""
        return 2

    def further_results(self, call: object, has_failed: bool) -> dict[int, object]:
        """Return the results after the outcome, by position. A missing result gets the error of the task."""
        if has_failed:
            return {}
        return {1: None}

    def cell_report(self, call: object) -> CellReport | None:
        """Return the worker's report for the cache, which only a plain cell has."""
        return None

    def user_refs(self, refs: list[ObjectRef]) -> list[ObjectRef]:
        """Return the results of a task that the user gets as refs."""
        return []

    def stop_text(self, name: str, stopped: Stopped) -> str:
        return f"The map {name} was stopped. Unfinished elements: {', '.join(stopped.counts()) or 'none'}."


class PlainCellKind(MapKind):
    """The behaviour of a cell without `--map`.

    The cell's value and its variables are further results of its only task, so each of them has its own ref.
    """

    shows_elements = False
    is_saved = False
    has_several_tasks = False

    def result_count(self, outputs: Sequence[str]) -> int:
        return 1 + len(outputs)

    def further_results(self, call: object, has_failed: bool) -> dict[int, object]:
        # Remove the attribute, because the frames of a failure keep `call` alive, and would keep the results too.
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
