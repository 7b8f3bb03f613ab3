"""The metrics of `rustray.util.metrics`. Clients report them to their node, and nodes to the leading head."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rustray.model.structs import Count

SERIES = 10_000
"""Maximum number of series. Further series are ignored."""


class Series(NamedTuple):
    """The values of one metric that have the same tags.

    Attributes
    ----------
    kind: "counter", "gauge" or "histogram".
    tags: sorted pairs of a name and a value.
    value: the latest value of a gauge. For counters and histograms, the sum of all values.
    bounds, counts: the upper bounds of a histogram's buckets, and the number of values in each bucket. The last bucket
        has the values above all bounds.
    """

    name: str
    kind: str
    help: str
    tags: tuple[tuple[str, str], ...]
    value: float
    bounds: tuple[float, ...] = ()
    counts: tuple[Count, ...] = ()


class CustomMetrics:
    """Combines the reports of several processes."""

    def __init__(self) -> None:
        self._series: dict[tuple[object, ...], Series] = {}
        self.changed = False

    def add(self, rows: Iterable[Series]) -> None:
        for new in rows:
            key = new.name, new.kind, new.tags, new.bounds
            old = self._series.get(key)
            if old is not None and new.kind != "gauge":
                added = tuple(sum(pair) for pair in zip(old.counts, new.counts, strict=True))
                new = new._replace(value=old.value + new.value, counts=added)
            if old is not None or len(self._series) < SERIES:
                self._series[key] = new
                self.changed = True

    def rows(self) -> list[Series]:
        self.changed = False
        return list(self._series.values())

    def take(self) -> list[Series]:
        """Return all series for a message, and remove them."""
        rows = self.rows()
        self._series.clear()
        return rows

    def replace(self, rows: Iterable[Series]) -> None:
        """Replace all series by the series of another head."""
        self._series.clear()
        self.add(rows)
