"""multiprocessing: lets a worker stand in for a process of a standard pool."""

import multiprocessing
import sys
from types import SimpleNamespace

from rustray._base import patches
from rustray._base.system.modules import imported

_INHERITED = frozenset(
    {"multiprocessing.queues", "multiprocessing.sharedctypes", "multiprocessing.synchronize"}
)


def set_up_worker() -> None:
    """Keep the end of a worker from deleting the `SharedMemory` that it has opened.

    Python deletes each opened segment when the process of the resource tracker ends. The processes of a standard pool
    share the driver's tracker, but a worker would start its own.
    """
    untracked = SimpleNamespace(register=_ignore, unregister=_ignore)
    patches.replace(sys.modules["multiprocessing.shared_memory"], "resource_tracker", untracked)


def _ignore(_name: str, _kind: str) -> None:
    pass


def name_process(name: str, number: int) -> None:
    """Name this process as a standard pool does. Code for pools chooses a scratch file or a GPU by this number."""
    process = multiprocessing.current_process()
    process.name = f"{name}-{number}"
    process._identity = (number,)


def run_finalizers() -> None:
    """Run the callbacks of `multiprocessing.util.Finalize`, as a process of a standard pool does at its end."""
    if util := imported("multiprocessing.util"):
        util._exit_function()


def needs_inheritance(value: object) -> bool:
    """Return whether only child processes can share this value, as with a `Lock`, a `Value` or a `Queue`."""
    return any(str(base.__module__) in _INHERITED for base in type(value).__mro__)
