"""Shows what the kernel is waiting for, but only if that takes long, and only until it has ended."""

from __future__ import annotations

import json
import threading
import uuid
from collections.abc import Callable
from html import escape

from rustray._integrations.ipykernel import kernel_shell
from rustray._runtime.console import cells

QUIET_S = 1.0
UPDATE_S = 0.5

Content = dict[str, str]
"""The data of a display, by MIME type."""


def preformatted(text: str) -> Content:
    return {"text/plain": text, "text/html": f"<pre>{escape(text)}</pre>"}


class SlowStep:
    """A temporary display in the running cell. It appears `QUIET_S` after `start`, and disappears after the block.

    A thread shows it, because the main thread is waiting or unpickling.
    """

    def __init__(self) -> None:
        self._shell = kernel_shell()
        self._cell = self._shell.get_parent() if self._shell is not None else {}
        self._has_ended = threading.Event()
        self._thread: threading.Thread | None = None

    def __enter__(self) -> SlowStep:
        return self

    def __exit__(self, *_error: object) -> None:
        self._has_ended.set()
        if self._thread is not None:
            self._thread.join()

    def start(self, content: Callable[[], Content]) -> None:
        """Any thread may call this, once. `content` is called for each update."""
        thread = threading.Thread(target=self._show, args=(content,), name="rustray-slow-step", daemon=True)
        thread.start()
        self._thread = thread

    def _show(self, content: Callable[[], Content]) -> None:
        if self._has_ended.wait(QUIET_S):
            return
        id = uuid.uuid4().hex
        self._publish("display_data", id, content())
        try:
            while not self._has_ended.wait(UPDATE_S):
                self._publish("update_display_data", id, content())
        finally:
            self._publish("update_display_data", id, {"text/plain": "", "text/html": ""})

    def _publish(self, kind: str, id: str, data: Content) -> None:
        if self._shell is not None:
            message = {"data": data, "metadata": {}, "transient": {"display_id": id}}
            cells.publish(self._shell, self._cell, kind, json.dumps(message))
