"""`rustray.debug`, and IPython's `%debug` for the errors of tasks. The debugger itself runs in the worker."""

from __future__ import annotations

import functools
import sys
from typing import TYPE_CHECKING

from rustray._api import core
from rustray._base import patches
from rustray._base.errors import (
    MapError,
    ObjectLostError,
    OptionError,
    OutOfMemoryError,
    RustRayError,
    SessionError,
    TaskTimeoutError,
    UnsupportedError,
    WorkerCrashedError,
)
from rustray._base.errors.task_error import Kept, TaskError, plain_error
from rustray._base.model.ids import ClientNumber
from rustray._base.model.option_checks import type_text
from rustray._base.system import interrupts
from rustray._base.system.modules import ipython_shell
from rustray._base.wire.messages.client_node import AskDriver
from rustray._base.wire.messages.queries import Debug
from rustray._client.objects import ObjectRef
from rustray._client.records import DEBUGGER
from rustray._client.session import Session, current, current_or_none
from rustray._console import cells
from rustray._console.transcript import UNENDED

if TYPE_CHECKING:
    from IPython.core.interactiveshell import ExecutionResult

    from rustray._maps.results import MapResults

PROMPT = "(Pdb) "
_WITHOUT_FRAMES = (TaskTimeoutError, WorkerCrashedError, OutOfMemoryError)


def debug(error: BaseException | ObjectRef | MapResults[object]) -> None:
    """Open a debugger in the frame in which a task has failed, with its variables.

    In a notebook, `%debug` does the same. The commands of pdb run in the worker, which keeps the frames for 10 minutes.
    If they are gone, this function offers to run the call again.

    Parameters
    ----------
    error
        The error of a task, of an actor's call, of a cell or of a map. A ref or a map's results also work.

    Raises
    ------
    OptionError
        The user's code has not raised an exception in a task.
    ObjectLostError
        The frames are gone, and the call cannot run again.
    UnsupportedError
        The cluster is a Ray or Dask cluster.

    Examples
    --------
    >>> try:
    ...     rustray.get(fit.remote(path))
    ... except ValueError as error:
    ...     rustray.debug(error)
    """
    failed = _task_error(error)
    session = current()
    if failed is None:
        raise OptionError(
            f"debug() needs the exception of a failed task, or its ref, but got {type_text(error)}."
        )
    if not session.backend.can_inspect:
        raise UnsupportedError("Ray and Dask workers keep no frames for a debugger. Use %xmode Verbose.")
    name = (failed.callers[-1] if failed.callers else failed).function_name
    repeat = failed._repeat or session.cell_repeats.get(name)
    while True:
        try:
            if failed._trace.kept is None:
                raise ObjectLostError("The worker has not kept the frames of this failure.")
            if not _interact(session, failed._trace.kept, repeat is not None):
                return
        except ObjectLostError as lost:
            if repeat is None:
                raise ObjectLostError(f"{lost} Run {name}() again, and start the debugger then.") from None
            if not _read(f"{lost} Run this call of {name}() again? [y/N] ").strip().lower().startswith("y"):
                return
        assert repeat is not None
        try:
            with session.tasks.observed_by(DEBUGGER):
                if isinstance(result := repeat(), ObjectRef):
                    core.get(result)
        except RustRayError as new:
            if (failed := _task_error(new)) is None:
                raise
            print(failed.traceback_str.rstrip().rpartition("\n")[2])
        else:
            return print(f"{name}() has not failed this time.")


def _task_error(subject: object) -> TaskError | None:
    if isinstance(subject, ObjectRef):
        try:
            core.get(subject)
        except RustRayError as error:
            subject = error
    elif hasattr(subject, "_first_error"):  # `MapResults`
        subject = subject._first_error()
    while isinstance(subject, RustRayError) and not isinstance(subject, TaskError):
        subject = subject.__cause__
    return plain_error(subject) if isinstance(subject, TaskError) else None


def _read(prompt: str) -> str:
    try:
        return interrupts.call_interruptibly(input, prompt)
    except EOFError:
        return "quit"


def _interact(session: Session, kept: Kept, can_repeat: bool) -> bool:
    """Run the debugger until it ends. Return whether the user wants to run the call again."""
    write = cells.writer()
    worker = ClientNumber(kept.worker)
    command: str | None = None
    has_ended = False

    @functools.cache
    def on_delay() -> None:
        if command is None:
            write("stderr", "Waiting for the worker. It is suspended, or compiled code keeps it busy.\n")

    try:
        while command != "again" or not can_repeat:
            output, has_ended, lost = session.requests.ask_worker(worker, Debug(kept.key, command), on_delay)
            for kind, text in output:
                write(kind, text.replace(UNENDED, "\n"))
            if has_ended:
                return False
            if lost and command is None:
                hint = ' The command "again" runs the call again, and keeps everything.' if can_repeat else ""
                write("stdout", f"Not kept, or only in part: {', '.join(lost[:10])}.{hint}\n")
            command = _read(PROMPT)
        return True
    except SessionError:
        session.check_open()
        raise ObjectLostError("The worker that had the frames of this failure has ended.") from None
    finally:
        if session.ended is None and not has_ended:
            session.send(AskDriver(0, Debug(kept.key, "quit"), worker))


def install() -> None:
    """Let `%debug` and `%pdb` open the frames of a failed task. IPython has no hook for this."""
    shell = ipython_shell()
    if shell is None or "debugger" in vars(shell):
        return
    local = shell.debugger

    def debugger(force: bool = False) -> None:
        if not (force or shell.call_pdb):
            return
        try:
            session = current_or_none()
            last = getattr(sys, "last_value", None)
            failed = _task_error(session.unraised) if session and sys.exception() is None else None
            if (failed := failed or _task_error(last)) is not None:
                return debug(failed)
            if isinstance(last.__cause__ if isinstance(last, MapError) else last, _WITHOUT_FRAMES):
                raise ObjectLostError("A task that has timed out or crashed leaves no frames in its worker.")
        except RustRayError as error:
            print(f"{error}\nThis debugger shows only the frames of this process.", file=sys.stderr)
        interrupts.call_interruptibly(local, force)

    def on_cell_end(result: ExecutionResult | None) -> None:
        if result is not None and not result.success and (session := current_or_none()):
            session.unraised = None

    patches.replace(shell, "debugger", debugger)
    shell.events.register("post_run_cell", on_cell_end)
    patches.register("shell.debugger", lambda: shell.events.unregister("post_run_cell", on_cell_end))
