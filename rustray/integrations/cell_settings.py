"""Settings of libraries that a notebook has changed. Its `%%remote` cells run with the same settings.

A notebook reads only the settings of libraries that it has imported. A worker applies them at the start of the cell, or
when the cell imports the library, and restores the earlier settings at the end.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator, Mapping

from rustray.integrations import Settings, SettingsAccess, call_settings
from rustray.integrations.modules import imported
from rustray.integrations.registry import WITH_SETTINGS, integration

MODULES = tuple(dict.fromkeys((*WITH_SETTINGS, *call_settings.LIBRARIES)))
"""The modules that have settings. A cell also gets the settings that each task gets."""


def _access(name: str) -> SettingsAccess:
    if name in WITH_SETTINGS:
        access: SettingsAccess = integration(name).SETTINGS
        return access
    library = call_settings.LIBRARIES[name](sys.modules[name])
    return SettingsAccess(library.read, lambda settings: library.apply(**settings))


def read_settings() -> dict[str, Settings]:
    by_name = {}
    for name in MODULES:
        if imported(name):
            # The library may have other names for these settings in this version.
            with contextlib.suppress(Exception):
                by_name[name] = _access(name).read()
    return {name: settings for name, settings in by_name.items() if settings}


_wanted: Mapping[str, Settings] = {}
_earlier: dict[str, Settings] = {}


@contextlib.contextmanager
def use_settings(settings: Mapping[str, Settings]) -> Iterator[None]:
    """Use these settings, as `read_settings` returns them, during a task."""
    global _wanted
    _wanted = settings
    for name in settings:
        if imported(name):
            on_import(name)
    try:
        yield
    finally:
        _wanted = {}
        while _earlier:
            name, earlier = _earlier.popitem()
            _access(name).apply(earlier)


def on_import(name: str) -> None:
    """Apply the wanted settings of a library if it is loaded and still has other settings."""
    if name not in sys.modules or name not in _wanted:
        return
    # The worker may have another version of the library, without some of these settings.
    with contextlib.suppress(Exception):
        access = _access(name)  # the first import of its file calls this function, too
        if name not in _earlier:
            wanted, read_one = _wanted[name], access.read_one
            _earlier[name] = access.read() if read_one is None else {key: read_one(key) for key in wanted}
            access.apply(wanted)
