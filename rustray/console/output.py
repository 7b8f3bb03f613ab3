"""The output of tasks in the driver: where it is shown, how a terminal shows it, and what `rustray.logs` keeps.

Each text has a kind, "stdout" or "stderr". For a display, the kind is the type of a Jupyter message such as
"display_data", and the text is the message's content as JSON.
"""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from rustray.client.project import WRITTEN
from rustray.client.records import Sink, Task
from rustray.console import bars
from rustray.console.transcript import STREAMS, UNENDED, OutputSource, Shown, Transcript, counted
from rustray.integrations.logging import LOG_RECORD, handle_record
from rustray.model.ids import is_internal_code

if TYPE_CHECKING:
    from rustray.client.session import Session

PROFILE = "profile "
"""With the number of a profile, the kind of the samples of a task: see `worker.sampler`."""
FILE_EVERY_S = 60.0
"""Seconds between two lines of a progress bar if the output goes to a file."""


class Output:
    """The output of one session's tasks. `sink` shows it. `internal_sink` shows the output of RustRay's own actors."""

    def __init__(self, sink: Sink | None = None, has_logs: bool = False) -> None:
        self.sink = sink
        self.internal_sink: Sink | None = None
        self.on_written: Callable[[str], bool] = lambda _text: True
        self.logs = TaskLogs()
        self.bars = bars.OpenBars()
        self.profiles: dict[str, Callable[[str, int], None]] = {}  # by kind
        self.has_logs = self._is_driver = has_logs

    def take(self, task: Task | None, kind: str, text: str, pid: int, name: str | None = None) -> None:
        """Receive output. `name` is the function's name if the task is not known, and "" for lines of RustRay."""
        if kind == WRITTEN and self.on_written(text):
            return
        if kind == LOG_RECORD and self._is_driver:  # workers pass records on
            return handle_record(text)
        if kind.startswith(PROFILE):
            if (add := self.profiles.get(kind)) is not None:
                return add(text, pid)
            if self._is_driver:  # the block has ended; only workers pass samples on
                return
        if task is not None and self.has_logs:
            self.logs.add(task.number, kind, text, pid)
        if task is not None and (bar := bars.read_bar(kind, text)) is not None:
            self.bars.take(bar, task)
        self._show(task, kind, text, pid, name)

    def text_of(self, number: int) -> str:
        return str(self.logs.of(number))

    def tick(self) -> None:
        """Close the progress bars of tasks that ended without closing them."""
        if self.bars:
            for task in {id(task): task for task in self.bars.tasks() if task.ended}.values():
                for text in self.bars.end(task):
                    self._show(task, bars.UPDATE, text, 0, None)

    def _show(self, task: Task | None, kind: str, text: str, pid: int, name: str | None) -> None:
        if task is not None and task.output is not None:
            task.output(kind, text, task.target.name, pid, task)
            return
        is_internal = task is not None and is_internal_code(task.target.name)
        sink = self.internal_sink if is_internal else self.sink
        if sink is None:
            return
        if name is None:
            name = "worker" if task is None else task.target.name
        try:
            sink(kind, text, name, pid, task)
        except Exception as error:
            # The terminal may be closed, or the user's own stream may fail. The session must continue.
            if is_internal:
                self.internal_sink = None
            else:
                self.sink = None
            with contextlib.suppress(Exception):  # standard error may be closed as well
                print(
                    f"rustray: The output of tasks is no longer shown, because writing it failed: {error!r}. "
                    "To read it, use rustray.logs(ref).",
                    file=sys.stderr,
                )


def output_of(session: Session) -> Output:
    """Return the `Output` with which a session was created."""
    output = session.output
    assert isinstance(output, Output)
    return output


class Terminal:
    """Shows output on the streams of this process."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # writing to the user's own stream may end the session
        self._transcript: Transcript | None = None
        self._bars = bars.BarBlock()
        self._due: dict[str, float] = {}
        """For each progress bar, the time of its next line in a file, in monotonic seconds."""

    def take(self, kind: str, text: str, name: str, pid: int, _task: Task | None) -> None:
        if (bar := bars.read_bar(kind, text)) is not None:
            self.show_bar(bar.id, bar.text, bar.over)
            return
        with self._lock:
            if self._transcript is None:
                self._transcript = Transcript("rustray.logs(ref)", _is_terminal())
            if kind not in STREAMS:
                kind, text = "stdout", plain_text(kind, text)
            self._show(
                self._transcript.take(time.monotonic(), kind, text, OutputSource(name, pid) if name else None)
            )

    def tick(self) -> None:
        if self._transcript is not None and self._transcript.waits:
            self._show_due(time.monotonic())

    def end(self) -> None:
        self._show_due(float("inf"))

    def _show_due(self, now: float) -> None:
        with self._lock:
            if self._transcript is not None:
                self._show(self._transcript.due(now))

    def _show(self, shown: Shown) -> None:
        if not shown:
            return
        with self.without_bars():
            for kind, text in shown:
                write(kind, text)

    # -- progress bars ---------------------------------------------------------------------------------

    def show_bar(self, id: str, text: str, over: bool) -> None:
        """Update a progress bar. A file, where lines cannot be erased, gets one line a minute and one at the end."""
        with self._lock:
            if _is_terminal():
                write("stderr", self._bars.take(id, text, over, _columns()))
                return
            now = time.monotonic()
            due = self._due.setdefault(id, now + FILE_EVERY_S)
            if over or now >= due:
                write("stderr", f"{text}\n")
                self._due[id] = now + FILE_EVERY_S
            if over:
                del self._due[id]

    @contextlib.contextmanager
    def without_bars(self) -> Iterator[None]:
        """Erase the progress bars while other text is written to the terminal."""
        with self._lock:
            if not self._bars:
                yield
                return
            write("stderr", self._bars.erase())
            try:
                yield
            finally:
                write("stderr", self._bars.draw(_columns()))


def _is_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()


def _columns() -> int:
    return shutil.get_terminal_size().columns


def write(kind: str, text: str) -> None:
    """Write text to the stream of this name. For a display, write its plain text to standard output."""
    if kind not in STREAMS:
        kind, text = "stdout", plain_text(kind, text)
    out = sys.stdout if kind == "stdout" else sys.stderr
    if out is None:
        return  # a program without a terminal (pythonw)
    out.write(text)
    out.flush()


terminal = Terminal()

TASK_CHARS = 1 << 20
"""Maximum number of characters that are kept for one task. The oldest output is dropped first."""
ALL_CHARS = 32 << 20
"""Maximum number of characters that are kept for all tasks. The log of the oldest task is dropped first."""
ENTRY_COSTS = 100
"""Number of characters that are counted for an entry in addition to its text."""


class LogEntry(NamedTuple):
    """Printed text, or a display. For a display, `kind` and `text` are a Jupyter message: see the module docstring."""

    kind: str
    text: str
    pid: int


class TaskLog:
    """The printed text and the displays of one task. A notebook shows both, and `str()` returns the text.

    If the beginning was not kept, `dropped` has its numbers of lines and characters.
    """

    def __init__(self, entries: list[LogEntry], dropped: tuple[int, int] = (0, 0)) -> None:
        self.entries = [entry for entry in entries if entry.kind not in (WRITTEN, LOG_RECORD)]
        self.dropped = dropped

    def __str__(self) -> str:
        return "".join(
            entry.text.replace(UNENDED, "\n") if entry.kind in STREAMS else plain_text(entry.kind, entry.text)
            for entry in [*self._note(), *self.entries]
        )

    def __repr__(self) -> str:
        return str(self).rstrip("\n") or "(no output)"

    def _note(self) -> list[LogEntry]:
        if not self.dropped[0]:
            return []
        return [LogEntry("stderr", f"... the first {counted(*self.dropped)} were not kept ...\n", 0)]

    def _ipython_display_(self) -> None:
        from rustray.console.cells import writer

        write = writer()
        for kind, text, _pid in [*self._note(), *self.entries] or [LogEntry("stdout", f"{self!r}\n", 0)]:
            write(kind, text)


class RecentOutput:
    """The newest output of one task or cell, up to `TASK_CHARS`. The oldest output is dropped first."""

    def __init__(self) -> None:
        self.entries: deque[LogEntry] = deque()
        self.chars = 0
        self._dropped_lines = self._dropped_chars = 0

    def add(self, entry: LogEntry) -> int:
        """Add output, and return by how much `chars` has changed. One long entry may exceed the limit."""
        before = self.chars
        self.entries.append(entry)
        self.chars += len(entry.text) + ENTRY_COSTS
        while self.chars > TASK_CHARS and len(self.entries) > 1:
            oldest = self.entries.popleft()
            self.chars -= len(oldest.text) + ENTRY_COSTS
            self._dropped_lines += max(1, oldest.text.count("\n")) if oldest.kind in STREAMS else 1
            self._dropped_chars += len(oldest.text)
        return self.chars - before

    def log(self) -> TaskLog:
        entries = [entry for entry in self.entries if not entry.kind.startswith(PROFILE)]
        return TaskLog(entries, (self._dropped_lines, self._dropped_chars))


class TaskLogs:
    """The logs of one session's tasks, by task number."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_task: dict[int, RecentOutput] = {}
        self._chars = 0

    def add(self, number: int, kind: str, text: str, pid: int) -> None:
        with self._lock:
            self._chars += self._by_task.setdefault(number, RecentOutput()).add(LogEntry(kind, text, pid))
            while self._chars > ALL_CHARS and len(self._by_task) > 1:
                self._chars -= self._by_task.pop(next(iter(self._by_task))).chars

    def of(self, number: int) -> TaskLog:
        """Return the log of a task. It is empty if nothing was kept."""
        with self._lock:
            return self._by_task.get(number, RecentOutput()).log()


def plain_text(kind: str, content: str) -> str:
    """Return the text of a display for a terminal: one line, or "" if it only changes another display."""
    if kind != "display_data":
        return ""
    data: dict[str, object] = json.loads(content).get("data", {})
    plain = data.get("text/plain")
    return f"{plain}\n" if plain else f"<{', '.join(data)}>\n"
