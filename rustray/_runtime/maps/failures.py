"""Describes the inputs and the failures of a map in a few lines."""

from __future__ import annotations

import os
import re
import reprlib
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from rustray._base.errors.error_packing import error_text, read_summary
from rustray._base.text.code import Kind, kind_of, short_traceback
from rustray._runtime.client.losses import error_line
from rustray._runtime.maps.records import Point

MAX_GROUPS = 5
MAX_NAMED = 3
"""How many inputs of a group are named."""
MAX_LABEL = 60
MAX_MESSAGE = 200

_short = reprlib.Repr()
_short.maxother = _short.maxstring = MAX_LABEL


def label(value: object) -> str:
    """Return an input or a value in one short line. A long text keeps its end, which identifies a path."""
    if isinstance(value, str | os.PathLike):
        text = " ".join(str(value).splitlines())
        return text if len(text) <= MAX_LABEL else "…" + text[1 - MAX_LABEL :]
    if type(value) is Point:
        return f"({', '.join(f'{name}={label(part)}' for name, part in value.items())})"
    if type(value) is tuple and 1 < len(value) <= 6:
        return f"({', '.join(map(label, value))})"
    shape = getattr(value, "shape", None)
    if isinstance(shape, tuple):
        return f"{type(value).__name__} of {' × '.join(map(str, shape))}" if shape else str(value)
    return " ".join(_short.repr(value).split())


def describe(error: bytes) -> str:
    """Return a line such as "ValueError: no header, at read.py:8 in load()"."""
    text = error_line(read_summary(error)).removesuffix(": ")
    kind, line = kind_of(error)
    if kind == "MapError" and (inner := re.search(r"\n  (.+?)   +(.+)", read_summary(error).message)):
        # The first line of an inner map's error has only its counts.
        return f"an inner map has failed for {inner[1]}: {inner[2]}"
    if kind == "TaskTimeoutError" and (limit := re.search(r"timed out after [^,]*", text)):
        text = limit[0]
    text = text if len(text) <= MAX_MESSAGE else text[: MAX_MESSAGE - 1] + "…"
    return f"{text.rstrip('.')}, at {line}" if line else text


def traceback_text(error: bytes) -> str:
    return short_traceback(error_text(error))


class Row(NamedTuple):
    """A line of a card: some inputs, and what happened to them. `failed` has the indices of the named failures."""

    inputs: str
    text: str
    failed: Sequence[int] = ()


class FailureGroups:
    """The failed elements by the kind of their error."""

    def __init__(self) -> None:
        self._groups: dict[Kind, dict[int, str]] = {}

    def add(self, errors: Mapping[int, bytes]) -> None:
        for index, error in errors.items():
            self._groups.setdefault(kind_of(error), {})[index] = describe(error)

    def rows(self, name_of: Callable[[int], str]) -> list[Row]:
        """Return the inputs with their errors. Inputs with the same message share a row."""
        rows = []
        groups = sorted(self._groups.items(), key=lambda group: min(group[1]))
        for kind, lines in groups[:MAX_GROUPS]:
            named = sorted(lines)[:MAX_NAMED]
            more = f"and {len(lines) - len(named):,} more" if len(lines) > len(named) else ""
            if len(set(lines.values())) == 1:
                rows.append(Row(f"{', '.join(map(name_of, named))} {more}".rstrip(), lines[named[0]], named))
            else:
                rows += [Row(name_of(index), lines[index], [index]) for index in named]
                if more:
                    rows.append(Row(more, f"{kind.type}, at {kind.line}" if kind.line else kind.type))
        if others := sum(len(lines) for _kind, lines in groups[MAX_GROUPS:]):
            rows.append(Row(f"and {others:,} more", "with other errors"))
        return rows
