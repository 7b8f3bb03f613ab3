"""Tracebacks in IPython with the user's frames only, from the notebook's cell to the line that failed on a worker.

Errors of RustRay itself and the KeyboardInterrupt of the stop button are shown in the same way.

The frames of the cell come first, then the frames of tasks that waited, and last the frames of the failed task. The
traceback of a task arrives as text (`traceback_text`). This module parses it and adds the user's colours. Lines that do
not look like a traceback are shown unchanged.
"""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Callable, Iterable
from types import TracebackType
from typing import TYPE_CHECKING

from rustray.errors.task_error import (
    RustRayError,
    TaskError,
    is_raised_by_rustray,
    join_frames,
    plain_error,
    starts_in_rustray,
    user_frames,
    without_rustray,
    worker_text,
)

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

_FRAME = re.compile(r'  File "(?P<file>.*)", line (?P<line>\d+)(?:, in (?P<name>.*))?')
_CELL = re.compile(r"Cell In\[(\d+)\]")
"""The file name that `%%remote` gives to its cell."""
_RAISED = (AttributeError, KeyError, TypeError, ValueError)
"""Built-in exceptions that RustRay raises itself, for example an AttributeError for a missing actor method."""
_HEADER = "Traceback (most recent call last):"
_LIBRARIES = ("/IPython/", "/ipykernel/", "\\IPython\\", "\\ipykernel\\")

Frame = tuple[str, int, str, str]
"""File, line number, function, source line."""


def install() -> None:
    """Make IPython show errors as described above."""
    RustRayError._render_traceback_ = _render_own  # type: ignore[attr-defined]
    TaskError._render_traceback_ = _render  # type: ignore[attr-defined]
    ipython = sys.modules.get("IPython")
    shell = None if ipython is None else ipython.get_ipython()
    # A handler of the user has precedence.
    if shell is not None and getattr(shell, "custom_exceptions", None) == ():
        shell.set_custom_exc((KeyboardInterrupt, *_RAISED), _show)


def running_shell() -> InteractiveShell:
    """Return IPython's shell, in a kernel or in a terminal. Only code that IPython has called may use this."""
    from IPython.core.getipython import get_ipython

    shell: InteractiveShell | None = get_ipython()
    assert shell is not None
    return shell


def _show(
    shell: InteractiveShell,
    kind: type[BaseException],
    error: BaseException,
    trace: TracebackType | None,
    tb_offset: int | None = None,
) -> None:
    if isinstance(error, KeyboardInterrupt) or is_raised_by_rustray(trace):
        _trim_causes(error)
        trace = without_rustray(trace)
    shell.showtraceback((kind, error, trace), tb_offset=tb_offset)


def _render_own(error: RustRayError) -> list[str]:
    shell = running_shell()
    if isinstance(error.__cause__, TaskError):
        return "\n".join(_rendered_with(error.__cause__, error, shell)).splitlines()
    _trim_causes(error)
    shown: list[str] = shell.InteractiveTB.structured_traceback(
        type(error), error, without_rustray(error.__traceback__)
    )
    return shown


def _rendered_with(cause: TaskError, error: RustRayError, shell: InteractiveShell) -> list[str]:
    """Render the failure of an actor's constructor, followed by the message of `error`."""
    name = type(error).__name__
    message = str(error).removesuffix(str(cause)).rstrip()
    lines = _rendered(plain_error(cause), name, local_frames(error), shell)
    return [*lines, *_message(f"{name}: {message}", shell), *getattr(error, "__notes__", ())]


def render_called(error: BaseException) -> list[str]:
    """Render an error that a magic has raised, with the frames of the user's code that the magic has called.

    Without such frames, return only the message, because the notebook already shows where the magic is.
    """
    trace = error.__traceback__
    while trace is not None and not starts_in_rustray(trace):
        trace = trace.tb_next
    frames = []
    trace = without_rustray(trace)
    while trace is not None:
        file = trace.tb_frame.f_code.co_filename
        # "<string>" is an expression in the magic's line.
        if file != "<string>" and not any(part in file for part in _LIBRARIES):
            frames.append(trace)
        trace = trace.tb_next
    if not frames:
        return "".join(traceback.format_exception_only(error)).splitlines()
    _trim_causes(error)
    shell = running_shell()
    shown: list[str] = shell.InteractiveTB.structured_traceback(
        type(error), error, join_frames(frames), tb_offset=0
    )
    return shown


def _trim_causes(error: BaseException) -> None:
    seen = {id(error)}
    cause = error.__cause__ or error.__context__
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        cause.__traceback__ = without_rustray(cause.__traceback__)
        cause = cause.__cause__ or cause.__context__


def _render(error: TaskError) -> list[str]:
    return "\n".join(rendered(error, running_shell())).splitlines()


def rendered(error: TaskError, shell: InteractiveShell) -> list[str]:
    """Return the traceback of `error` as lines, in the colours of `shell`."""
    failed = plain_error(error)
    name = type(failed if failed.cause is None else failed.cause).__name__
    return [*_rendered(failed, name, local_frames(error), shell), *getattr(error, "__notes__", ())]


def _rendered(failed: TaskError, name: str, here: list[Frame], shell: InteractiveShell) -> list[str]:
    lines: list[str] = ["-" * 75, shell.InteractiveTB.prepare_header(name), *_coloured(here, shell)]
    for caller in reversed(failed.callers):
        lines.append(f"  -- in {caller.function_name}(), {worker_text(caller.pid)}")
        lines += _text(caller.frames, shell)
    lines.append(f"  -- in {failed.function_name}(), {worker_text(failed.pid)}")
    return [*lines, *_text(failed.traceback_str, shell)]


def local_frames(error: BaseException) -> list[Frame]:
    """Return the user's frames in this process, from the cell to the call that raised."""
    frames = [frame for frame in user_frames(error.__traceback__) if not _is_of_shell(frame)]
    return [(frame.filename, frame.lineno or 0, frame.name, frame.line or "") for frame in frames]


def _is_of_shell(frame: traceback.FrameSummary) -> bool:
    is_library = any(part in frame.filename for part in _LIBRARIES) and "site-packages" in frame.filename
    return is_library or (frame.line or "").startswith("get_ipython().run_")


def _text(text: str, shell: InteractiveShell) -> list[str]:
    """Add colours to the frames and the last line of a traceback that arrived as text."""
    coloured: list[str] = []
    frames: list[Frame] = []
    lines = [line for line in text.rstrip().split("\n") if line != _HEADER]
    last_frame = max((index for index, line in enumerate(lines) if _FRAME.fullmatch(line)), default=-1)
    index = 0
    while index < len(lines):
        line = lines[index]
        match = _FRAME.fullmatch(line)
        if match is None:
            coloured += _coloured(frames, shell)
            frames = []
            if index > last_frame and not line.startswith(" "):
                return [*coloured, *_message("\n".join(lines[index:]), shell)]
            coloured.append(line)
            index += 1
            continue
        index += 1
        source = []
        while index < len(lines) and lines[index].startswith("    "):
            source.append(lines[index].strip())
            index += 1
        code = source[0] if source else ""
        frames.append((match["file"], int(match["line"]), match["name"] or "<module>", code))
    return [*coloured, *_coloured(frames, shell)]


def _coloured(frames: list[Frame], shell: InteractiveShell) -> Iterable[str]:
    if not frames:
        return []
    for file, *_rest in frames:
        name_cell(file, shell)
    # The shell's formatter knows the user's colours. It returns the header first and the exception last.
    shown = format_frames(shell, Exception, None, frames, 0)
    return [line.rstrip("\n") for line in shown[1:-1]]


def format_frames(
    shell: InteractiveShell,
    kind: type,
    error: BaseException | None,
    frames: list[Frame],
    offset: int | None = None,
) -> list[str]:
    format: Callable[..., list[str]] = (
        shell.SyntaxTB.structured_traceback
    )  # its annotation has no list of frames
    return format(kind, error, list(frames), offset)


def name_cell(file: str, shell: InteractiveShell) -> None:
    """Make IPython show the file of a `%%remote` cell like its own cells."""
    if cell := _CELL.fullmatch(file):
        getattr(shell.compile, "_filename_map", {}).setdefault(file, int(cell[1]))


def _message(text: str, shell: InteractiveShell) -> Iterable[str]:
    """Add colours to the line of an exception, such as "ValueError: no"."""
    name, colon, message = text.partition(": ")
    if "\n" in name:
        name, colon, message = text, "", ""
    kind = type(name, (Exception,), {"__module__": "builtins"})
    shown = format_frames(shell, kind, kind(message) if colon else kind(), [], 0)
    return [shown[-1].rstrip("\n")]
