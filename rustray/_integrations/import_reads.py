"""Python's import system: measures the bytes that imports read, which are no data of a task.

No event marks the end of an import, and a wrapper around it would appear in tracebacks and in the locations of
warnings. But a thread holds the lock of a module exactly while it imports that module.
"""

import importlib._bootstrap
import threading
from typing import Any

from rustray._base import patches
from rustray._base.system.files import bytes_read_by, uncount


class _Importer(threading.local):
    depth = 0
    read_before = 0


importer = _Importer()


def uncount_imports() -> None:
    """Hide the reads of all later imports from `io_counters`."""
    module_lock = vars(importlib._bootstrap)["_ModuleLock"]
    plain_acquire = module_lock.acquire
    plain_release = module_lock.release

    def acquire(lock: Any) -> bool:
        plain_acquire(lock)
        importer.depth += 1
        if importer.depth == 1:
            importer.read_before = bytes_read_by(threading.get_native_id())
        return True

    def release(lock: Any) -> None:
        plain_release(lock)
        if importer.depth == 1:
            uncount(bytes_read_by(threading.get_native_id()) - importer.read_before)
        importer.depth = max(0, importer.depth - 1)  # this import may have begun before the patch

    patches.replace(module_lock, "acquire", acquire)
    patches.replace(module_lock, "release", release)
