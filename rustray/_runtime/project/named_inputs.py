"""Finds the inputs of a map that name files which were not sent, or that name them by the driver's absolute path.

`if path.exists()` would skip them silently, and `exists` causes no audit event. Only the driver knows that such a file
exists, and only a worker knows whether it sees the file. So the driver names candidates, and the worker decides.
The result is only a note, so the search has limits.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from pathlib import PurePath
from typing import Any

from rustray._base.model.atoms import ATOMS
from rustray._integrations import class_name, package_of
from rustray._pickling.serialization.bindings import is_code
from rustray._pickling.serialization.modules import is_local
from rustray._runtime.client.project import AbsolutePath, UnsentInput
from rustray._runtime.project.files import File, contains_home, is_inside, parent_of
from rustray._runtime.project.folders import OUTSIDE, Listing, data_roots

MAX_PARTS = 20
"""So many parts of a tuple, a list or a dict are searched."""
MAX_UNLISTED = 100
"""So many paths outside the listing are looked up on the disk."""
MAX_LENGTH = 1024
_NAMESPACES = ("types.SimpleNamespace", "argparse.Namespace")


def possible_paths(values: Iterable[Any], depth: int = 2, *, with_fields: bool = False) -> Iterator[str]:
    """Yield the paths among inputs, such as those of `enumerate(zip(...))`. A plain word is usually not a path."""
    for value in values:
        # A proxy, or a subclass of a container, may load data in its own methods.
        kind = type(value)
        if issubclass(kind, PurePath):
            yield str(value)
        elif issubclass(kind, str):
            if len(value) <= MAX_LENGTH and ("/" in value or "." in value):
                yield str(value)
        elif depth and kind not in ATOMS:
            parts = _items_of(value)
            if with_fields and not parts:
                parts = _fields_of(value)
            yield from possible_paths(parts, depth - 1, with_fields=with_fields)


def _items_of(value: Any) -> list[object]:
    kind = type(value)
    if issubclass(kind, tuple):
        return list(islice(tuple.__iter__(value), MAX_PARTS))
    if issubclass(kind, list):
        return list(islice(list.__iter__(value), MAX_PARTS))
    if issubclass(kind, dict):
        return list(islice(dict.values(value), MAX_PARTS))
    return []


def _fields_of(value: Any) -> list[object]:
    """Return the first fields of a row, or of the user's own object. A library's object may just name its source."""
    kind = type(value)
    if kind.__name__ == "Series" and package_of(kind) == "pandas":
        return list(value.array[:MAX_PARTS]) if value.dtype.kind == "O" else []
    is_own = kind.__module__ == "__main__" or is_local(kind.__module__) or class_name(kind) in _NAMESPACES
    if not is_own or is_code(value):  # the worker's own import creates such a value
        return []
    try:
        return _items_of(object.__getattribute__(value, "__dict__"))
    except Exception:  # usually AttributeError, but a proxy may define `__dict__` as a property
        return []


def first_unsent(
    names: Iterable[str], folder: str, listing: Listing, on_server: Mapping[str, File]
) -> UnsentInput | None:
    """`names` start at the working directory `folder`. `on_server` includes the ignored files that tasks wrote."""
    unlisted = 0
    for name in names:
        path = os.path.normpath(os.path.join(folder, name))
        if (file := on_server.get(path)) and file.is_written:
            continue
        if path in listing:
            _stamp, note = listing[path]
        else:
            unlisted += 1
            note = _note_of_unlisted(path, listing) if unlisted <= MAX_UNLISTED else ""
        if note:
            return UnsentInput(folder, name, note, id=os.urandom(8).hex())
    return None


def paths_into_project(values: Iterable[object], folder: str) -> list[str]:
    """Return the absolute paths into the project of a working directory. Each machine has its own home folder."""
    names = possible_paths(values, with_fields=True)
    paths = [os.path.normpath(name) for name in names if os.path.isabs(name)]
    if not paths or contains_home(folder):
        return []
    (root,) = data_roots(folder)
    return [path for path in paths if is_inside(path, root.project or folder)]


def first_synced(paths: Iterable[str], folder: str, listing: Listing) -> AbsolutePath | None:
    """Return the first path for which a relative path would help. Any other path may be meant for the server."""
    for path in paths:
        _stamp, note = listing.get(path) or listing.get(f"{path}/") or (None, OUTSIDE)
        if not note:
            return AbsolutePath(path, os.path.relpath(path, folder))
    return None


def _note_of_unlisted(path: str, listing: Listing) -> str:
    if not os.path.isfile(path):
        return ""
    while path != "/":
        path = parent_of(path)
        if path in listing:
            _stamp, note = listing[path]
            return note or "is hidden or private, so it was not sent. Move it to another name or folder"
    return OUTSIDE
