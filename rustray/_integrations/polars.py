"""Polars: readers share the data of large data frames and series. The cache finds the files of a lazy frame."""

from __future__ import annotations

import contextlib
import re
import threading
from collections.abc import Iterator
from typing import TYPE_CHECKING

import cloudpickle
import polars
from polars.dataframe.group_by import DynamicGroupBy, GroupBy, RollingGroupBy

from rustray._integrations import SMALL_BYTES, Reduced, Reducer
from rustray._integrations.iterables import LibraryIterable
from rustray.stable import stable_name

if TYPE_CHECKING:
    import pyarrow

_PATH_LIST = b"\xa7sources\x81\xa5Paths"
_PATH = re.compile(rb"\x81\xa5(?:inner|Local)(?:([\xa0-\xbf])|\xd9(.)|\xda(..))", re.DOTALL)
"""A plan is in MessagePack. This matches the key of a path, and the three forms of the length of a string."""


def scanned_paths(frame: polars.LazyFrame) -> list[str]:
    """Return the files, folders and patterns in the plan. `explain` would shorten their list, and open the files."""
    plan = frame.serialize()
    paths = []
    for match in _PATH.finditer(plan):
        if match[1]:
            length = match[1][0] - 0xA0
        else:
            length = int.from_bytes(match[2] or match[3])
        paths.append(
            plan[match.end() : match.end() + length].decode(errors="replace").removeprefix("file://")
        )
    if _PATH_LIST in plan and not paths:
        raise ValueError(f"RustRay cannot find the files of a LazyFrame in Polars {polars.__version__}")
    return paths


def pickled_callables(value: object) -> list[object]:
    """Return the Python objects that an expression or a lazy frame passes to cloudpickle, as after `map_elements`.

    Polars keeps them in compiled code, and has no other way to list them.
    """
    if not issubclass(type(value), polars.Expr | polars.LazyFrame):
        return []
    callables = []
    thread = threading.get_ident()
    dumps = cloudpickle.dumps

    def record(part: object, *arguments: object, **options: object) -> object:
        if threading.get_ident() != thread:
            return dumps(part, *arguments, **options)
        callables.append(part)
        return dumps(None)

    cloudpickle.dumps = record
    try:
        with contextlib.suppress(Exception):  # the snapshot reports a value that cannot be pickled
            value.__getstate__()
    finally:
        cloudpickle.dumps = dumps
    return callables


def without_strings(table: polars.DataFrame | polars.Series) -> tuple[object, polars.DataFrame]:
    """Return the layout of a table as built-in values, and its columns of other types than `String`.

    The cache hashes strings by their content. Their buffers depend on how the column was built.
    """
    frame = table if isinstance(table, polars.DataFrame) else table.to_frame()
    others = [column for column in frame.get_columns() if column.dtype != polars.String]
    is_string = [dtype == polars.String for dtype in frame.dtypes]
    return (frame.height, frame.columns, is_string, frame.flags), polars.DataFrame(others)


def string_columns(table: polars.DataFrame | polars.Series) -> Iterator[polars.Series]:
    """Yield the columns of strings, also from lists and structs. The cache searches them for paths."""
    if isinstance(table, polars.DataFrame):
        for column in table.get_columns():
            yield from string_columns(column)
    elif isinstance(table.dtype, polars.Categorical | polars.Enum | polars.String):
        yield table
    elif isinstance(table.dtype, polars.Struct):
        yield from string_columns(table.struct.unnest())
    elif isinstance(table.dtype, polars.Array | polars.List) and not table.dtype.inner.is_numeric():
        yield from string_columns(table.explode())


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


def describe_iterable(value: object) -> LibraryIterable | None:
    if not isinstance(value, GroupBy | DynamicGroupBy | RollingGroupBy):
        return None
    return LibraryIterable(are_groups=True, by=vars(value).get("by"))
