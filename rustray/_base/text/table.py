"""A list of rows that terminals and notebooks show as a table. The text is not wider than the terminal."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from html import escape
from typing import Any, NamedTuple

MAX_SHOWN_ROWS = 50
MIN_WIDTH = 12
"""The smallest width of a shortened column, in characters. Different ids usually still differ at this width."""
SEPARATOR = "  "


class Column(NamedTuple):
    heading: str
    show: Callable[[Any], str] = str


class _TextColumn(NamedTuple):
    """A column as text. The first cell is the heading. Columns of numbers are aligned to the right."""

    is_number: bool
    cells: list[str]

    def padded(self) -> list[str]:
        width = max(map(len, self.cells))
        return [cell.rjust(width) if self.is_number else cell.ljust(width) for cell in self.cells]


class Row(dict[str, Any]):
    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(f"This row has no field {name!r}. Fields: {', '.join(self)}.") from None


class Table(list[Row]):
    """Rows with the same fields. `columns` has the fields to show. A column without any value is left out."""

    def __init__(
        self,
        rows: Iterable[Mapping[str, object]],
        columns: Mapping[str, Column],
        if_empty: str = "There are none.",
    ) -> None:
        super().__init__(map(Row, rows))
        self._columns = columns
        self._if_empty = if_empty

    def _text_columns(self) -> list[_TextColumn]:
        rows = self[:MAX_SHOWN_ROWS]
        columns = []
        for field, column in self._columns.items():
            values = [row[field] for row in rows]
            cells = ["" if value is None else column.show(value) for value in values]
            if any(cells):
                is_number = all(value is None or _is_number(value) for value in values)
                columns.append(_TextColumn(is_number, [column.heading, *cells]))
        return columns

    def _more(self) -> str:
        return f"and {len(self) - MAX_SHOWN_ROWS:,} more" if len(self) > MAX_SHOWN_ROWS else ""

    def __repr__(self) -> str:
        if not self:
            return self._if_empty
        columns = [column.padded() for column in _fit(self._text_columns(), _terminal_width())]
        lines = [SEPARATOR.join(line).rstrip() for line in zip(*columns, strict=True)]
        return "\n".join(filter(None, (*lines, self._more())))

    def _repr_html_(self) -> str:
        if not self:
            return f"<em>{escape(self._if_empty)}</em>"
        columns = self._text_columns()
        head, *rows = zip(*(column.cells for column in columns), strict=True)
        numbers = [index for index, column in enumerate(columns) if column.is_number]
        return html_table(head, rows, numbers) + (f"<div>{self._more()}</div>" if self._more() else "")


def _is_number(value: object) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _terminal_width() -> int:
    """Return the width of the terminal in characters, or 0 if the output is not a terminal."""
    try:
        return os.get_terminal_size(sys.stdout.fileno()).columns if sys.stdout.isatty() else 0
    except (AttributeError, OSError, ValueError):
        return 0  # the output is closed, or not a file


def _fit(columns: list[_TextColumn], width: int) -> list[_TextColumn]:
    """Shorten the widest columns until the table has `width` characters. 0 means no limit."""
    widths = [max(map(len, column.cells)) for column in columns]
    while width and sum(widths) + len(SEPARATOR) * (len(widths) - 1) > width and max(widths) > MIN_WIDTH:
        widths[widths.index(max(widths))] -= 1
    return [
        column._replace(cells=[_shorten(cell, column_width) for cell in column.cells])
        for column, column_width in zip(columns, widths, strict=True)
    ]


def _shorten(text: str, width: int) -> str:
    """Remove the middle of a string, because both ends of an id are useful."""
    if len(text) <= width:
        return text
    end = (width - 1) * 2 // 3
    return f"{text[: width - 1 - end]}…{text[-end:]}"


def html_table(head: Iterable[str], rows: Iterable[Iterable[str]], numbers: Collection[int] = ()) -> str:
    """Return an HTML table of plain text. `numbers` has the indices of the columns that are aligned to the right."""

    def line(cells: Iterable[str], tag: str) -> str:
        aligned = (
            f'<{tag} style="text-align:{"right" if index in numbers else "left"}">{escape(cell)}</{tag}>'
            for index, cell in enumerate(cells)
        )
        return f"<tr>{''.join(aligned)}</tr>"

    body = "".join(line(row, "td") for row in rows)
    return f"<table><thead>{line(head, 'th')}</thead><tbody>{body}</tbody></table>"
