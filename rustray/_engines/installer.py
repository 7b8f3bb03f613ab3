"""Installs RustRay in a worker of an engine. `package.installer` sends this file as text.

The worker may have another version of Python, which could read neither byte code nor the rest of RustRay. So this file
uses only the standard library of Python 3.9, and Dask.
"""

from __future__ import annotations

import importlib
import io
import os
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Callable
from typing import Any


def install(name: str, parent: str, read_archive: Callable[[], bytes]) -> None:
    """Unpack the archive `name` below a folder, and let `import` find it."""
    folder = os.path.join(parent, name)
    if folder in sys.path:
        return
    if not os.path.isdir(folder):
        unpacked = tempfile.mkdtemp(dir=parent)
        with zipfile.ZipFile(io.BytesIO(read_archive())) as files:
            files.extractall(unpacked)
        try:
            os.rename(unpacked, folder)
        except OSError:  # another worker of this machine was faster
            shutil.rmtree(unpacked)
    # The process may have loaded another build, with its import hooks.
    other_builds = os.path.join(parent, "rustray-")
    sys.path[:] = [folder, *(path for path in sys.path if not str(path).startswith(other_builds))]
    sys.meta_path[:] = [hook for hook in sys.meta_path if not type(hook).__module__.startswith("rustray.")]
    for module in sys.modules.copy():
        if module.partition(".")[0] in ("rustray", "rustray_installer"):
            del sys.modules[module]


def dask_plugin(name: str, archive: bytes, driver: tuple[int, int], refusal: str) -> object:
    """Return the worker plugin of a program. `driver` is its process id, and the `id` of its module `rustray`."""
    import distributed

    class Program(distributed.WorkerPlugin):  # type: ignore[misc, unused-ignore]
        def setup(self, worker: distributed.Worker) -> None:
            if (os.getpid(), id(sys.modules.get("rustray"))) == driver:
                raise OSError(refusal)
            install(name, worker.local_directory, lambda: archive)

    return Program()


def run(python: str, function: str, *args: object) -> Any:
    """Call "module:function", if this worker has the same minor version as the program's `python`."""
    own = ".".join(map(str, sys.version_info[:3]))
    if own.split(".")[:2] != python.split(".")[:2]:
        raise ImportError(
            f"A worker has Python {own}, and this program has Python {python}. Use the same minor version for both, "
            "because functions are sent as byte code.",
            name="rustray",
        )
    module, _colon, name = function.partition(":")
    return getattr(importlib.import_module(module), name)(*args)
