"""Records the environment variables that installed libraries create for themselves while they are imported.

Polars creates `_RJEM_MALLOC_CONF`, for example. Workers get such a variable like any other. But the cache and resume do
not compare it, because a user who only imports Polars to look at a failure would lose all finished values.

It is not enough that some library is importing. Some libraries call `load_dotenv()` in their import, and others append
to `XLA_FLAGS`. These values are the user's, and they change results. So the variable must be new, and its name must be
a constant in the file that sets it. In each doubtful case, the variable is compared.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from types import FrameType
from typing import NamedTuple

from rustray._base.system.modules import is_importing
from rustray._pickling.serialization.modules import is_installed

_ENVIRON_MODULES = "os", "collections.abc", "_collections_abc"
"""The methods of `os.environ` are in these modules."""


class _Creation(NamedTuple):
    """`modules` has the name and the file of each frame, from the assignment to the module that was being imported."""

    value: str
    modules: list[tuple[str, str]]


_created: dict[str, _Creation] = {}


def note_assignment(name: str, value: str, frame: FrameType | None) -> None:
    """Call this before `os.environ` gets the value. `frame` has called `os.putenv`."""
    if name in os.environ:
        return
    _created.pop(name, None)
    frames = _frames_of_import(frame)
    if not frames:
        return
    codes = [caller.f_code for caller in frames]
    of_same_file = [code for code in codes if code.co_filename == codes[0].co_filename]
    is_named_in_code = any(_contains(code.co_consts, name) for code in of_same_file)
    if is_named_in_code:
        modules = [(_module_of(caller), caller.f_code.co_filename) for caller in frames]
        _created[name] = _Creation(value, modules)


def is_library_variable(name: str, value: str | None) -> bool:
    """Return whether the import of an installed library has created this variable, with this value."""
    creation = _created.get(name)
    if creation is None or creation.value != value:
        return False
    # `is_installed` may list a folder. At the assignment, the cache would take that for a dependency of an element.
    return all(is_installed(module, file) for module, file in creation.modules)


def _frames_of_import(frame: FrameType | None) -> list[FrameType]:
    """Return the frames from the assignment to the nearest module, or none if that module is not being imported."""
    while frame is not None and _module_of(frame) in _ENVIRON_MODULES:
        frame = frame.f_back
    frames = []
    while frame is not None:
        frames.append(frame)
        if frame.f_code.co_name == "<module>":
            return frames if is_importing(_module_of(frame)) else []
        frame = frame.f_back
    return []


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _contains(constants: Iterable[object], name: str) -> bool:
    for constant in constants:
        if isinstance(constant, str) and constant == name:
            return True
        if isinstance(constant, tuple | frozenset) and _contains(constant, name):
            return True
    return False
