"""Keeps the outputs of the notebook's cells, so that a page that is opened later can show them.

JupyterLab loses the outputs that arrive while the notebook is closed. When it opens the notebook again, RustRay's
extension for JupyterLab requests the outputs (`kept_outputs.ts`). The request is a `comm_info_request` for the target
`TARGET` on the control channel, because the kernel answers this message even while a cell is running.
"""

from __future__ import annotations

import re
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, TypedDict

from rustray.console.transcript import CLEAR, UPDATE
from rustray.integrations.ipykernel import Interception, kernel_shell

TARGET = "rustray.outputs"
MARKER = "rustray_outputs"
"""The type of the message that separates the outputs in the answer from the outputs that follow."""
_SHOWN = frozenset({"stream", "display_data", "execute_result", "error"})
_KEPT_TYPES = _SHOWN | {UPDATE, CLEAR, "execute_input", "status"}
_OVERWRITTEN = re.compile(r"[^\n\r]+\r+(?=[^\n\r])")
"""Text before a carriage return, if other text replaces it."""
MAX_PIECE = 1 << 16
"""Maximum number of characters of text that are joined into one output."""
MAX_CHARS = 5_000_000
"""Maximum size of the outputs of one cell. The oldest are removed first."""
MAX_CELLS = 50
"""Maximum number of cells that are kept. The oldest cells are removed first."""


class Content(TypedDict, total=False):
    """The fields in the content of Jupyter messages that this module reads."""

    name: str
    text: str
    data: dict[str, object]
    metadata: dict[str, object]
    transient: dict[str, str]
    wait: bool
    execution_count: int
    execution_state: str
    target_name: str
    since: float


class JupyterMessage(TypedDict, total=False):
    header: dict[str, str]
    parent_header: dict[str, str]
    metadata: dict[str, str]
    content: Content


@dataclass
class KeptCell:
    """The last run of a cell. `request` is the id of the message that has started it."""

    request: str | None
    count: int
    running: bool = True
    changed: float = field(default_factory=time.time)
    """When the last output arrived, in seconds since the epoch."""
    outputs: list[tuple[str, Content]] = field(default_factory=list)
    """Type and content of each message."""
    size: int = 0
    clears: bool = False
    """Whether the next output removes the earlier ones."""

    def add(self, kind: str, content: Content) -> None:
        self.changed = time.time()
        if kind == CLEAR and content.get("wait"):
            self.clears = True
            return
        if kind == CLEAR or self.clears:
            self.outputs.clear()
            self.size, self.clears = 0, False
        if kind == CLEAR:
            return
        if kind == "stream":
            content = self._joined(content)
        self.outputs.append((kind, content))
        self.size += _size(content)
        while self.size > MAX_CHARS and len(self.outputs) > 1:
            self.size -= _size(self.outputs.pop(0)[1])

    def _joined(self, content: Content) -> Content:
        """Return a text output. If the last output is text of the same stream, move its text into this output."""
        text = content["text"]
        if self.outputs:
            kind, last = self.outputs[-1]
            if kind == "stream" and last["name"] == content["name"] and len(last["text"]) < MAX_PIECE:
                self.outputs.pop()
                self.size -= _size(last)
                text = last["text"] + text
        return {"name": content["name"], "text": _OVERWRITTEN.sub("", text) if "\r" in text else text}

    def update(self, content: Content) -> None:
        """Replace the data of a display."""
        for index, (kind, shown) in enumerate(self.outputs):
            if _display_id(shown) == _display_id(content):
                self.size += _size(content) - _size(shown)
                self.outputs[index] = (
                    kind,
                    {**shown, "data": content["data"], "metadata": content["metadata"]},
                )
                self.changed = time.time()


def _size(content: Content) -> int:
    return len(content.get("text", "")) + sum(len(str(value)) for value in content.get("data", {}).values())


def _display_id(content: Content) -> str | None:
    return content.get("transient", {}).get("display_id")


class KeptOutputs:
    """The outputs of one kernel.

    JupyterLab sends the id of the cell with each request to run a cell. Without an id, outputs are not kept.
    """

    def __init__(self, kernel: Any) -> None:
        self._kernel = kernel
        self.interception = Interception(kernel)
        self._send: Callable[..., JupyterMessage | None] = self.interception.send
        self._lock = threading.RLock()  # a signal handler may print
        self._cells: dict[str, KeptCell] = {}
        self.interception.begin(self.send, self.answer)

    def send(
        self,
        stream: object,
        message: str | JupyterMessage,
        content: Content | None = None,
        parent: JupyterMessage | None = None,
        *args: object,
        **kw: object,
    ) -> JupyterMessage | None:
        """Send a message of the kernel, and keep it if it is an output."""
        kind = message if isinstance(message, str) else message["header"]["msg_type"]
        if kind not in _KEPT_TYPES:
            return self._send(stream, message, content, parent, *args, **kw)
        with self._lock:  # the order of the kept outputs is the order of the messages
            sent = self._send(stream, message, content, parent, *args, **kw)
            if sent is not None:  # None in a forked process
                self._record(kind, sent, parent or {})
            return sent

    def _record(self, kind: str, sent: JupyterMessage, parent: JupyterMessage) -> None:
        request, content = sent["parent_header"].get("msg_id"), sent["content"]
        if kind == "execute_input":
            cell = parent.get("metadata", {}).get("cellId")
            if cell:
                self._cells.pop(cell, None)
                self._cells[cell] = KeptCell(request, content["execution_count"])
                if len(self._cells) > MAX_CELLS:
                    del self._cells[next(iter(self._cells))]
            return
        if kind == UPDATE:
            for kept in self._cells.values():
                kept.update(content)
            return
        for kept in reversed(self._cells.values()):
            if kept.request == request:
                if kind != "status":
                    kept.add(kind, content)
                elif content["execution_state"] == "idle":
                    kept.running, kept.changed = False, time.time()
                return

    def answer(self, stream: object, ident: object, request: JupyterMessage) -> object:
        """Answer a `comm_info_request`.

        If it is a request for outputs, the answer has the cells whose output has changed after `since`.
        """
        if request["content"].get("target_name") != TARGET:
            return self.interception.answer_comms(stream, ident, request)
        with self._lock:
            self._send(self._kernel.iopub_socket, MARKER, {}, request, b"rustray")
            cells = {
                cell: {
                    "request": kept.request,
                    "count": kept.count,
                    "running": kept.running,
                    "outputs": list(kept.outputs),
                }
                for cell, kept in self._cells.items()
                if kept.changed > request["content"].get("since", 0.0)
            }
        self._send(stream, "comm_info_reply", {"status": "ok", "comms": {}, "cells": cells}, request, ident)
        return None


_kept: KeptOutputs | None = None


def keep_outputs() -> None:
    """Keep the outputs of the cells that run after this one."""
    global _kept
    shell = kernel_shell()
    if _kept is None and shell is not None:
        _kept = KeptOutputs(shell.kernel)


def stop_keeping_outputs() -> None:
    global _kept
    if _kept is not None and _kept.interception.end():
        _kept = None
