"""Sends RustRay itself to the workers of an engine, so that they need no installation of it."""

from __future__ import annotations

import io
import os
import shutil
import struct
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from importlib import util
from pathlib import Path

from rustray._base.wire.builds import BUILD, FOLDER


def package_name() -> str:
    """Return the name of the archive, and of its folder on a worker."""
    return f"rustray-{BUILD}"


def archive(*other_packages: str) -> bytes:
    """Return a ZIP file with RustRay and with the packages in these folders."""
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as files:
        for package in (FOLDER, *other_packages):
            for name, data in _files(package):
                files.writestr(zipfile.ZipInfo(name), data, zipfile.ZIP_DEFLATED, compresslevel=1)
    return content.getvalue()


def installer() -> Callable[[str, Callable[[], bytes]], None]:
    """Return a function that unpacks the archive below a folder, and lets `import` find it.

    The function is local, so it is pickled with its code. It must use only the standard library.
    """
    name = package_name()

    def install(parent: str, read_archive: Callable[[], bytes]) -> None:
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
        sys.meta_path[:] = [
            hook for hook in sys.meta_path if not type(hook).__module__.startswith("rustray.")
        ]
        for module in sys.modules.copy():
            if module.partition(".")[0] == "rustray":
                del sys.modules[module]

    return install


def _files(package: str) -> Iterator[tuple[str, bytes]]:
    """Yield the name and the content of each module in the folder `package`, and its compiled code.

    Without the compiled code, the first task of each worker would take seconds longer.
    """
    for path in sorted(Path(package).rglob("*.py")):
        source = path.read_bytes()
        place = os.path.relpath(path, os.path.dirname(package))
        yield place, source
        try:
            compiled = Path(util.cache_from_source(path)).read_bytes()
        except FileNotFoundError:
            continue
        time = int(path.stat().st_mtime) & 0xFFFFFFFF
        if compiled[4:16] == struct.pack("<III", 0, time, len(source) & 0xFFFFFFFF):
            # With the flag 1, Python uses the compiled code without checking the source file.
            header = compiled[:4] + struct.pack("<I", 1) + util.source_hash(source)
            yield util.cache_from_source(place), header + compiled[16:]
