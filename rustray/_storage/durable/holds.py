"""A **hold** is an empty file in the folder of a successful run. It names the script that may still need the values.

The script removes its holds when it ends normally. So a hold of a process that has ended shows that the script has
died. The process is in the name of the file, because then one atomic `rename` passes the run to exactly one successor.
"""

import os
from hashlib import sha256

from rustray._base.system.processes import create_time, this_machine

_PREFIX = "held-by_"


def _machine() -> str:
    return sha256(this_machine().key.encode()).hexdigest()[:16]


def _name(pid: int) -> str:
    return f"{_PREFIX}{_machine()}_{pid}_{create_time(pid)}"


def own_hold() -> str:
    """Return the name of the holds of this process."""
    return _name(os.getpid())


def find_hold(folder: str) -> str:
    """Return the name of the hold in the folder of a run, or "". Raises OSError."""
    return next((name for name in os.listdir(folder) if name.startswith(_PREFIX)), "")


def is_abandoned(folder: str, hold: str, *, silent_since: float) -> bool:
    """Return whether the process of a hold has ended. Raises OSError.

    A process on another machine cannot be asked. It counts as ended if its last touch was before `silent_since`.
    """
    machine, _, rest = hold.removeprefix(_PREFIX).partition("_")
    pid = rest.partition("_")[0]
    if machine == _machine() and pid.isdecimal():
        return hold != _name(int(pid))
    return os.stat(os.path.join(folder, hold)).st_mtime < silent_since
