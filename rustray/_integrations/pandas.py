"""pandas: maps and cells use the options of the program, and the groups of a table are inputs of maps."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import pandas

from rustray._integrations import Settings, SettingsAccess
from rustray.stable import stable_name

_config = pandas._config.config


def _defaults() -> Settings:
    return _default_options(len(_config._registered_options))


@functools.lru_cache(1)
def _default_options(_count: int) -> Settings:
    options = _config._registered_options.items()
    return {name: option.defval for name, option in options if name not in _config._deprecated_options}


def _read_settings() -> Settings:
    # Each batch reads all options twice. With `pandas.get_option`, that takes longer than a small map.
    return {name: table[key] for name, table, key in _places(len(_config._registered_options))}


@functools.lru_cache(1)
def _places(_count: int) -> list[tuple[str, Settings, str]]:
    """Return the name of each option, with the dict and the key under which pandas keeps its value."""
    places = []
    for name in _defaults():
        *sections, key = name.split(".")
        places.append((name, functools.reduce(dict.__getitem__, sections, _config._global_config), key))
    return places


def _apply_settings(settings: Settings) -> None:
    for name, value in settings.items():
        pandas.set_option(name, value)


SETTINGS = SettingsAccess(_read_settings, _apply_settings, _defaults)


@stable_name("pandas_group")
def _named(table: Any, key: object) -> Any:
    """Set `name` as `GroupBy.apply` does. A plain assignment would change a column that is called "name"."""
    object.__setattr__(table, "name", key)
    return table


@dataclass(frozen=True, slots=True)
class Group:
    """A group of a groupby. It arrives as its table, with the key in the attribute `name`."""

    key: object
    table: Any

    def __reduce__(self) -> tuple[object, ...]:
        return _named, (self.table, self.key)


@dataclass(frozen=True)
class Groups:
    """Consecutive groups in one table. Group `i` has the rows from `bounds[i]` to `bounds[i + 1]`."""

    table: Any
    keys: Sequence[object]
    bounds: Sequence[int]

    def __len__(self) -> int:
        return len(self.keys)

    def __getitem__(self, position: int) -> Any:
        rows = self.table.iloc[self.bounds[position] : self.bounds[position + 1]]
        if pandas.__version__ < "3":
            rows = rows.copy(deep=False)  # otherwise it warns if the element changes the slice
        return _named(rows, self.keys[position])


def join_groups(groups: Sequence[Group], most_bytes: int) -> Groups | None:
    """Return the first groups of one groupby, with about `most_bytes`. Return None if their slices could differ."""
    first = groups[0].table
    columns = [first] if first.ndim == 1 else [column for _name, column in first.items()]
    index = first.index
    if (
        type(first) not in (pandas.DataFrame, pandas.Series)
        or index.nlevels > 1
        or getattr(index, "freq", None)
    ):
        return None
    # Each batch unpickles all Python objects of the table, so such a table is smaller.
    has_objects = any(array.dtype == object for array in (*columns, index))
    most_rows = most_bytes // (8 * (len(columns) + 1) * (8 if has_objects else 1))
    bounds = [0]
    for group in groups:
        bounds.append(bounds[-1] + len(group.table))
        if bounds[-1] > most_rows:
            break
    groups = groups[: len(bounds) - 1]
    if len(groups) == 1 or any(group.table.empty for group in groups):
        return None
    table = pandas.concat([group.table for group in groups])
    joined = [table] if table.ndim == 1 else [column for _name, column in table.items()]
    for before, after in zip((*columns, index), (*joined, table.index), strict=True):
        # Other objects than texts may be shared by groups, or may fail to arrive.
        has_other_objects = after.dtype == object and pandas.api.types.infer_dtype(after) != "string"
        if before.dtype != after.dtype or type(before) is not type(after) or has_other_objects:
            return None
    if getattr(table.index, "freq", None):
        return None
    return Groups(table, [group.key for group in groups], bounds)
