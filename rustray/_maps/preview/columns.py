"""Chooses which columns of a preview to show, and against which axis. The card and the page begin with this choice."""

from __future__ import annotations

import datetime
import re
from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from rustray._base.model.previews import Cell, Sample, is_finite, is_not_finite
from rustray._maps.columns import may_repeat

POSITION = "position"
MAX_GROUPS = 6
_DATE = re.compile(r"\d{4}-\d\d-\d\d( \d\d:\d\d.*)?")


class Kind(Enum):
    NUMBER = "number"
    DATE = "date"
    TEXT = "text"


class Column(NamedTuple):
    """One cell for each sample. `numbers` are their places on an axis, with seconds since the epoch for dates."""

    name: str
    kind: Kind
    cells: Sequence[Cell]
    numbers: Sequence[float | None]

    @classmethod
    def of(cls, name: str, cells: Sequence[Cell]) -> Column:
        if any(isinstance(cell, int | float) for cell in cells):
            return cls(name, Kind.NUMBER, cells, [cell if is_finite(cell) else None for cell in cells])
        times = list(map(_timestamp, cells))
        is_date = any(time is not None for time in times)
        return cls(name, Kind.DATE if is_date else Kind.TEXT, cells, times)

    @property
    def distinct(self) -> list[Cell]:
        return [cell for cell in dict.fromkeys(self.cells) if cell is not None and not is_not_finite(cell)]


class Table(NamedTuple):
    """The columns of some samples.

    Attributes
    ----------
    values
        The collected columns, without those that only repeat an input.
    x
        The input with the most different numbers or dates, or else the position.
    groups
        A column whose few values get a colour each, or None.
    plotted
        The collected numbers, without `groups`.
    """

    inputs: Sequence[Column]
    values: Sequence[Column]
    position: Column
    time: Column
    x: Column
    groups: Column | None
    plotted: Sequence[Column]

    @classmethod
    def of(cls, samples: Sequence[Sample]) -> Table:
        inputs = [
            Column.of(name, [sample.inputs.get(name) for sample in samples])
            for name in dict.fromkeys(name for sample in samples for name in sample.inputs)
        ]
        values = [
            Column.of(name, [sample.values.get(name) for sample in samples])
            for name in dict.fromkeys(name for sample in samples for name in sample.values)
        ]
        values = [column for column in values if not any(_repeats(column, given) for given in inputs)]
        position = Column.of(POSITION, [sample.element for sample in samples])
        # Of equally good inputs, take the last. In `for i, rate in enumerate(rates)`, that is the rate.
        axes = [column for column in reversed(inputs) if column.kind is not Kind.TEXT]
        x = max(axes, key=lambda column: len(column.distinct), default=position)
        if len(x.distinct) < min(2, len(position.distinct)):
            x = position
        groups = _groups([column for column in (*inputs, *values) if column is not x], x)
        plotted = [column for column in values if column.kind is Kind.NUMBER and column is not groups]
        return cls(inputs, values, position, _times(samples), x, groups, plotted)


def _times(samples: Sequence[Sample]) -> Column:
    longest_s = max((sample.seconds or 0.0 for sample in samples), default=0.0)
    unit, unit_s = ("ms", 0.001) if longest_s < 0.1 else ("s", 1) if longest_s < 600 else ("min", 60)
    times = [None if sample.seconds is None else sample.seconds / unit_s for sample in samples]
    return Column.of(f"time ({unit})", times)


def _repeats(column: Column, given: Column) -> bool:
    """Under another name, as in `{"T": temperature}`, only several equal values show that this is no coincidence."""
    pairs = zip(column.cells, given.cells, strict=True)
    is_equal = all(cell is None or cell == other for cell, other in pairs)
    return is_equal and (may_repeat(column.name, given.name) or len(column.distinct) > 2)


def _groups(columns: Sequence[Column], x: Column) -> Column | None:
    """Return a column that distinguishes the rows at the same `x`, as the variable of an inner loop does."""
    for column in columns:
        count = len(column.distinct)
        pairs = [pair for pair in zip(x.cells, column.cells, strict=True) if pair[1] is not None]
        has_shared_x = len({place for place, _cell in pairs}) < len(set(pairs))
        if 1 < count <= MAX_GROUPS and 2 * count <= len(pairs) and has_shared_x:
            return column
    return None


def _timestamp(cell: Cell) -> float | None:
    """An axis shows the time of day as the user's value has it, so its zone is ignored."""
    if not (isinstance(cell, str) and _DATE.fullmatch(cell)):
        return None
    try:
        return datetime.datetime.fromisoformat(cell).replace(tzinfo=datetime.UTC).timestamp()
    except ValueError:
        return None
