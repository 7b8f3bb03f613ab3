"""Polars: readers share the data of large data frames and series."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

import polars

from rustray._pickling.integrations import SMALL_BYTES, Reduced, Reducer
from rustray.stable import stable_name

if TYPE_CHECKING:
    import pyarrow


def find_reducer(kind: type) -> Reducer | None:
    return _reduce_polars if kind in (polars.DataFrame, polars.Series) else None


def _reduce_polars(frame: polars.DataFrame | polars.Series) -> Reduced:
    """Reduce a large Polars data frame or series to an Arrow table with the same memory. Polars would copy the data."""
    if frame.estimated_size() > SMALL_BYTES:
        with contextlib.suppress(Exception):  # pyarrow is missing, or has no such type
            columns = frame if isinstance(frame, polars.DataFrame) else frame.to_frame()
            table = columns.to_arrow(compat_level=polars.CompatLevel.newest())
            if _polars(table, is_series=False, flags={}).schema == columns.schema:
                return _polars, (table, columns is not frame, columns.flags)
    return frame.__reduce_ex__(5)


@stable_name("polars_table")
def _polars(
    table: pyarrow.Table, is_series: bool, flags: dict[str, dict[str, bool]]
) -> polars.DataFrame | polars.Series:
    frame = polars.from_arrow(table, rechunk=False)
    for name, known in flags.items():
        if known["SORTED_ASC"] or known["SORTED_DESC"]:
            frame = frame.with_columns(frame[name].set_sorted(descending=known["SORTED_DESC"]))
    return frame.to_series() if is_series else frame
