"""Finds the files and folders that strings name. Compiled code may read them without any event that Python reports."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field

from rustray._base.system.files import is_virtual
from rustray._runtime.cache.stamps import FOLDER, MISSING, Entry, Folder, Paths, Stamp, Use, is_data

_FEW_STRINGS = 100
"""With more strings than this, missing files do not count, and one listing replaces most calls of `stat`."""
_LIKE_PATH = re.compile(r"(?!/[*?\[])\S*(/|\.[A-Za-z])\S*")
_FIELD = re.compile(r"[{%*?\[]")
"""The start of the part that varies in a template or a pattern."""
_ENDING = re.compile(r"(?:[^/\s]*(?:\}|%\d*[ds]))?((?:[_-][\w-]*)?(?:\.[A-Za-z]\w*)+)")
"""The end of a template without a folder, such as ".nc" of f"{year}.nc"."""
_WORD = re.compile(r"""[^\s'"=,;:()<>|&]+""")
_QUOTE = re.compile("['\"]")


@dataclass
class Names:
    """The files and folders that some strings name.

    Attributes
    ----------
    files
        The stamps of files and patterns. A file may be missing, because it may appear later.
    folders
        For each folder, whether code may read it as one dataset, as in `read_parquet("data")`. This is False for the
        folder of a template such as `f"data/{year}.nc"`.
    """

    files: dict[Entry, Stamp] = field(default_factory=dict)
    folders: dict[Folder, bool] = field(default_factory=dict)


def words(command: str) -> set[str]:
    """Return the parts of a shell command or of a query that may be paths."""
    return {*_WORD.findall(command), *_QUOTE.split(command)} - {""}


def is_pattern(string: str) -> bool:
    return "*" in string and _LIKE_PATH.fullmatch(string) is not None


def fixed_folder(template: str) -> str:
    """Return the folder with which a template or a pattern begins, or ""."""
    return _FIELD.split(template)[0].rpartition("/")[0]


def declared_names(paths: Paths, groups: Iterable[Collection[str]]) -> list[Names]:
    """Return the stamps for each group of paths from `depends_on`."""
    stamps: dict[Entry, Stamp] = {}
    names = []
    for strings in groups:
        entries = {(Use.TREE, paths.short(os.path.expanduser(string))) for string in strings}
        stamps |= {entry: paths.stamp(entry) for entry in entries if entry not in stamps}
        names.append(Names({entry: stamps[entry] for entry in entries}))
    return names


def input_names(paths: Paths, groups: Iterable[Collection[str]]) -> list[Names]:
    """Return what the strings of each input name."""
    return [_find(paths, strings, is_input=True) for strings in groups]


def code_names(paths: Paths, groups: Iterable[Collection[str]]) -> list[Names]:
    """Return what each group of strings from code and variables names."""
    return [_find(paths, strings, is_input=False) for strings in groups]


def _find(paths: Paths, strings: Collection[str], is_input: bool) -> Names:
    """Return what some strings name. `is_input` means that they are from an input of the map, and not from code."""
    names = Names()
    is_few = len(strings) <= _FEW_STRINGS
    for string in _candidates(paths, strings):
        if is_input and string == ".":  # in an input, this is more often a token of a text than a folder
            continue
        expanded = os.path.expanduser(string) if string.startswith("~") else string
        path = paths.short(expanded)
        stamp = paths.stamp((Use.PASSED, path))
        if stamp.value == FOLDER:
            folder = Folder(path, is_deep=True)
            # Code continues "data/" with the name of a file.
            is_whole = is_input or not string.endswith("/")
            names.folders[folder] = names.folders.get(folder) or is_whole
        elif stamp.value != MISSING:
            names.files[Use.PASSED, path] = stamp
        elif is_pattern(string) and "{" not in string:
            names.files[Use.TREE, path] = paths.stamp((Use.TREE, path))
        elif not is_input and (ending := _ENDING.fullmatch(string)):
            if is_data(string):
                names.folders[Folder(".", is_deep=False, ending=ending[1])] = False
        else:
            # The file may appear later. In code, a plain word is almost never a path.
            may_appear = _LIKE_PATH.fullmatch(string) or (is_input and " " not in string)
            if is_few and may_appear and string in strings:
                names.files[Use.PASSED, path] = stamp
            if fixed_folder(string).strip("./~"):
                start = paths.short(fixed_folder(expanded))
                if paths.stamp((Use.STAT, start)).value == FOLDER:
                    names.folders.setdefault(Folder(start, is_deep=not is_input), False)
    return names


def _candidates(paths: Paths, strings: Collection[str]) -> Iterator[str]:
    """Yield the strings that may be paths, and the paths inside queries and commands."""
    first_steps = None
    if len(strings) > _FEW_STRINGS:
        # One listing replaces most calls of `stat`. It is in lower case, because macOS ignores the case.
        with contextlib.suppress(OSError):
            first_steps = {"", ".", "..", "~", *map(str.lower, os.listdir(paths.folder))}
    candidates = set(strings)
    for string in strings:
        if "/" in string or "." in string:
            candidates.update(word for word in words(string) if "/" in word or "." in word.rstrip("."))
    for string in candidates:
        is_punctuation = string != "." and not string.strip("./~*")
        if is_punctuation or "\0" in string or is_virtual(string):
            continue
        may_exist = first_steps is None or string.partition("/")[0].lower() in first_steps
        if may_exist or not string.isascii() or is_pattern(string) or _ENDING.fullmatch(string):
            yield string
