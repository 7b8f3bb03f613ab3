"""The output of tasks in the driver: where it is shown, how a terminal shows it, and what `rustray.logs` keeps."""

from __future__ import annotations

import contextlib
import json
import shutil
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from rustray._base.advice import is_hidden
from rustray._base.model.ids import is_internal_code
from rustray._base.wire.messages.tasks import (
    FilesWritten,
    Logged,
    ModuleNote,
    Notice,
    Printed,
    Samples,
    size_of,
)
from rustray._client.records import Sink, Task
from rustray._console import bars
from rustray._console.transcript import STREAMS, UNENDED, Shown, Transcript, counted, source_of
from rustray._integrations.ipykernel import kernel_shell
from rustray._integrations.logging import handle_record

if TYPE_CHECKING:
    from rustray._client.session import Session

FILE_EVERY_S = 60.0
"""Seconds between two lines of a progress bar if the output goes to a file."""


class Output:
    """The output of one session's tasks. `sink` shows it. `internal_sink` shows the output of RustRay's own actors."""

    def __init__(self, sink: Sink | None = None, has_logs: bool = False) -> None:
        self.sink = sink
        self.internal_sink: Sink | None = None
        self.on_written: Callable[[int], bool] = lambda _time: True
        self.logs = TaskLogs()
        self.bars = bars.OpenBars()
        self.profiles: dict[int, Callable[[Samples], None]] = {}  # by number
        self._topics: set[str] = set()
        self.has_logs = self._is_driver = has_logs

    def take(self, task: Task | None, notice: Notice, name: str | None = None) -> None:
        """Receive a notice. `name` is the function's name if the task is not known, and "" for lines of RustRay.

        A notice that is not meant for this process goes to a sink too. The sink of a worker passes it on.
        """
        match notice:
            case FilesWritten() if self.on_written(notice.time):
                return
            case Logged() if self._is_driver:
                return handle_record(notice.record)
            case ModuleNote() if self._is_driver:
                return self._show_once(task, notice)
            case Samples() if add := self.profiles.get(notice.profile):
                return add(notice)
            case Printed() if task is not None:
                if self.has_logs:
                    self.logs.add(task.number, notice)
                if (bar := bars.read_bar(notice.kind, notice.text)) is not None:
                    self.bars.take(bar, task)
        self._show(task, notice, name)

    def _show_once(self, task: Task | None, note: ModuleNote) -> None:
        if self._topics.issuperset(note.topics) or (note.is_advice and is_hidden(note.text)):
            return
        self._topics.update(note.topics)
        line = Printed("stderr", f"rustray: {note.text}\n")
        if task is not None and task.output is not None:
            task.output(line, "", task)
        else:
            self._show(task, line, name="")

    def text_of(self, number: int) -> str:
        return str(self.logs.of(number))

    def tick(self) -> None:
        """Close the progress bars of tasks that ended without closing them."""
        if self.bars:
            for task in {id(task): task for task in self.bars.tasks() if task.ended}.values():
                for text in self.bars.end(task):
                    self._show(task, Printed(bars.UPDATE, text), None)

    def _show(self, task: Task | None, notice: Notice, name: str | None) -> None:
        if task is not None and task.output is not None:
            task.output(notice, task.target.name, task)
            return
        is_internal = task is not None and is_internal_code(task.target.name)
        sink = self.internal_sink if is_internal else self.sink
        if sink is None:
            return
        if name is None:
            name = "worker" if task is None else task.target.name
        try:
            sink(notice, name, task)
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
        self._has_open_line = False  # after `show_plain`
        self._due: dict[str, float] = {}
        """For each progress bar, the time of its next line in a file, in monotonic seconds."""

    def take(self, notice: Notice, name: str, _task: Task | None) -> None:
        if not isinstance(notice, Printed):
            return
        if (bar := bars.read_bar(notice.kind, notice.text)) is not None:
            self.show_bar(bar.id, bar.text, bar.over)
            return
        with self._lock:
            if self._transcript is None:
                self._transcript = Transcript(
                    "rustray.logs(ref)", _is_terminal(), columns=_columns(), is_data=is_output_data()
                )
            kind = notice.kind if notice.kind in STREAMS else "stdout"
            text = plain_text(notice.kind, notice.text)
            self._show(self._transcript.take(time.monotonic(), kind, text, source_of(notice, name)))

    def show_plain(self, shown: Shown) -> None:
        """Write the output of a plain loop. The bars return with their next step, because ordered lines may print."""
        with self._lock:
            for kind, text in shown:
                if (bar := bars.read_bar(kind, text)) is not None:
                    self.show_bar(bar.id, bar.text, bar.over)
                elif plain := plain_text(kind, text):
                    self._erase_bars()
                    write(kind, text)
                    self._has_open_line = not plain.endswith("\n")
            self._erase_bars()

    def end_plain(self) -> None:
        self._has_open_line = False

    def _erase_bars(self) -> None:
        if codes := self._bars.erase():
            write("stderr", codes)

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
                if self._has_open_line:
                    if not over:
                        return  # the next step would erase that line together with the bar
                    self._has_open_line = False
                    write("stderr", "\n")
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


def is_output_data() -> bool:
    """Return whether this program's standard output is a file or a pipe. Then no line of a task may be left out."""
    # A script may have replaced the stream with its own object that has only `write` and `flush`.
    is_on_screen = kernel_shell() is not None or getattr(sys.stdout, "isatty", bool)()
    return not is_on_screen


def _is_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty()


def _columns() -> int:
    return shutil.get_terminal_size().columns


def write(kind: str, text: str) -> None:
    """Write text to the stream of this name. For a display, write its plain text to standard output."""
    out = sys.stderr if kind == "stderr" else sys.stdout
    if out is None:
        return  # a program without a terminal (pythonw)
    out.write(plain_text(kind, text))
    out.flush()


terminal = Terminal()

TASK_CHARS = 1 << 20
"""Maximum number of characters that are kept for one task. The oldest output is dropped first."""
ALL_CHARS = 32 << 20
"""Maximum number of characters that are kept for all tasks. The log of the oldest task is dropped first."""
ENTRY_COSTS = 100
"""Number of characters that are counted for an entry in addition to its text."""


class TaskLog:
    """The printed text and the displays of one task. A notebook shows both, and `str()` returns the text.

    If the beginning was not kept, `dropped` has its numbers of lines and characters.
    """

    def __init__(self, entries: Iterable[Notice], dropped: tuple[int, int] = (0, 0)) -> None:
        self.entries = [entry for entry in entries if isinstance(entry, Printed)]
        self.dropped = dropped

    def __str__(self) -> str:
        return "".join(
            plain_text(entry.kind, entry.text).replace(UNENDED, "\n")
            for entry in [*self.note(), *self.entries]
        )

    def __repr__(self) -> str:
        return str(self).rstrip("\n") or "(no output)"

    def note(self) -> list[Printed]:
        """Return the line that stands for the dropped beginning, if there is one."""
        if not self.dropped[0]:
            return []
        return [Printed("stderr", f"... the first {counted(*self.dropped)} were not kept ...\n")]

    def _ipython_display_(self) -> None:
        from rustray._console.cells import writer

        write = writer()
        for entry in [*self.note(), *self.entries] or [Printed("stdout", f"{self!r}\n")]:
            write(entry.kind, entry.text)


class RecentOutput:
    """The newest output of one task or cell, up to `TASK_CHARS`. The oldest output is dropped first."""

    def __init__(self) -> None:
        self.entries: deque[Notice] = deque()
        self.chars = 0
        self._dropped_lines = self._dropped_chars = 0

    def add(self, entry: Notice) -> int:
        """Add output, and return by how much `chars` has changed. One long entry may exceed the limit."""
        before = self.chars
        self.entries.append(entry)
        self.chars += size_of(entry) + ENTRY_COSTS
        while self.chars > TASK_CHARS and len(self.entries) > 1:
            oldest = self.entries.popleft()
            self.chars -= size_of(oldest) + ENTRY_COSTS
            if isinstance(oldest, Printed):
                self._dropped_lines += max(1, oldest.text.count("\n"))
                self._dropped_chars += len(oldest.text)
        return self.chars - before

    def log(self) -> TaskLog:
        return TaskLog(self.entries, (self._dropped_lines, self._dropped_chars))


class TaskLogs:
    """The logs of one session's tasks, by task number."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._by_task: dict[int, RecentOutput] = {}
        self._chars = 0

    def add(self, number: int, printed: Printed) -> None:
        with self._lock:
            self._chars += self._by_task.setdefault(number, RecentOutput()).add(printed)
            while self._chars > ALL_CHARS and len(self._by_task) > 1:
                self._chars -= self._by_task.pop(next(iter(self._by_task))).chars

    def of(self, number: int) -> TaskLog:
        """Return the log of a task. It is empty if nothing was kept."""
        with self._lock:
            return self._by_task.get(number, RecentOutput()).log()


def plain_text(kind: str, content: str) -> str:
    """Return output as text. A display is one line, or "" if it only changes another display."""
    if kind in STREAMS:
        return content
    if kind != "display_data":
        return ""
    data: dict[str, object] = json.loads(content).get("data", {})
    plain = data.get("text/plain")
    return f"{plain}\n" if plain else f"<{', '.join(data)}>\n"
