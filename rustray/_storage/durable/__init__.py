"""The durable store: the values of one user on one machine that outlive all clusters.

Start with `store`, which contains the files of named values. `results` stores cached results, and `runs` stores the
saved runs of cells and maps. `access` reaches these two on another machine.
"""

import os

from rustray._base import config


def store_folder() -> str:
    """Return the folder of the durable store. It does not exist before the first durable value is written."""
    data = config.DATA_DIR.get() or config.xdg_folder("XDG_DATA_HOME", "~/.local/share")
    return os.path.abspath(os.path.join(data, "durable-values"))


def runs_folder() -> str:
    """Return the folder of the saved runs. It does not exist before the first run is saved."""
    return os.path.join(os.path.dirname(store_folder()), "runs")
