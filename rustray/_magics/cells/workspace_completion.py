"""The Tab key in a cell with `-w`: the variables of the workspace, and their attributes."""

from __future__ import annotations

import contextlib
import re
from concurrent.futures import Future
from threading import Thread

from rustray._api import core
from rustray._api.connect import is_initialized
from rustray._base.errors import RustRayError
from rustray._base.model.ids import WORKSPACE_PREFIX
from rustray._cells.workspaces.rank import recorded_names

ANSWER_S = 1.0
"""The Tab key waits this long, in seconds. The workspace may be busy, or the cluster may be out of reach."""

_WORKSPACE = re.compile(r"(?:\s|#.*\n)*%%remote\b.*? (?:-w|--workspace)[ =]*['\"]?([\w.-]+)")
_DOTTED_NAME = re.compile(r"(?<![\w.%])[^\W\d][\w.]*$")


def complete_in_workspace(cell: str, line: str) -> tuple[str, list[str]]:
    """Return the dotted name at the end of a line of the cell, and its completions."""
    workspace = _WORKSPACE.match(cell)
    typed = _DOTTED_NAME.search(line)
    if workspace is None or typed is None or not is_initialized():
        return "", []
    answer = Future[list[str]]()

    def ask() -> None:
        names = []
        with contextlib.suppress(RustRayError):  # the workspace does not exist yet
            names = _completions(f"{WORKSPACE_PREFIX}{workspace[1]}/0", typed[0])
        answer.set_result(names)

    # Queries of the head have no time limit, and the kernel must not hang.
    Thread(target=ask, name="rustray-completion", daemon=True).start()
    try:
        return typed[0], answer.result(ANSWER_S)
    except TimeoutError:
        return "", []


def _completions(rank: str, typed: str) -> list[str]:
    path, dot, start = typed.rpartition(".")
    names = sorted(recorded_names(rank))
    if path:
        if path.partition(".")[0] not in names:
            return []  # the notebook has this variable
        names = core.get(core.get_actor(rank).attributes.remote(path), timeout=ANSWER_S)
    if not start:
        names = [name for name in names if not name.startswith("_")]
    return [path + dot + name for name in names if name.startswith(start)]
