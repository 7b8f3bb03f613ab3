"""Cython: workers find the modules that `%%cython` has compiled. This file does not import Cython."""

import functools
import os
import sys


def magic_folders() -> list[str]:
    """Return the folders of these modules. The magic loads them by their paths, so they are not in `sys.path`."""
    if "Cython.Build.IpythonMagic" not in sys.modules:
        return []
    return _search(len(sys.modules))


@functools.lru_cache(maxsize=1)
def _search(_module_count: int) -> list[str]:
    files = [
        module.__file__ for name, module in sys.modules.copy().items() if name.startswith("_cython_magic_")
    ]
    return sorted({os.path.dirname(file) for file in files if file})
