"""Finds the notebook cell that a task belongs to. Sends output there, and handles the stop button.

ipykernel does not always show the output of a background thread in the cell that has submitted the task. So this module
sends the output as a Jupyter message of the right cell.

Tasks have increasing numbers. When a cell starts, the number of the next task is noted. So the number of a task shows
its cell, and submitting a task needs no extra work. If a thread continues after its cell, its later tasks still belong
to that cell. `stop_button` decides which of them a KeyboardInterrupt stops.

Clients without a front end, such as nbclient, listen only to the running cell. They lose output that arrives later.
"""

from __future__ import annotations

import bisect
import ctypes
import json
import re
import select
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from pathlib import PurePath
from typing import TYPE_CHECKING

from rustray._base.errors import SessionError
from rustray._base.wire.messages.tasks import Notice, Printed
from rustray._client.error_reports import NO_CELL
from rustray._client.notebook_identity import this_notebook
from rustray._client.records import Task
from rustray._client.threads import numbers_alive, present
from rustray._console import output, tracebacks
from rustray._console.stop_button import StopButton
from rustray._console.transcript import STREAMS, OutputSource, Shown, Transcript, join_streams, source_of
from rustray._integrations.ipykernel import kernel_shell, send_output
from rustray._integrations.vscode_displays import after_display, guard_displays

if TYPE_CHECKING:
    from ipykernel.zmqshell import ZMQInteractiveShell
    from IPython.core.interactiveshell import ExecutionInfo, ExecutionResult

    from rustray._client.session import Session


MAX_CELLS = 10_000
"""Maximum number of remembered cells, and also of ended threads. The oldest are forgotten first."""
MAX_CELLS_OF_THREAD = 8
"""Maximum number of remembered cells per thread. The thread of a subshell runs many cells."""
SPARE = 100
"""How many cells are forgotten at once."""
_CELL_ID = re.compile(r"[a-zA-Z0-9_-]+")
"""The id of a cell in the notebook format. VS Code sends a URI instead, which no file contains."""

Write = Callable[[str, str], None]
"""Called with kind and text: see `Printed`."""


class CellTable[Cell]:
    """The cells of one session, by the number of the first task after the start of each cell.

    If a cell is forgotten, the output of its tasks is not shown. `rustray.logs` still returns it.
    """

    def __init__(self) -> None:
        self._first: list[int] = []
        self._cells: list[Cell] = []
        self._of_threads: dict[int, list[tuple[int, Cell | None]]] = {}
        """For each thread, its cells as (number of the first task, cell). If the cell is None, the thread has ended."""
        self._alive: set[int] = set()
        self._ended: deque[int] = deque()

    def begin(self, first: int, cell: Cell) -> None:
        """Start a cell. Tasks with the number `first` or higher belong to it."""
        self._first.append(first)
        self._cells.append(cell)
        if len(self._first) > MAX_CELLS + SPARE:
            del self._first[:SPARE], self._cells[:SPARE]

    def note_threads(self, first: int, alive: set[int]) -> None:
        """Assign threads to cells before the next cell begins with the task `first`.

        `alive` has the running threads. A new thread belongs to the cell that ran last. A thread that is not in
        `alive` has ended, or runs the next cell.
        """
        for thread in alive - self._alive if self._cells else ():
            self._of_threads.setdefault(thread, []).append((first, self.latest()))
        for thread in self._alive - alive:
            if thread in self._of_threads:
                self._of_threads[thread].append((first, None))
                del self._of_threads[thread][:-MAX_CELLS_OF_THREAD]
                self._ended.append(thread)
        while len(self._ended) > MAX_CELLS:
            if (thread := self._ended.popleft()) not in alive:
                self._of_threads.pop(thread, None)
        self._alive = alive

    def cell_of(self, number: int, thread: int = 0) -> Cell | None:
        """Return the cell that submitted the task `number` from this thread, or None if the cell is forgotten."""
        for first, cell in reversed(self._of_threads.get(thread, ())):
            if first <= number:
                if cell is None:
                    break
                return cell
        index = bisect.bisect_right(self._first, number) - 1
        return self._cells[index] if index >= 0 else None

    def latest(self) -> Cell:
        """Return the cell that is running, or that ran last."""
        return self._cells[-1]


class CellOutput:
    """The output of tasks in one cell. `parent` is the request that ran the cell. For `logs` see `Transcript`.

    After it has shown output, it collects further output for `pause_s` seconds. Each Jupyter message is costly.
    `number` is the number of the cell, as in "In[3]".
    """

    _lock = threading.RLock()
    _waiting: set[CellOutput] = set()

    def __init__(
        self,
        shell: ZMQInteractiveShell,
        parent: Mapping[str, object],
        logs: str,
        *,
        pause_s: float = 0.0,
        number: int = NO_CELL,
    ) -> None:
        self.number = number
        self._shell = shell
        self._parent = {"header": parent.get("header", {})}  # without the source of the cell
        self._transcript = Transcript(logs)
        self._pause_s = pause_s
        self._paused_until = 0.0
        self._collected: Shown = []

    def take(self, kind: str, text: str, source: OutputSource | None = None) -> None:
        """Show text, with its source in front of each line. Any thread may call this."""
        with self._lock:
            now = time.monotonic()
            self._add(now, self._transcript.take(now, kind, text, source))

    def replay(self, kind: str, text: str) -> None:
        """Show text as it is, such as the output of a `Recording`."""
        with self._lock:
            self._add(time.monotonic(), [(kind, text)])

    @classmethod
    def show_due(cls, now: float) -> None:
        """Show the text that is due at `now` in all cells. With infinity, show all text that was held back."""
        if not cls._waiting:
            return
        with cls._lock:
            for cell in list(cls._waiting):
                cell._add(now, cell._transcript.due(now))

    def _add(self, now: float, shown: Shown) -> None:
        self._collected += shown
        if self._collected and now >= self._paused_until:
            joined = join_streams(self._collected)
            self._collected = []
            self._paused_until = time.monotonic() + self._pause_s  # `now` may be infinite
            self._show(joined)
        if self._collected or self._transcript.waits:
            self._waiting.add(self)
        else:
            self._waiting.discard(self)

    def _show(self, shown: Shown) -> None:
        for kind, text in shown:
            if is_redirected(kind) and self._is_running():
                self._capture(kind, text)
            else:
                publish(self._shell, self._parent, kind, text)

    def _is_running(self) -> bool:
        running: Mapping[str, object] = self._shell.get_parent()
        return running.get("header") == self._parent.get("header")

    def _capture(self, kind: str, text: str) -> None:
        if kind == "display_data":
            content = json.loads(text)
            self._shell.display_pub.publish(content["data"], content["metadata"])
        else:
            output.write(kind, text)


def attach(session: Session) -> None:
    """Show the output of a session's tasks in their notebook cells, or in the terminal if there is no notebook."""
    tracebacks.install()
    shell = kernel_shell()
    if shell is None:
        session.on_tick.append(output.terminal.tick)
        session.on_end.append(output.terminal.end)
        return
    guard_displays(shell)
    table = CellTable[CellOutput]()
    # By thread, because each subshell runs its own cells. A cell stays after its end, because `%run` nests cells.
    latest: dict[int, tuple[CellOutput, StopButton]] = {}

    def begin(info: ExecutionInfo | None = None) -> None:
        session.code.expire()
        first = session.link.next_number()
        table.note_threads(first, numbers_alive() - {present.number})
        assert shell.history_manager is not None
        number = len(shell.history_manager.input_hist_parsed) - 1
        if info is not None and info.store_history:  # IPython stores the cell after this event
            number += 1
        cell = CellOutput(shell, shell.get_parent(), "rustray.logs(ref)", number=number)
        table.begin(first, cell)
        if present.number in latest:
            latest[present.number][1].leave()
        button = StopButton(session, is_own=lambda task: table.cell_of(task.number, task.thread) is cell)
        latest[present.number] = cell, button
        button.listen()

    def show(notice: Notice, name: str, task: Task | None) -> None:
        cell = table.latest() if task is None else table.cell_of(task.number, task.thread)
        if cell is not None and isinstance(notice, Printed):
            cell.take(notice.kind, notice.text, source_of(notice, name))

    def number_of_cell(task_number: int, thread: int) -> int:
        cell = table.cell_of(task_number, thread)
        return NO_CELL if cell is None else cell.number

    def show_in_latest_cell(line: str) -> None:
        table.latest().replay("stderr", f"{line}\n")

    def end(result: ExecutionResult | None) -> None:
        CellOutput.show_due(float("inf"))
        if present.number not in latest:  # another subshell has connected while this cell ran
            return
        cell, button = latest[present.number]
        button.leave()
        # There is no result if the shell was interrupted outside the cell's code.
        interrupted = result is None or isinstance(result.error_in_exec, KeyboardInterrupt)
        if interrupted and session.ended is None:
            button.stop_tasks()
        session.objects.settle_drops()
        session.objects.unread_errors.flush(before_cell=cell.number)

    def leave() -> None:
        shell.events.unregister("pre_run_cell", begin)
        shell.events.unregister("post_run_cell", end)
        for _cell, button in latest.values():
            button.leave()
        CellOutput.show_due(float("inf"))

    begin()
    output.output_of(session).sink = show
    session.objects.unread_errors.cell_of = number_of_cell
    session.objects.unread_errors.show = show_in_latest_cell
    session.actors.show_restart = show_in_latest_cell
    shell.events.register("pre_run_cell", begin)
    shell.events.register("post_run_cell", end)
    session.on_tick.append(lambda: CellOutput.show_due(time.monotonic()))
    session.on_end.append(leave)


def writer() -> Write:
    """Return a function that writes to the cell that is running now. Any thread may call it, even after the cell."""
    shell = kernel_shell()
    return output.write if shell is None else CellOutput(shell, shell.get_parent(), "").take


def publish(shell: ZMQInteractiveShell, cell: Mapping[str, object], kind: str, text: str) -> None:
    for stream in STREAMS if kind not in STREAMS else (kind,):
        getattr(sys, stream).flush()  # keep the order with the cell's own output
    if kind in STREAMS:
        send_output(shell, cell, "stream", {"name": kind, "text": text})
        return
    content = json.loads(text)
    send_output(shell, cell, kind, content)
    if "display_id" in (content.get("transient") or {}):
        after_display(cell, is_update=kind == "update_display_data")


_readers: dict[str, int] = {}
"""For each question of a task, the thread that waits for the answer. 0 if the task has already ended."""
_readers_lock = threading.Lock()
before_question: list[Callable[[], None]] = []
"""Functions that show waiting output, before the user answers a task."""


def read_line(prompt: str, question: str) -> str:
    """Let the user answer `input` or a debugger of a task, in the running cell or in the terminal.

    `question` is a unique name for `stop_reading`.
    """
    if kernel_shell() is None and not sys.stdin.isatty():
        raise SessionError(
            "A task has called input() or breakpoint(), but this program has no terminal. Run it in a terminal or in a "
            "notebook, or remove the call."
        )
    for show_waiting in before_question.copy():
        show_waiting()
    CellOutput.show_due(float("inf"))
    with _readers_lock:
        if _readers.setdefault(question, threading.get_ident()) == 0:
            return ""
    try:
        if kernel_shell() is None:
            _wait_for_terminal(prompt)
            prompt = ""
        return input(prompt)  # ipykernel replaces this function while a cell runs
    finally:
        with _readers_lock:
            _readers.pop(question, None)


def _wait_for_terminal(prompt: str) -> None:
    """Print the prompt, and wait for a line. `stop_reading` can interrupt this loop, but not `input`."""
    print(prompt, end="", flush=True)
    while not select.select([sys.stdin], [], [], 0.1)[0]:
        pass


def stop_reading(question: str) -> None:
    """Stop waiting for an answer, because the task has ended. Otherwise the thread would take the next line."""
    with _readers_lock:
        thread = _readers.setdefault(question, 0)
        if thread:
            # `threading` ignores this exception, and ipykernel does not catch it.
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(SystemExit))


def running_cell() -> str | None:
    """Return the id of the running cell, or None outside a notebook."""
    shell = kernel_shell()
    return None if shell is None else shell.get_parent().get("header", {}).get("msg_id")


def notebook_cell_id() -> str | None:
    """Return the id that the running cell has in its notebook's file, if the front end has sent it."""
    shell = kernel_shell()
    id = "" if shell is None else str(shell.get_parent().get("metadata", {}).get("cellId") or "")
    return id if _CELL_ID.fullmatch(id) else None


def is_redirected(kind: str) -> bool:
    """Return whether the user has replaced the kernel's stream, as `%%capture` does."""
    return not hasattr(sys.stderr if kind == "stderr" else sys.stdout, "pub_thread")


def program_name() -> str:
    """Return a name such as "My Data.ipynb", "train.py", "pytest" or "ipython"."""
    if kernel_shell() is not None:
        return PurePath(this_notebook().path).name or "notebook"
    path = PurePath(sys.argv[0] if sys.argv else "")
    if path.name == "__main__.py":  # python -m PACKAGE
        return path.parent.name
    return "python" if path.name in ("", "-c", "-m") else path.name
