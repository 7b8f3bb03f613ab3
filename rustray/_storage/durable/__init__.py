"""The durable store: the values of one user on one machine that outlive all clusters."""

from __future__ import annotations

import os

FOLDER_VARIABLE = "RUSTRAY_DATA_DIR"


def store_folder() -> str:
    """Return the folder of the durable store. It does not exist before the first durable value is written."""
    shared = os.environ.get("XDG_DATA_HOME", "")
    if not os.path.isabs(shared):  # the XDG specification ignores relative paths
        shared = "~/.local/share"
    data = os.environ.get(FOLDER_VARIABLE) or os.path.join(shared, "rustray")
    return os.path.abspath(os.path.expanduser(os.path.join(data, "durable-values")))
