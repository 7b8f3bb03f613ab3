"""Sends the printed text and the displays of tasks to their submitters.

If a task prints more than its allowance, the rest is only written to the worker's log, and a line reports this.
There is no such limit if the driver prints to a file or a pipe.
"""

import codecs
import contextlib
import io
import math
import os
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from rustray._base import patches
from rustray._base.system.files import path_of, unbuffer_c_output, uncounted_read
from rustray._base.system.modules import imported
from rustray._base.wire.messages.tasks import Logged, Notice, Printed
from rustray._client.records import OutputChannel, Running, Task
from rustray._console.transcript import UNENDED, OutputLimit, counted
from rustray._integrations import host, worker_setup
from rustray._integrations.program_output import ProgramPipe
from rustray._worker import displays
from rustray._worker.channel import running
from rustray._worker.screen import Screen

_output_lock = threading.RLock()
"""Held from taking any output until it is sent, so that the result of a task cannot overtake it in another thread.

A signal handler may print while its thread holds the lock. So all streams share it, and it is reentrant.
"""


def _renew_lock() -> None:
    """Replace the lock in a forked child, which lacks the thread that may hold it."""
    global _output_lock
    _output_lock = threading.RLock()


os.register_at_fork(after_in_child=_renew_lock)


class WorkerLogFile(Protocol):
    """Takes the text that no task shows: see `WorkerLog`."""

    def write(self, text: str) -> None: ...
    def read_new(self) -> str: ...
    def path(self) -> str: ...


class _Printed:
    def __init__(self, task: Running, burst: float) -> None:
        self.task = task
        self.screen = Screen()
        self.line = OpenLine()
        self.element: int | None = None  # the element of a map that has printed this line
        self.limit = OutputLimit(burst=burst, per_second=256 << 10)


class _Buffer(io.BufferedIOBase):
    """`sys.stdout.buffer` of a task. It stays open, because the next task uses it too."""

    mode = "wb"

    def __init__(self, stream: TaskStream) -> None:
        self._stream = stream
        self._decode = codecs.getincrementaldecoder("utf-8")("replace").decode
        self.name = stream.name
        self.raw = self

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._stream.fileno()

    def write(self, data: Any) -> int:
        content = memoryview(data).tobytes()
        self._stream.write(self._decode(content))
        return len(content)

    def flush(self) -> None:
        self._stream.flush()

    close = flush


class TaskStream(io.TextIOBase):
    """A text stream that sends complete lines to the submitter of the task that prints them.

    Text from a thread without a task belongs to the result of `main_task`. If that is None, the text goes to the log.
    """

    encoding = "utf-8"
    errors = "replace"
    mode = "w"
    line_buffering = write_through = True
    burst: float = 4 << 20
    """The characters that a task may print at once. A cell shows fewer, but `rustray.logs` returns the others too."""

    def __init__(
        self, stream: str, fd: int, log: WorkerLogFile, main_task: Callable[[], Running | None]
    ) -> None:
        self._stream = stream
        self._fd = fd
        self.log = log
        self.main_task = main_task
        self.tasks: dict[tuple[int, int], _Printed] = {}
        self.name = f"<{stream}>"
        self.buffer = _Buffer(self)
        self.other: TaskStream | None = None
        """The other standard stream of the process."""

    def reconfigure(self, **_settings: object) -> None:
        """Do nothing. Text is sent without an encoding or a delay."""

    def detach(self) -> Any:
        return self.buffer

    def close(self) -> None:
        """Stay open for the next task."""

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._fd

    def write(self, text: str) -> int:
        task = running.get() or self.main_task()
        if task is None:
            self.log.write(text)
            return len(text)
        # `print` writes its separators and its newline by themselves, and no compiled code runs in between.
        if task.is_in_order and text not in (" ", "\n") and task is self.main_task():
            self.send_log(task)
        self.write_for(task, text, task.element)
        return len(text)

    def send_log(self, task: Running) -> None:
        """Send text that was not printed by Python. It counts as standard output of `task`."""
        with _output_lock:
            if text := self.log.read_new():
                stdout = self.other if self._stream == "stderr" and self.other else self
                stdout.write_for(task, text, task.latest_element)

    def write_for(self, task: Running, text: str, element: int | None) -> None:
        key = (id(task.channel), task.number)
        if self.other is not None and key in self.other.tasks:
            self.other.make_way(task)
        with _output_lock:
            printed = self.tasks.get(key)
            if printed is None:
                printed = self.tasks[key] = _Printed(task, self.burst)
            if element != printed.element:
                self._end_line(printed)
                printed.element = element
            self._feed(printed, printed.screen.feed(text))

    def _feed(self, printed: _Printed, text: str) -> None:
        if text and (lines := printed.line.feed(text)):
            self._send(printed, lines)

    def _feed_step(self, printed: _Printed, text: str) -> None:
        """Feed text of the screen, and send its unfinished line too."""
        if text:
            self._feed(printed, text)
            if part := printed.line.part(time.monotonic()):
                self._send(printed, part)

    def make_way(self, task: Running) -> None:
        """Send the bars that a task has finished, so that they appear above its next output elsewhere."""
        with _output_lock:
            if (printed := self.tasks.get((id(task.channel), task.number))) is not None:
                self._feed_step(printed, printed.screen.before_other_output())

    def flush(self) -> None:
        task = running.get() or self.main_task()
        if task is not None:
            self.send_open_line(task)
            task.channel.flush()

    def send_open_line(self, task: Running) -> None:
        with _output_lock:
            printed = self.tasks.get((id(task.channel), task.number))
            if printed is not None:
                self._feed(printed, printed.screen.flush())
                if part := printed.line.part(time.monotonic()):
                    self._send(printed, part)

    def write_to_file(self) -> None:
        """Write to the file descriptor from now on, as the streams of an ordinary process do."""
        file = open(self._fd, "w", buffering=1, encoding="utf-8", errors="replace", closefd=False)  # noqa: SIM115
        self.write, self.flush = file.write, file.flush  # type: ignore[assignment, method-assign]

    def tick(self, now: float) -> None:
        """Send unfinished lines that no longer change, and report hidden text. Called about ten times a second."""
        if not self.tasks:
            return
        with _output_lock:
            for printed in self.tasks.values():
                self._feed_step(printed, printed.screen.tick())
                if part := printed.line.settled(now):
                    self._send(printed, part)
                self._report_hidden(printed, now)

    def end_of(self, task: Running) -> None:
        with _output_lock:
            printed = self.tasks.pop((id(task.channel), task.number), None)
            if printed is not None:
                self._end_line(printed)
                self._report_hidden(printed, float("inf"))

    def _end_line(self, printed: _Printed) -> None:
        self._feed(printed, printed.screen.end())
        if part := printed.line.end(keeps_return=printed.task.is_in_order):
            self._send(printed, part)
        printed.screen = Screen()
        printed.line = OpenLine()

    def _send(self, printed: _Printed, text: str) -> None:
        if printed.limit.allows(time.monotonic(), len(text), text.count("\n")):
            printed.task.show(self._stream, text, printed.element)
        else:
            self.log.write(text)

    def _report_hidden(self, printed: _Printed, now: float) -> None:
        if (hidden := printed.limit.report(now)) is not None:
            place = f"{self.log.path()} on {socket.gethostname()}"
            report = f"... {counted(*hidden)} only in the worker's log, {place} ...\n"
            printed.task.show("stderr", report)


class TaskOutput:
    """The output of one worker process, and of the tasks that its tasks have submitted.

    `main_task` returns the task that receives the output of threads without a task.
    """

    def __init__(
        self,
        main_task: Callable[[], Running | None],
        channels: Mapping[int, OutputChannel],
        log: WorkerLogFile | None = None,
    ) -> None:
        self._forked = False
        self._main_task = main_task
        self._channels = channels
        self._displays = OutputLimit(burst=64 << 20, per_second=4 << 20)
        self._updates: dict[str, tuple[str, dict[str, Any], Running]] = {}
        """The latest update of each display, as type, content and task. `tick` sends them about ten times a second."""
        self._log = log = log or WorkerLog(os.dup(1))  # the user's code may redirect its own output
        self._streams = TaskStream("stdout", 1, log, main_task), TaskStream("stderr", 2, log, main_task)
        self._streams[1].other, self._streams[0].other = self._streams

    @property
    def stdout(self) -> TaskStream:
        return self._streams[0]

    @property
    def has_new_log(self) -> bool:
        """Whether the log has text that was not sent yet. A child process may have written it."""
        return isinstance(self._log, WorkerLog) and self._log.has_new

    def install(self) -> None:
        if isinstance(sys.stdout, TaskStream) and isinstance(sys.stderr, TaskStream):
            # The streams of a warm zygote stay in use, because its modules may have kept them, as log handlers do.
            self._streams = sys.stdout, sys.stderr
            for stream in self._streams:
                stream.log = self._log
                stream.main_task = self._main_task
        patches.replace(sys, "stdout", self._streams[0])
        patches.replace(sys, "stderr", self._streams[1])
        unbuffer_c_output()
        host.publish = self.publish
        host.send_record = self.log
        host.current_task = running.get
        host.is_in_map = self._is_in_map
        worker_setup.install()

    def pipe_programs(self) -> None:
        """Call this in each worker. A warm zygote must not, because its forks would share the pipe."""
        if isinstance(self._log, WorkerLog):
            self._log.pipe.install()

    def remove_limits(self) -> None:
        """Send all text, however fast it is printed. Call this after `install`."""
        for stream in self._streams:
            stream.burst = math.inf
        if isinstance(self._log, WorkerLog):
            self._log.max_read_bytes = sys.maxsize

    def _is_in_map(self) -> bool:
        task = running.get() or self._main_task()
        return task is not None and task.is_in_map

    def restore(self) -> None:
        """Put back the streams that a task has replaced."""
        if sys.stdout is not self._streams[0] or sys.stderr is not self._streams[1]:
            for stream in (sys.stdout, sys.stderr):
                with contextlib.suppress(Exception):  # the user's stream may be closed, or be None
                    stream.flush()
            sys.stdout, sys.stderr = self._streams

    def after_fork(self) -> None:
        """Write to the worker's log in a process that a task has forked. The worker sends this text for the task."""
        self._forked = True
        for stream in self._streams:
            stream.write_to_file()

    def tick(self, now: float) -> None:
        with _output_lock:  # otherwise the task could end here, and get the text of the next one
            task = self._main_task()
            if task is not None:
                self._streams[0].send_log(task)
        self._send_updates()
        for stream in self._streams:
            stream.tick(now)

    def publish(self, kind: str, content: dict[str, Any], task: Running | None = None) -> None:
        """Send a Jupyter message of the type `kind` to the cell of a task, by default the running one."""
        if self._forked:  # this process has no connection, so only the text of the display appears
            if text := content.get("data", {}).get("text/plain"):  # `clear_output` has no data
                print(text)
            return
        task = task or running.get() or self._main_task()
        if task is None:
            return
        if kind == "update_display_data":
            display = content["transient"].get("display_id", "")
            self._updates.pop(display, None)  # the new update moves to the end
            self._updates[display] = kind, content, task
            return
        self._send_updates()
        self._streams[0].send_log(task)
        for stream in self._streams:
            stream.make_way(task)
            stream.send_open_line(task)
        self._send(kind, content, task)

    def log(self, record: str) -> bool:
        """Send a log record of the running task without any limit. Return False if there is no task."""
        task = running.get() or self._main_task()
        if task is None or self._forked:
            return False
        task.notify(Logged(record))
        return True

    def _send_updates(self) -> None:
        """Send the latest updates in their order. The lock keeps an older update from arriving last."""
        with _output_lock:
            for display in list(self._updates):
                update = self._updates.pop(display, None)
                if update is not None:  # `publish` may be replacing it in another thread
                    self._send(*update)

    def _send(self, kind: str, content: dict[str, Any], task: Running) -> None:
        text = displays.packed(content)
        if not self._displays.allows(time.monotonic(), len(text)):
            self._displays.report(float("inf"))  # each hidden display is reported by its own text
            text = displays.without(content, "there are too many displays at once")
        task.show(kind, text, task.element)
        task.channel.flush()

    def show_figures(self, task: Running) -> None:
        plots = imported("rustray._integrations.matplotlib_backend")
        if plots is None:
            return  # the task has not used matplotlib
        try:
            plots.show_open(task)
        except Exception:  # an error in matplotlib or in the user's figure appears in place of the figure
            task.show("stderr", traceback.format_exc(), task.element)

    def end_of(self, task: Running) -> None:
        if self._updates:
            self._send_updates()
        self._streams[0].send_log(task)  # also waits for the text and the updates that `tick` is sending
        if "rustray._integrations.matplotlib_backend" in sys.modules:
            self.show_figures(task)
        out, err = self._streams
        if out.tasks or err.tasks:
            out.end_of(task)
            err.end_of(task)

    def pass_ordered_line(self, task: Running) -> None:
        """Separate an iteration's output so far from its later output, because the kernel may print between them."""
        with _output_lock:
            if task is self._main_task():
                self._streams[0].send_log(task)
            for stream in self._streams:
                if stream.tasks:
                    stream.make_way(task)
                    stream.send_open_line(task)
            task.count_ordered_line()

    def forward(self, notice: Notice, _name: str, task: Task | None) -> None:
        """Send a notice of a nested task to the submitter of its parent task, after the parent's own displays."""
        self._send_updates()
        current = self._main_task()
        parent = task.parent if task is not None else None
        if parent is not None and parent[0] in self._channels:
            channel = self._channels[parent[0]]
            number = parent[1]
        elif current is not None:
            channel = current.channel
            number = current.number
        else:
            return
        if isinstance(notice, Printed):
            # The submitter knows only the elements of its own map. In a larger batch, any may have submitted the task.
            element = None
            lines = 0
            if current is not None and current.channel is channel and current.number == number:
                element = current.latest_element
                lines = current.ordered_lines_of(element)
            notice = Printed(
                notice.kind,
                notice.text,
                notice.pid or os.getpid(),
                element,
                notice.has_prefix,
                ordered_lines=lines,
            )
        channel.notify(number, notice)


MAX_READ_BYTES = 1 << 20
"""If more bytes were written to the log, only the last ones are read."""


class WorkerLog:
    """The log file of a worker. The file descriptors 1 and 2 of the process write to it.

    C libraries write directly to the file, and programs write through `pipe`. `read_new` returns this text. So the log
    contains even the last output of a dying process.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.pipe = ProgramPipe(fd)
        self._reader: int | None = None
        self._position = os.fstat(fd).st_size
        self._unread = b""
        # A buffered writer may stop in the middle of a character.
        self._decode = codecs.getincrementaldecoder("utf-8")("replace").decode
        self.max_read_bytes = MAX_READ_BYTES

    def write(self, text: str) -> None:
        """Append text that `read_new` does not return. If the disk is full, the text is lost."""
        data = text.encode("utf-8", "backslashreplace")
        with _output_lock:
            self._read()
            while data:
                try:
                    written = os.write(self._fd, data)
                except OSError:
                    return  # a task must not fail because the disk is full
                self._position += written
                data = data[written:]

    @property
    def has_new(self) -> bool:
        self.pipe.copy()
        # `lseek` takes half the time of `fstat`, and this runs after each task.
        return bool(self._unread) or os.lseek(self._fd, 0, os.SEEK_END) != self._position

    def read_new(self) -> str:
        if not self.has_new:
            return ""
        with _output_lock:
            self._read()
            data, self._unread = self._unread, b""
            return self._decode(data)

    def _read(self) -> None:
        end = os.fstat(self._fd).st_size
        if end < self._position:  # the file was emptied, so all of its text is new
            self._position = 0
        if end == self._position:
            return
        start = max(self._position, end - self.max_read_bytes)
        self._position = end
        try:
            if self._reader is None:
                self._reader = os.open(self.path(), os.O_RDONLY)
            data = uncounted_read(self._reader, end - start, start)
            self._unread = (self._unread + data)[-self.max_read_bytes :]
        except OSError:
            pass  # the file was deleted

    def path(self) -> str:
        """Return the path of the log file."""
        return path_of(self._fd)


BAR_S = 0.25
"""Minimum number of seconds between two steps of a progress bar."""


class OpenLine:
    """Collects the text of one stream and returns it in complete lines.

    A "\\r" returns to the start of the line, so only the text after it is sent. If the beginning of the line was sent
    before, the new text starts with "\\r" and replaces it.
    """

    def __init__(self) -> None:
        self._unsent = ""
        self._begun = False
        """Whether the beginning of the current line was sent."""
        self._seen = ""
        self._bar_at = float("-inf")

    def feed(self, text: str) -> str:
        text = self._unsent + text
        lines, newline, rest = text.rpartition("\n")
        if "\r" in text:
            if newline:
                first, *others = lines.split("\n")
                replaces = self._begun and "\r" in first.rstrip("\r")
                prefix = "\r" if replaces else ""
                lines = "\n".join([prefix + _visible(first), *map(_visible, others)])
            rest = _shortened(rest)
        self._unsent = rest
        if not newline:
            return ""
        self._begun = False
        return lines + newline

    def part(self, now: float) -> str:
        """Return the unfinished line, or "" if there is none or if a progress bar has changed too recently."""
        part = self._unsent.rstrip("\r")
        if part.startswith("\r"):
            if now < self._bar_at + BAR_S:
                return ""
            self._bar_at = now
        if not part:
            return ""
        self._unsent = "\r" if self._unsent.endswith("\r") else ""
        self._begun = True
        return part

    def settled(self, now: float) -> str:
        """Return the unfinished line if it has not changed since the last call, or ""."""
        if self._unsent and self._unsent == self._seen:
            self._seen = ""
            return self.part(now)
        self._seen = self._unsent
        return ""

    def end(self, *, keeps_return: bool = False) -> str:
        """Return the rest of an unfinished line, and mark its end with `UNENDED`.

        With `keeps_return`, a final "\\r" stays, because the next iteration of a loop continues the line.
        """
        self._bar_at = float("-inf")
        begun = self._begun
        part = self.part(0.0)
        if keeps_return and self._unsent:
            part += "\r"
        return part + UNENDED if part or begun else ""


def _visible(line: str) -> str:
    """Return the part of a complete line that remains visible."""
    return line.rstrip("\r").rpartition("\r")[2]


def _shortened(part: str) -> str:
    """Shorten an unfinished line to its visible part. Keep one "\\r" before it and one after it, if there were any."""
    body = part.rstrip("\r")
    _hidden, returned, visible = body.rpartition("\r")
    end = "\r" if part.endswith("\r") else ""
    return returned + visible + end
