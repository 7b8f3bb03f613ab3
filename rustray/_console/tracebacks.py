"""Tracebacks in IPython with the user's frames only, from the notebook's cell to the line that failed on a worker.

Errors of RustRay itself and the KeyboardInterrupt of the stop button are shown in the same way.

The frames of the cell come first, then the frames of tasks that waited, and last the frames of the failed task.
"""

from __future__ import annotations

import re
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby
from types import TracebackType
from typing import TYPE_CHECKING

from rustray._base.errors import MapError
from rustray._base.errors.frames import user_lines
from rustray._base.errors.task_error import (
    RustRayError,
    SourceLine,
    TaskError,
    is_own_file,
    is_raised_by_rustray,
    join_frames,
    plain_error,
    starts_in_rustray,
    without_rustray,
    worker_text,
)
from rustray._base.system.modules import ipython_shell

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

_CELL = re.compile(r"Cell In\[(\d+)\]")
"""The file name that `%%remote` gives to its cell."""
_RAISED = (AttributeError, KeyError, TypeError, ValueError)
"""Built-in exceptions that RustRay raises itself, for example an AttributeError for a missing actor method."""
_LIBRARIES = ("/IPython/", "/ipykernel/", "\\IPython\\", "\\ipykernel\\")


def install() -> None:
    """Make IPython show errors as described above."""
    RustRayError._render_traceback_ = _render_own  # type: ignore[attr-defined]
    TaskError._render_traceback_ = _render  # type: ignore[attr-defined]
    shell = ipython_shell()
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
    """Render an error whose cause is the failure of a map's element or of an actor's constructor."""
    name = type(error).__name__
    message = str(error).removesuffix(str(cause)).rstrip()
    own = [*_message(f"{name}: {message}", shell), *getattr(error, "__notes__", ())]
    failed = plain_error(cause)
    if isinstance(error, MapError):  # its message has the next step, and the traceback is only one example
        return [*own, *_rendered(failed, _name_of(failed), local_frames(error), shell)]
    return [*_rendered(failed, name, local_frames(error), shell), *own]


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
    # The worker's text already has the notes that the error has got there.
    notes = [note for note in getattr(error, "__notes__", ()) if note not in failed.traceback_str]
    return [*_rendered(failed, _name_of(failed), local_frames(error), shell), *notes]


def _name_of(failed: TaskError) -> str:
    return type(failed if failed.cause is None else failed.cause).__name__


def _rendered(failed: TaskError, name: str, here: list[SourceLine], shell: InteractiveShell) -> list[str]:
    lines: list[str] = ["-" * 75, shell.InteractiveTB.prepare_header(name), *_coloured(here, shell)]
    for caller in reversed(failed.callers):
        lines.append(f"  -- in {caller.function_name}(), {worker_text(caller.pid)}")
        lines += _coloured(caller.frames, shell)
    trace = failed._trace
    lines.append(f"  -- in {failed.function_name}({trace.arguments}), {worker_text(failed.pid)}")
    for frames, message, after in trace.sections:
        lines += [*_coloured(frames, shell), *_message(message, shell), *filter(None, [after])]
    return lines if trace.sections else [*lines, failed.traceback_str]


def local_frames(error: BaseException) -> list[SourceLine]:
    """Return the user's frames in this process, from the cell to the call that raised."""
    return [frame for frame in user_lines(error.__traceback__, []) if not _is_of_shell(frame)]


def _is_of_shell(frame: SourceLine) -> bool:
    is_library = any(part in frame.file for part in _LIBRARIES) and "site-packages" in frame.file
    return is_library or frame.source.startswith(("get_ipython().run_", "await get_ipython()."))


def _coloured(frames: Sequence[SourceLine], shell: InteractiveShell) -> Iterator[str]:
    """Yield the lines of some frames. Of consecutive frames of libraries, only the innermost one is shown."""
    is_verbose = shell.InteractiveTB.mode == "Verbose"
    for is_own, group in groupby(frames, key=lambda frame: is_own_file(frame.file)):
        shown = list(group)
        folded = len(shown) - 1
        if folded > 1 and not (is_own or is_verbose):
            yield f"  ... {folded} frames of libraries. To show them: %tb verbose"
            shown = shown[-1:]
        for frame in shown:
            name_cell(frame.file, shell)
            # The shell's formatter knows the user's colours. It returns a header, and then each frame. It would make
            # the source of the last frame red, which is hard to read on Jupyter's background for errors.
            yield format_frames(shell, Exception, None, [frame, frame], 0)[1].rstrip("\n")
            if is_verbose:
                yield from (f"        {variable.replace('=', ' = ', 1)}" for variable in frame.variables)


def format_frames(
    shell: InteractiveShell,
    kind: type,
    error: BaseException | None,
    frames: list[SourceLine],
    offset: int | None = None,
) -> list[str]:
    # The annotation of this method has no list of frames.
    format: Callable[..., list[str]] = shell.SyntaxTB.structured_traceback
    return format(kind, error, [frame[:4] for frame in frames], offset)


def name_cell(file: str, shell: InteractiveShell) -> None:
    """Make IPython show the file of a `%%remote` cell like its own cells."""
    if cell := _CELL.fullmatch(file):
        getattr(shell.compile, "_filename_map", {}).setdefault(file, int(cell[1]))


def _message(text: str, shell: InteractiveShell) -> Iterable[str]:
    """Add colours to the line of an exception, such as "ValueError: no"."""
    if not text or text.startswith(" "):  # a SyntaxError begins with its place
        return text.splitlines()
    name, colon, message = text.partition(": ")
    if "\n" in name:
        name = text
        colon = ""
        message = ""
    kind = type(name, (Exception,), {"__module__": "builtins"})
    shown = format_frames(shell, kind, kind(message) if colon else kind(), [], 0)
    return [shown[-1].rstrip("\n")]
