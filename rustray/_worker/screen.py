"""Follows the cursor of progress bars, so that several live bars become one unfinished line.

tqdm and rich redraw their bars with the terminal's code for "cursor up". JupyterLab ignores this code, and the lines of
other tasks would be in its way. So each stream of a task has a small screen. Its output has only these two forms:

- A finished line ends with "\\n".
- A step starts with "\\r" and replaces the last step. It contains all live rows, joined by `BAR_SEPARATOR`.

A "\\n" after a bar may finish that bar, or only lead to the row of an inner bar. So a row is finished when the cursor
has stayed below it from one tick to the next, or when other output follows.
"""

import re

from rustray._console.bars import BAR_SEPARATOR

MAX_ROWS = 100
"""The rows above this height are finished, so that a program that hides the cursor cannot fill the memory."""
_HIDE_CURSOR = "\x1b[?25l"
_SHOW_CURSOR = "\x1b[?25h"
_FIRST_STEP = re.compile(r"\r[^\r\n]")
_CONTROL = re.compile(r"(\r|\n|\x1b\[(?:\d*[ABK]|\?25[lh]))")
"""Carriage return, newline, cursor up, cursor down, erase in line, hide cursor and show cursor."""


class Screen:
    """The live rows of one stream. Each method returns the text to pass on. Text without bars passes unchanged."""

    def __init__(self) -> None:
        self._has_open_line = False
        """Whether the text that has passed unchanged ends in the middle of a line."""
        self._reset()

    def _reset(self) -> None:
        self._rows: list[str] = []
        """Empty while no bar is live."""
        self._row = 0
        self._is_at_line_start = True
        self._highest_row = 0
        """The highest position of the cursor since the last tick."""
        self._has_moved_up = False
        """Whether the cursor has moved up since the last tick."""
        self._is_block = False
        """Whether the cursor has ever moved up. Until then, the rows are ordinary lines."""
        self._is_cursor_hidden = False
        """rich hides the cursor while its bars are live, and leaves it in the last row."""
        self._has_ticked = False
        self._last_step = ""

    def feed(self, text: str) -> str:
        """Add the text of one `write`."""
        output = ""
        is_ordinary = bool(text) and not text.startswith(("\r", "\n", "\x1b"))
        if self._rows and is_ordinary and not (self._is_block or self._is_cursor_hidden):
            output = self._leave()
        if not self._rows:
            if _HIDE_CURSOR in text:
                if self._has_open_line:
                    output += "\n"  # the first step would replace that line
            elif not _FIRST_STEP.match(text):
                if text:
                    self._has_open_line = not text.endswith("\n")
                return output + text
            self._rows = [""]
        for piece in _CONTROL.split(text):
            self._apply(piece)
        if _SHOW_CURSOR in text:
            return output + self.before_other_output()
        return output + self._finish_rows(min(self._row, len(self._rows) - MAX_ROWS))

    def _apply(self, piece: str) -> None:
        if not piece:
            return
        if not _CONTROL.fullmatch(piece):
            # A bar redraws its whole row, so text at the start of a row replaces the row.
            if self._is_at_line_start:
                self._rows[self._row] = ""
            self._rows[self._row] += piece
            self._is_at_line_start = False
        elif piece == "\r":
            self._is_at_line_start = True
        elif piece == "\n":
            self._move(1)
            self._is_at_line_start = True
        elif piece in (_HIDE_CURSOR, _SHOW_CURSOR):
            self._is_cursor_hidden = piece == _HIDE_CURSOR
        elif piece.endswith("K"):
            erases_only_the_rest = piece in ("\x1b[K", "\x1b[0K")
            if self._is_at_line_start or not erases_only_the_rest:
                self._rows[self._row] = ""
        else:
            count = min(int(piece[2:-1][:9] or 1), MAX_ROWS)
            self._move(-count if piece.endswith("A") else count)

    def _move(self, down: int) -> None:
        self._row += down
        if self._row < 0:  # the rows above were finished, so the program gets new rows
            self._rows[:0] = [""] * -self._row
            self._row = 0
        self._rows += [""] * (self._row + 1 - len(self._rows))
        self._highest_row = min(self._highest_row, self._row)
        if down < 0:
            self._has_moved_up = self._is_block = True

    def flush(self) -> str:
        """Return the present step. A new bar waits for its first tick, because an inner bar may follow at once."""
        return self._step() if self._has_ticked else ""

    def tick(self) -> str:
        """Return the rows that are finished by now, and the present step. Call this about ten times a second."""
        if not self._rows:
            return ""
        output = ""
        if self._has_moved_up or not self._is_cursor_hidden:
            output = self._finish_rows(self._highest_row)
        self._highest_row = self._row
        self._has_moved_up = False
        self._has_ticked = bool(self._rows)
        return output + self._step()

    def before_other_output(self) -> str:
        """Return what must appear above a display, or above text of the other stream."""
        if not self._rows or self._is_cursor_hidden:
            return ""
        return self._finish_rows(self._row) + self._step()

    def end(self) -> str:
        """Return all rows, because the task has ended."""
        if not self._rows:
            return ""
        if len(self._rows) > 1:
            while self._rows and not self._rows[-1].strip() and len(self._rows) > self._row:
                self._rows.pop()
            self._row = len(self._rows)
            self._rows.append("")
        return self._leave()

    def _leave(self) -> str:
        """Finish the rows above the cursor, and pass the cursor's row on as an unfinished line."""
        self._is_block = self._is_cursor_hidden = False
        output = self._finish_rows(self._row) + self._step()
        if self._rows:
            self._has_open_line = True
            if self._is_at_line_start:
                output += "\r"
            self._reset()
        return output

    def _finish_rows(self, count: int) -> str:
        if count <= 0:
            return ""
        first, *others = self._rows[:count]
        del self._rows[:count]
        self._row -= count
        self._highest_row = max(0, self._highest_row - count)
        self._last_step = ""
        is_empty = self._row == 0 and not "".join(self._rows).strip()
        if is_empty and not self._is_cursor_hidden:
            self._has_open_line = False
            self._reset()
        # An empty text would not replace the last step.
        return "\r" + "\n".join([first or " ", *others]) + "\n"

    def _step(self) -> str:
        if not self._rows:
            return ""
        if self._is_block or self._is_cursor_hidden:
            step = BAR_SEPARATOR.join(self._rows)
        else:
            step = self._rows[0]
        if step == self._last_step:
            return ""
        self._last_step = step
        return "\r" + (step or " ")
