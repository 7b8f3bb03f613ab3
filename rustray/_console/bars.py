"""Progress bars: their text and HTML, and their lines in a terminal."""

from __future__ import annotations

import json
import re
from html import escape
from typing import TYPE_CHECKING, Any, NamedTuple

from rustray._base.text.colours import CANCELLED, DONE, FAILED, TRACK

if TYPE_CHECKING:
    from rustray._client.records import Task

WIDTH = 12
"""Width of the drawing in a terminal, in characters."""
BAR_SEPARATOR = " ┆ "
"""Separates the rows of a task's live bars, such as nested bars of tqdm, while they are in one line."""
_EIGHTHS = " ▏▎▍▌▋▊▉█"


class Bar(NamedTuple):
    """The state of a bar.

    Parameters
    ----------
    name
        Text in front of the bar, or "".
    done, total
        Steps that are done, and all steps; `total` is None if it is unknown.
    details
        Texts after the numbers.
    failed, stopped, running
        Numbers of tasks in these states.
    """

    name: str
    done: int
    total: int | None
    details: tuple[str, ...] = ()
    failed: int = 0
    stopped: int = 0
    running: int = 0

    @property
    def fraction(self) -> float | None:
        """The fraction of the steps that have ended, from 0 to 1, or None if it is unknown."""
        if self.total is None:
            return None
        return min(1.0, (self.done + self.failed + self.stopped) / self.total) if self.total > 0 else 1.0

    def text(self) -> str:
        name = f"{self.name}: " if self.name else ""
        fraction = self.fraction
        drawn = "" if fraction is None else f"{100 * fraction:3.0f} % │{draw_bar(fraction)}│ "
        return name + drawn + self.words()

    def words(self) -> str:
        """Return the numbers without the drawing."""
        counts = task_counts(self.total, self.done, self.failed, self.stopped, self.running)
        return ", ".join((*counts, *self.details))

    def html(self) -> str:
        name = f"<b>{escape(self.name)}</b> " if self.name else ""
        line = f"{name}<span>{escape(self.words())}</span>"
        return laid_out(line, colour_bar(self.total, self.done, self.failed, self.stopped))


def task_counts(
    total: int | None, done: int, failed: int = 0, stopped: int = 0, running: int = 0
) -> list[str]:
    """Return texts such as ["40 of 100 done", "2 failed", "4 running"], or ["40"] if the total is unknown."""
    amount = f"{done:,}" if total is None else f"{done:,} of {total:,} done"
    others = (("failed", failed), ("stopped", stopped), ("running", running))
    return [amount, *(f"{count:,} {how}" for how, count in others if count)]


def colour_bar(total: int | None, done: int, failed: int = 0, stopped: int = 0) -> str:
    """Return a drawing in HTML, or "" if the total is unknown. Running steps would fill the bar before any is done."""
    if total is None:
        return ""
    parts = ((done, DONE), (failed, FAILED), (stopped, CANCELLED))
    whole = max(total, done + failed + stopped) or 1
    filled = "".join(
        f'<div style="width:{100 * count / whole:.1f}%;background:{colour}"></div>'
        for count, colour in parts
        if count
    )
    look = "display:flex;height:6px;max-width:24em;margin:3px 0 2px;border-radius:3px;overflow:hidden"
    return f'<div style="{look};background:{TRACK}">{filled}</div>'


def sentence_html(sentence: str) -> str:
    """Return a sentence of RustRay as HTML. The parts between backticks are code."""
    return re.sub("`([^`]+)`", r'<code style="font-size:inherit;padding:0">\1</code>', escape(sentence))


def laid_out(*lines: str) -> str:
    """Return lines of HTML below each other. They are aligned with the text of other outputs in JupyterLab."""
    rows = "".join(f"<div>{line}</div>" for line in lines if line)
    return f'<div style="margin-left:var(--jp-code-padding, 0px)">{rows}</div>'


def draw_bar(fraction: float) -> str:
    """Return a drawing in block characters, filled by a fraction from 0 to 1."""
    full, rest = divmod(int(fraction * WIDTH * 8), 8)
    return ("█" * full + (_EIGHTHS[rest] if full < WIDTH else "")).ljust(WIDTH)


# -- from a task to a notebook or terminal -----------------------------------------------------------------
#
# A task sends its bar as a Jupyter display. Later it sends updates with the same "display_id". A notebook shows the
# HTML. A terminal shows the texts of all bars in a block of lines at the bottom.

TYPE = "application/vnd.rustray.bar+json"
"""The MIME type that marks the display of a bar. Its data is {"over": whether the bar is closed}."""
SHOW = "display_data"
UPDATE = "update_display_data"
SHORT_NAME = 12
"""Characters of a bar's name that stay visible in a narrow terminal."""
_BAR = re.compile(r"(.*?)((?:: )? *\d+ %)( │.*?│)(.*)")
_UP_AND_CLEAR = "\x1b[1A\x1b[2K"


class BarMessage(NamedTuple):
    id: str
    text: str
    over: bool
    content: dict[str, Any]


def bar_content(id: str, text: str, html: str, over: bool) -> dict[str, object]:
    data = {"text/plain": text, "text/html": html, TYPE: {"over": over}}
    return {"data": data, "metadata": {}, "transient": {"display_id": id}}


def read_bar(kind: str, text: str) -> BarMessage | None:
    """Return the bar in a Jupyter message, or None if there is none. `text` is the content of the message as JSON."""
    if kind not in (SHOW, UPDATE) or TYPE not in text:
        return None
    message = json.loads(text)
    data = message.get("data", {})
    id = message.get("transient", {}).get("display_id", "")
    if TYPE not in data or not id:
        return None
    return BarMessage(id, str(data.get("text/plain", "")), bool(data[TYPE].get("over")), message)


class OpenBars:
    """The open bars and their tasks. A bar is closed when its task ends, even if the worker has died."""

    def __init__(self) -> None:
        self._bars: dict[str, tuple[BarMessage, Task]] = {}

    def __len__(self) -> int:
        return len(self._bars)

    def take(self, message: BarMessage, task: Task) -> None:
        if message.over:
            self._bars.pop(message.id, None)
        else:
            self._bars[message.id] = (message, task)

    def tasks(self) -> list[Task]:
        return [task for _message, task in self._bars.values()]

    def end(self, task: Task) -> list[str]:
        """Remove the bars of a task that has ended. Return the contents of the messages that close them."""
        ids = [id for id, (_message, other) in self._bars.items() if other is task]
        texts = []
        for id in ids:
            message = self._bars.pop(id)[0]
            message.content["data"][TYPE]["over"] = True
            texts.append(json.dumps(message.content))
        return texts


class BarBlock:
    """The bars at the bottom of a terminal. Each method returns the text to write.

    The block is erased before other text is written, and drawn again after it. A closed bar moves above the block.
    """

    def __init__(self) -> None:
        self._lines: dict[str, str] = {}
        self._drawn = 0

    def __len__(self) -> int:
        return len(self._lines)

    def erase(self) -> str:
        """Erase the block. The cursor is then at its first line."""
        drawn, self._drawn = self._drawn, 0
        return _UP_AND_CLEAR * drawn

    def draw(self, columns: int) -> str:
        self._drawn = len(self._lines)
        return "".join(f"{cut_line(line, columns)}\n" for line in self._lines.values())

    def take(self, id: str, text: str, over: bool, columns: int) -> str:
        """Update a bar, or remove it if it is closed."""
        erased = self.erase()
        if over:
            self._lines.pop(id, None)
            return f"{erased}{cut_line(text, columns)}\n{self.draw(columns)}"
        self._lines[id] = text
        return erased + self.draw(columns)


def cut_line(line: str, columns: int) -> str:
    """Shorten a bar so that it fits into one line of the terminal.

    First the name is shortened, then the drawing is removed, because the numbers have the same information.
    """
    if len(line) < columns:
        return line
    match = _BAR.fullmatch(line)
    if match is not None:
        name, percent, drawing, rest = match.groups()
        if columns - len(percent + drawing + rest) - 1 < min(len(name), SHORT_NAME):
            drawing = ""
        space = max(SHORT_NAME, columns - len(percent + drawing + rest) - 1)
        line = (name if len(name) <= space else f"{name[: space - 1]}…") + percent + drawing + rest
    return line if len(line) < columns else line[: max(0, columns - 2)] + "…"


def page_link(run_id: str) -> str:
    """Return the link from a card to the page of its run. Only JupyterLab can open it (`cards.ts`)."""
    return f'<small><a href="#rustray-run-{escape(run_id)}">Open its page</a></small>'
