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

from rustray._runtime.client.project import AbsolutePath, UnsentInput
from rustray._runtime.project.files import File, contains_home, is_inside, parent_of
from rustray._runtime.project.folders import OUTSIDE, Listing, data_roots

MAX_PARTS = 20
"""So many parts of a tuple, a list or a dict are searched."""
MAX_UNLISTED = 100
"""So many paths outside the listing are looked up on the disk."""
MAX_LENGTH = 1024


def possible_paths(values: Iterable[Any], depth: int = 2) -> Iterator[str]:
    """Yield the paths among inputs, such as those of `enumerate(zip(...))`. A plain word is usually not a path."""
    for value in values:
        # A proxy, or a subclass of a container, may load data in its own methods.
        kind = type(value)
        if issubclass(kind, PurePath):
            yield str(value)
        elif issubclass(kind, str):
            if len(value) <= MAX_LENGTH and ("/" in value or "." in value):
                yield str(value)
        elif depth and issubclass(kind, (tuple, list)):
            parts = tuple.__iter__(value) if issubclass(kind, tuple) else list.__iter__(value)
            yield from possible_paths(islice(parts, MAX_PARTS), depth - 1)
        elif depth and issubclass(kind, dict):
            yield from possible_paths(list(islice(dict.values(value), MAX_PARTS)), depth - 1)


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
    paths = [os.path.normpath(name) for name in possible_paths(values) if os.path.isabs(name)]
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
