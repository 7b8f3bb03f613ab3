"""Finds the files that compiled code may have read because another file names them, as a query names its table.

The byte counts of `observer` need some slack, so they miss a small table. And any watched file may explain a large
one. A name in a file of settings is further evidence. It only keeps values out of the cache.
"""

import contextlib
from collections.abc import Collection, Iterator
from itertools import islice

from rustray._base.system.files import uncount
from rustray._fingerprints.files.element_files import size_of
from rustray._fingerprints.files.names import words
from rustray._fingerprints.files.stamps import Paths, is_data, parent

MAX_TEXTS = 20
"""This many files of a batch are searched for names."""
MAX_TEXT_BYTES = 16 << 10
"""A larger file is data, and not a query or a file of settings."""


def named_files(paths: Paths, texts: Collection[str], most_bytes: int) -> set[str]:
    """Return the data files of at most this size that the small files among `texts` name."""
    if most_bytes <= 0:
        return set()
    small = (path for path in sorted(texts) if 0 < size_of(paths.whole(path)) <= MAX_TEXT_BYTES)
    candidates = {paths.short(name) for path in islice(small, MAX_TEXTS) for name in _names_in(paths, path)}
    return {path for path in candidates if is_data(path) and 0 < size_of(paths.whole(path)) <= most_bytes}


def _names_in(paths: Paths, path: str) -> Iterator[str]:
    """A name is relative to the working directory, or to the file that contains it."""
    content = b""
    with contextlib.suppress(OSError), open(paths.whole(path), "rb") as file:
        content = file.read(MAX_TEXT_BYTES)
    uncount(len(content))
    if b"\0" in content:
        return
    for word in words(content.decode(errors="replace")):
        if "\n" not in word and not word.lstrip("+-").replace(".", "").isdigit():
            yield word
            if not word.startswith("/"):
                yield f"{parent(path)}/{word}"
