"""Finds the libraries that the program has imported, without importing them.

A module is in `sys.modules` from the start of its import. Its names may then be missing, and its compiled parts may not
work yet. Any thread may be importing at any time, so code that uses a library of the program gets it from `imported`.
"""

from __future__ import annotations

import sys
from itertools import islice
from types import ModuleType
from typing import Any

_complete: dict[str, ModuleType] = {}


def imported(name: str) -> ModuleType | None:
    """Return a module if its import and the imports of its packages have ended. Otherwise return None."""
    module = sys.modules.get(name)
    if module is None or module is _complete.get(name):
        return module
    package = name
    while package:
        if is_importing(package):
            return None
        package = package.rpartition(".")[0]
    # The import may have failed in the meantime.
    if module is not sys.modules.get(name):
        return None
    _complete[name] = module
    return module


def modules_after(count: int) -> set[str]:
    """Return the names in `sys.modules` after the first `count`. Return none if another thread changes it meanwhile.

    This is the only loop over `sys.modules` without a copy. A copy would unshare 2 MiB of a warm worker's memory.
    """
    try:
        return set(islice(reversed(sys.modules), max(0, len(sys.modules) - count)))
    except RuntimeError:
        return set()


def ipython_shell() -> Any:
    """Return the shell of IPython, or None if this process has none."""
    ipython = imported("IPython")
    return None if ipython is None else ipython.get_ipython()


def is_importing(name: str) -> bool:
    """Return whether a thread is running the code of this module for its import."""
    try:
        # `getattr` would load a lazy module.
        spec = object.__getattribute__(sys.modules.get(name), "__spec__")
    except AttributeError:
        return False
    return getattr(spec, "_initializing", False)
