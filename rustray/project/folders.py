"""Decides which files of a program follow it, and whether another machine shares a folder."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from itertools import islice, takewhile
from pathlib import Path
from typing import NamedTuple

import cloudpickle

from rustray.client.surroundings import working_directory
from rustray.project.files import Stamp, is_inside, projects_folder, stamp_of
from rustray.runtime_env import PreparedEnv, versions
from rustray.runtime_env.files import MAX_BYTES
from rustray.runtime_env.listing import CODE, IGNORE_FILE, walk
from rustray.serialization.modules import is_installed, root_of
from rustray.system.files import module_path
from rustray.wire.builds import FOLDER as RUSTRAY

MAX_FILE_BYTES = 25 << 20
MAX_FOLDER_BYTES = 100 << 20
MAX_ENTRIES = 10_000
"""The limits for a folder that no `runtime_env` names."""
PRIVATE = (".*", "id_rsa*", "id_ecdsa*", "id_ed25519*", "*.pem", "*.key", "*.ipynb")
"""These files stay at home unless a `runtime_env` names their folder."""

IGNORED = f"is ignored, so it was not sent. To send it, add a line with '!' and its name to {IGNORE_FILE}"
_WAY_OUT = (
    "Keep large data on the other machine and use its absolute path there, or pass it with rustray.put()"
)
TOO_LARGE = (
    f"was not sent: the limits are {MAX_FILE_BYTES >> 20} MiB for a file and {MAX_FOLDER_BYTES >> 20} MiB in all, or "
    f"{MAX_BYTES >> 20} MiB with runtime_env={{'working_dir': '.'}}. {_WAY_OUT}"
)
TOO_MANY = f"has too many files, so only the first ones were sent. Work in a smaller folder. {_WAY_OUT}"

Listing = dict[str, tuple[Stamp | None, str]]
"""For each path, its stamp and the note for `File`. Folders have no stamp."""


class Root(NamedTuple):
    """The entry `name` of `folder` follows the program. "" means all entries, and "*" all modules."""

    folder: str
    name: str
    patterns: tuple[str, ...] = PRIVATE
    is_named: bool = False  # by a `runtime_env`


def data_roots(folder: str) -> list[Root]:
    """Return the roots for a working directory. A home folder is not a project, so most of its folders stay."""
    if is_inside(os.path.realpath(os.path.expanduser("~")), folder):
        return [Root(folder, "", (*PRIVATE, "/*/")), Root(folder, "data")]
    return [Root(folder, "")]


def named_roots(env: PreparedEnv | None) -> list[Root]:
    origins = (env or {}).get("origins", {}).values()
    return [Root(folder, name, tuple(patterns), True) for folder, name, patterns in origins]


def module_roots() -> list[Root]:
    """Return the roots for the program's own modules, in the order in which `import` finds their folders."""
    entries = [os.path.join(working_directory(), entry, "") for entry in module_path()]
    roots = [Root(os.path.normpath(entry), "*") for entry in entries if not is_installed("", entry)]
    by_value = cloudpickle.list_registry_pickle_by_value()
    for name, module in sys.modules.copy().items():
        spec = getattr(module, "__dict__", {}).get("__spec__")
        file = getattr(spec, "name", None) == name and getattr(spec, "origin", None) or ""  # not an alias
        if os.path.isabs(file) and not (is_installed(name, file) or name in by_value or name == "__main__"):
            folder = os.path.normpath(root_of(name, file))
            roots.append(Root(folder, os.path.relpath(file, folder)))  # even if it is ignored
            roots.append(Root(folder, roots[-1].name.partition("/")[0], (*CODE, *PRIVATE)))
    for package in (package for name, package in versions.packages().items() if name != "rustray"):
        for name in sorted(versions.modules_of(package)) if versions.is_local(package) else ():
            with contextlib.suppress(ValueError):  # the module has no specification
                spec = importlib.util.find_spec(name)
                paths = spec and (spec.submodule_search_locations or [spec.origin or ""])
                roots += [
                    Root(*os.path.split(path), (*CODE, *PRIVATE))
                    for path in filter(os.path.isabs, paths or ())
                ]
    return roots


def scan(roots: Iterable[Root], watch: Callable[[str], object]) -> Listing:
    """List the files of the roots. `watch` is called with each folder before it is listed."""
    listing: Listing = {}
    for root in roots:
        for path, entry in _entries(root, watch):
            if path not in listing or listing[path][1] and not entry[1]:
                listing[path] = entry
    return listing


def _entries(root: Root, watch: Callable[[str], object]) -> Iterator[tuple[str, tuple[Stamp | None, str]]]:
    top = os.path.normpath(os.path.join(root.folder, root.name))
    if root.name:
        watch(os.path.dirname(top))
    if root.name == "*":
        for path, _ in takewhile(
            lambda found: os.path.dirname(found[0].rstrip("/")) == root.folder,
            walk(root.folder, [".*"], limit=MAX_ENTRIES),
        ):
            is_module = path.endswith((".py", ".so")) or os.path.isfile(f"{path}__init__.py")
            if is_module and (path := path.rstrip("/")) != RUSTRAY:
                yield from _entries(Root(root.folder, os.path.basename(path), (*CODE, *PRIVATE)), watch)
        return
    limit, own = MAX_ENTRIES * (10 if root.is_named else 1), projects_folder()
    # Ignored files are listed, so that tasks fail at them instead of missing them. Not so in a home folder.
    paths = [(top, False)]
    if os.path.isdir(top):
        with_ignored = not root.is_named and "/*/" not in root.patterns
        paths = list(islice(walk(top, root.patterns, with_ignored, limit + 1, watch), limit + 1))
        yield os.path.join(top, ""), (None, TOO_MANY if len(paths) > limit else "")
    files = []
    for path, is_ignored in paths:
        if is_inside(path, own):
            continue
        if path.endswith("/"):
            yield path, (None, "")
            continue
        with contextlib.suppress(OSError):  # it was just deleted
            files.append((stamp_of(os.stat(path)), path, is_ignored))
            if os.path.islink(path):
                watch(os.path.dirname(os.path.realpath(path)))
    largest, room = (MAX_BYTES, MAX_BYTES) if root.is_named else (MAX_FILE_BYTES, MAX_FOLDER_BYTES)
    for stamp, path, is_ignored in sorted(files):
        fits = stamp[0] <= min(largest, room) or path.endswith((".py", ".so"))
        room -= stamp[0] if fits and not is_ignored else 0
        yield path, (stamp, IGNORED if is_ignored else "" if fits else TOO_LARGE)


# A folder is shared if another machine sees what the program has just written there. Equal paths, times and contents
# prove nothing: a copy has them too. A copy of the file with the proofs has another inode.

_PROOFS = "__pycache__/rustray-sessions"


def prove(folder: str, session: str) -> str:
    """Return the text for `is_shared`. In a folder that must not or cannot be written, its own identity must do."""
    if not is_installed("", f"{folder}/"):
        with contextlib.suppress(OSError):
            Path(folder, _PROOFS).parent.mkdir(exist_ok=True)
            with open(Path(folder, _PROOFS), "a") as file:
                print(proof := f"{session} {os.fstat(file.fileno()).st_ino}", file=file)
            return proof
    return _identity(folder)


def is_shared(folder: str, proof: str) -> bool:
    if is_installed("", f"{folder}/") and folder not in sys.path:
        return False  # the packages of another Python
    with contextlib.suppress(OSError), open(Path(folder, _PROOFS), errors="replace") as file:
        if f"{proof}\n" in file and proof.endswith(f" {os.fstat(file.fileno()).st_ino}"):
            return True
    return proof == _identity(folder) != ""


def _identity(folder: str) -> str:
    try:
        status = os.stat(folder)
    except OSError:
        return ""
    return f"{status.st_ino}:{status.st_ctime_ns}"
