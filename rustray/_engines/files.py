"""Explains that data files are not synced on an engine: in the error for a missing file, and in notes."""

from __future__ import annotations

import contextlib
import os
import socket
from types import FrameType
from typing import Any

from rustray._base import patches
from rustray._engines.channel import EngineChannel
from rustray._engines.environment import is_shared
from rustray._engines.records import Note
from rustray._runtime.client.process_context import working_directory
from rustray._runtime.project.guard import is_users_frame
from rustray._runtime.worker.channel import running

_NOT_OF_TASKS = (".", "__pycache__", "slurm-", "dask-")
"""Python, Slurm and Dask create files that begin like this in the working directory."""
_WAY_OUT = (
    "Read the file in your program and use the variable, or put the file where the workers can read it and use its "
    "absolute path."
)


class UnsyncedFiles:
    """Watches the tasks of one worker process. `engine` is the name of the engine."""

    def __init__(self, engine: str) -> None:
        self._engine = engine
        self._host = socket.gethostname()
        self._has_hook = False
        self._changed = 0
        self._names: set[str] | None = None

    def before_task(self, channel: EngineChannel) -> None:
        if is_shared(channel.environment):
            return
        if not self._has_hook:
            self._has_hook = True
            patches.listen(("open", "os.listdir", "os.scandir"), self._on_event)
        self._new_files()

    def after_task(self, channel: EngineChannel) -> None:
        """Look for the files of compiled libraries, which cause no audit events."""
        if not is_shared(channel.environment) and (names := self._new_files()):
            self._on_write(channel, min(names))

    def explain(self, error: BaseException) -> None:
        """Add a note to the error of a task, if a missing file has caused it."""
        if isinstance(error, FileNotFoundError) and _channel_elsewhere() is not None:
            error.add_note(
                f"This task runs on {self._host}. Data files are not synced to {self._engine} workers, so a file that "
                f"only your program has is missing there. {_WAY_OUT}"
            )

    def _on_event(self, event: str, args: tuple[Any, ...], caller: FrameType | None) -> None:
        if not is_users_frame(caller):
            return
        is_read = event == "open" and not args[2] & (os.O_WRONLY | os.O_RDWR)
        if is_read or isinstance(args[0], int):
            return
        path = os.fsdecode(args[0] or os.curdir)
        if os.path.isabs(path) or (channel := _channel_elsewhere()) is None:
            return
        if event == "open":
            self._on_write(channel, path)
        elif channel.environment.folder:  # otherwise the engine has copied the folder
            text = (
                f"A task lists {path!r}, which is a folder of the {self._engine} worker on {self._host}. Your "
                "program's data files are not there. Use the absolute path of a folder that the workers can read."
            )
            channel.note(Note("listed folders", text))

    def _on_write(self, channel: EngineChannel, path: str) -> None:
        text = (
            f"{os.path.join(working_directory(), path)} was written on {self._host}, and stays there. Files with "
            f"relative paths do not come back from {self._engine} workers. Return the data, or write to shared storage."
        )
        channel.note(Note("written files", text))

    def _new_files(self) -> set[str]:
        """Return the files that have appeared in the working directory since the last call."""
        earlier = self._names
        with contextlib.suppress(OSError):  # the directory cannot be listed
            if (changed := os.stat(os.curdir).st_mtime_ns) != self._changed:
                self._changed = changed
                self._names = {name for name in os.listdir() if not name.startswith(_NOT_OF_TASKS)}
                if earlier is not None:
                    return self._names - earlier
        return set()


def _channel_elsewhere() -> EngineChannel | None:
    """Return the channel of the running task, if the task and its submitter have different working directories."""
    task = running.get()
    if (
        task is not None
        and isinstance(task.channel, EngineChannel)
        and not is_shared(task.channel.environment)
    ):
        return task.channel
    return None
