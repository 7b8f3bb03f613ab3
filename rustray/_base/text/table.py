"""A list of rows that terminals and notebooks show as a table. The text is not wider than the terminal."""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from html import escape
from typing import TYPE_CHECKING, Any, NamedTuple

from rustray._base.model.option_checks import is_number

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderResult
    from rich.measure import Measurement
    from rich.text import Text

MAX_SHOWN_ROWS = 50
MIN_WIDTH = 12
"""The smallest width of a shortened column, in characters. Different ids usually still differ at this width."""
GAP = 2


class Column(NamedTuple):
    heading: str
    show: Callable[[Any], str] = str


class _TextColumn(NamedTuple):
    """A column as text. The first cell is the heading. Columns of numbers are aligned to the right."""

    is_number: bool
    cells: list[str]


class Row(dict[str, Any]):
    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(f"This row has no field {name!r}. Fields: {', '.join(self)}.") from None


class Table(list[Row]):
    """Rows with the same fields. `columns` lists the fields to show. A column without any value is left out."""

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
                has_numbers = all(value is None or is_number(value) for value in values)
                columns.append(_TextColumn(has_numbers, [column.heading, *cells]))
        return columns

    def _more(self) -> str:
        return f"and {len(self) - MAX_SHOWN_ROWS:,} more" if len(self) > MAX_SHOWN_ROWS else ""

    def __repr__(self) -> str:
        if not self:
            return self._if_empty
        lines = _text_lines(self._text_columns())
        return "\n".join(filter(None, (*lines, self._more())))

    def _repr_html_(self) -> str:
        if not self:
            return f"<em>{escape(self._if_empty)}</em>"
        columns = self._text_columns()
        head, *rows = zip(*(column.cells for column in columns), strict=True)
        numbers = [index for index, column in enumerate(columns) if column.is_number]
        return html_table(head, rows, numbers) + (f"<div>{self._more()}</div>" if self._more() else "")


def _terminal_width() -> int:
    """Return the width of the terminal in characters, or 0 if the output is not a terminal."""
    try:
        return os.get_terminal_size(sys.stdout.fileno()).columns if sys.stdout.isatty() else 0
    except AttributeError, OSError, ValueError:
        return 0  # the output is closed, or not a file


def _text_lines(columns: list[_TextColumn]) -> list[str]:
    import rich.console
    import rich.table
    import rich.text

    grid = rich.table.Table.grid(padding=(0, GAP))
    narrowest = -GAP
    for column in columns:
        grid.add_column(justify="right" if column.is_number else "left")
        narrowest += GAP + min(MIN_WIDTH, max(map(len, column.cells)))
    for row in zip(*(column.cells for column in columns), strict=True):
        grid.add_row(*(_Cell(rich.text.Text(cell)) for cell in row))
    width = max(narrowest, _terminal_width() or sys.maxsize)
    output = io.StringIO()
    rich.console.Console(file=output, width=width, force_terminal=False, force_jupyter=False).print(grid)
    return [line.rstrip() for line in output.getvalue().splitlines()]


@dataclass
class _Cell:
    """A cell that loses its middle in a narrow column, because both ends of an id are useful."""

    text: Text

    def __rich_measure__(self, console: Console, options: ConsoleOptions) -> Measurement:
        return self.text.__rich_measure__(console, options)

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        for line in self.text.split():
            if len(line) > options.max_width:
                start = options.max_width // 3
                end = len(line) - (options.max_width - 1 - start)
                line = line[:start] + "…" + line[end:]
            yield line


def html_table(head: Iterable[str], rows: Iterable[Iterable[str]], numbers: Collection[int] = ()) -> str:
    """Return an HTML table of plain text. `numbers` contains the indices of the right-aligned columns."""

    def line(cells: Iterable[str], tag: str) -> str:
        html = ""
        for index, cell in enumerate(cells):
            side = "right" if index in numbers else "left"
            # marimo gives cells no padding, so 8 and 0.125 would read as 80.125.
            html += f'<{tag} style="text-align:{side};padding-inline:.5em">{escape(cell)}</{tag}>'
        return f"<tr>{html}</tr>"

    body = "".join(line(row, "td") for row in rows)
    return f"<table><thead>{line(head, 'th')}</thead><tbody>{body}</tbody></table>"
