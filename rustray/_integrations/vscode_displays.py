"""The Jupyter extension of Visual Studio Code: works around two races that the updates of displays meet there.

VS Code clears the old outputs of a cell when the kernel begins the cell. Both races concern this clearing. They were
seen with version 2026.6.1 of the extension, in most runs on a busy machine.

**The clearing is skipped.** VS Code applies an update as a part of the cell that it has last sent to the kernel. If the
kernel has not begun that cell yet, the cell now counts as begun, and keeps its old outputs above the new ones. The
kernel cannot avoid this moment, because it does not know that a request is on its way. So after an update, the kernel
clears the next cell itself.

**The clearing is reported late.** The extension then forgets the display that the cell has last shown or updated. That
may already be a new card, which then ignores all updates. A card could wait for the report, but that took between 0.1
and 1.4 s, and the kernel does not see it. So an invisible display, the decoy, follows each early message of a display.
VS Code then forgets the decoy instead.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from rustray._integrations.ipykernel import send_output
from rustray._integrations.vscode import is_vs_code_kernel

if TYPE_CHECKING:
    from ipykernel.zmqshell import ZMQInteractiveShell

DECOY_S = 10.0
"""How long the decoy of a cell follows the messages of its displays."""


class DisplayGuard:
    """Sends the additional messages. A cell is given as the request that has run it."""

    def __init__(self, shell: ZMQInteractiveShell) -> None:
        self._shell = shell
        self._latest_request = _request_id(shell.get_parent())
        self._has_updated = False
        self._decoys: dict[str, float] = {}
        """When each decoy was shown, by the id of its request."""

    def on_cell_begin(self, _info: object) -> None:
        cell = self._shell.get_parent()
        is_hidden = "cellId" not in cell.get("metadata", {})  # VS Code also runs code of its own
        is_nested = _request_id(cell) == self._latest_request  # as in `%%capture`
        if is_hidden or is_nested:
            return
        self._latest_request = _request_id(cell)
        if self._has_updated:
            self._has_updated = False
            send_output(self._shell, cell, "clear_output", {"wait": False})

    def on_display(self, now: float, cell: Mapping[str, Any], *, is_update: bool) -> None:
        request = _request_id(cell)
        if is_update:
            self._has_updated = True
        if request in self._decoys:
            if now - self._decoys[request] < DECOY_S:
                self._send_decoy(now, cell, "update_display_data")
        elif not is_update:
            self._decoys[request] = now
            self._send_decoy(now, cell, "display_data")

    def _send_decoy(self, now: float, cell: Mapping[str, Any], kind: str) -> None:
        content = {
            "data": {"text/html": f"<!-- {now} -->"},  # VS Code ignores an update that changes nothing
            "metadata": {},
            "transient": {"display_id": f"rustray-decoy-{_request_id(cell)}"},
        }
        send_output(self._shell, cell, kind, content)


def _request_id(cell: Mapping[str, Any]) -> str:
    return str(cell.get("header", {}).get("msg_id"))


_guard: DisplayGuard | None = None


def guard_displays(shell: ZMQInteractiveShell) -> None:
    """Start the guard if this is a kernel of VS Code. It stays after the session, whose cards get last updates."""
    global _guard
    if _guard is None and is_vs_code_kernel():
        _guard = DisplayGuard(shell)
        # It comes first, so that it does not clear what another callback prints.
        shell.events.callbacks["pre_run_cell"].insert(0, _guard.on_cell_begin)


def after_display(cell: Mapping[str, Any], *, is_update: bool = False) -> None:
    """Call this directly after each message that has a `display_id`. Outside VS Code, it does nothing."""
    if _guard is not None:
        _guard.on_display(time.monotonic(), cell, is_update=is_update)
