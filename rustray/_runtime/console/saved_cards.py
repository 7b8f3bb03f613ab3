"""Keeps the last state of progress cards on disk, because a closed page misses their updates.

A kernel writes the files, and its Jupyter server reads them for JupyterLab (`cards.ts`). So a card gets its last state
also on Ray and Dask, and after its kernel and its cluster have ended.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import re

from rustray._base import logs
from rustray._base.system.files import write_private

MAX_CARDS = 1000
CLEAN_EVERY = 100
"""Old files are removed at the first card of a kernel, and then after this many cards."""
ID = re.compile(r"[0-9a-f]{32}")

_saved = itertools.count()


def _folder() -> str:
    from jupyter_core.paths import jupyter_runtime_dir

    return os.path.join(jupyter_runtime_dir(), "rustray-cards")


def save(id: str, data: dict[str, str]) -> None:
    """Write the output of a card, by MIME type."""
    folder = _folder()
    try:
        os.makedirs(folder, mode=0o700, exist_ok=True)
        write_private(os.path.join(folder, id), json.dumps(data))
        if next(_saved) % CLEAN_EVERY == 0:
            _remove_old(folder)
    except OSError as error:  # a reopened card then shows what the cluster knows
        logs.debug("card %s: cannot be saved: %s", id, error)


def _remove_old(folder: str) -> None:
    files = [entry for entry in os.scandir(folder) if ID.fullmatch(entry.name)]
    if len(files) > MAX_CARDS:
        for entry in sorted(files, key=lambda entry: entry.stat().st_mtime_ns)[:-MAX_CARDS]:
            os.unlink(entry.path)


def load(id: str) -> dict[str, str] | None:
    """Return the output of an ended card, or None."""
    if ID.fullmatch(id):
        with contextlib.suppress(OSError, ValueError), open(os.path.join(_folder(), id)) as file:
            data: dict[str, str] = json.load(file)
            return data
    return None
