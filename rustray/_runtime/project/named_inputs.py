"""Finds the inputs of a map that name files which were not sent.

`if path.exists()` would skip them silently, and `exists` causes no audit event. Only the driver knows that such a file
exists, and only a worker knows whether it sees the file. So the driver names candidates, and the worker decides.
The result is only a note, so the search has limits.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice
from pathlib import PurePath

from rustray._runtime.client.project import UnsentInput
from rustray._runtime.project.files import File, parent_of
from rustray._runtime.project.folders import OUTSIDE, Listing

MAX_PARTS = 20
"""So many parts of a tuple, a list or a dict are searched."""
MAX_UNLISTED = 100
"""So many paths outside the listing are looked up on the disk."""
MAX_LENGTH = 1024


def possible_paths(values: Iterable[object], depth: int = 2) -> Iterator[str]:
    """Yield the paths among inputs, such as those of `enumerate(zip(...))`. A plain word is usually not a path."""
    for value in values:
        if isinstance(value, PurePath):
            yield str(value)
        elif isinstance(value, str):
            if len(value) <= MAX_LENGTH and ("/" in value or "." in value):
                yield str(value)
        elif depth and isinstance(value, (tuple, list)):
            yield from possible_paths(islice(value, MAX_PARTS), depth - 1)
        elif depth and isinstance(value, dict):
            yield from possible_paths(islice(value.values(), MAX_PARTS), depth - 1)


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


def _note_of_unlisted(path: str, listing: Listing) -> str:
    if not os.path.isfile(path):
        return ""
    while path != "/":
        path = parent_of(path)
        if path in listing:
            _stamp, note = listing[path]
            return note or "is hidden or private, so it was not sent. Move it to another name or folder"
    return OUTSIDE
