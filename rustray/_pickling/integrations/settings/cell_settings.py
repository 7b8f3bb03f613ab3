"""The program's settings of libraries, filters of warnings and loggers. Its maps and cells run with the same settings.

The program calls `read_settings` at the start of a map or a cell. It reads only libraries that it has imported.
A worker runs each batch in `use_settings`. It applies the settings at once, or when the code imports the library,
and restores its own settings at the end. A setting that cannot be serialized causes a note.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Iterator

import cloudpickle

from rustray._base.advice import advise
from rustray._base.runtime_env import forget_shown_warnings
from rustray._base.system.modules import imported
from rustray._pickling.integrations import Settings, SettingsAccess
from rustray._pickling.integrations.registry import WITH_SETTINGS, integration
from rustray._pickling.integrations.settings import call_settings

MODULES = tuple(dict.fromkeys((*WITH_SETTINGS, *call_settings.LIBRARIES)))
"""The modules that have settings. A map also gets the settings that each task gets."""

_noted: set[str] = set()
"""The notes of the present map. Its later batches do not repeat them."""


def _access(name: str) -> SettingsAccess:
    if name in WITH_SETTINGS:
        return integration(name).SETTINGS
    library = call_settings.LIBRARIES[name](sys.modules[name])
    return SettingsAccess(
        library.read, lambda settings: library.apply(**library.read() | settings), library.defaults.copy
    )


def _changed(settings: Settings, other: Settings) -> Settings:
    """Return the settings for which `other` has another value."""
    return {key: value for key, value in settings.items() if (key, value) not in other.items()}


@contextlib.contextmanager
def _note_on_error(setting: str, step: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        note = f"{setting} cannot be {step}: {error!r}. Set it in the function or cell itself."
        if note not in _noted:
            _noted.add(note)
            advise(note)


def read_settings() -> dict[str, Settings]:
    """Return the settings that differ from the defaults, by module. The result can be pickled."""
    _noted.clear()
    by_name: dict[str, Settings] = {}
    for name in filter(imported, MODULES):
        with _note_on_error(f"A setting of {name}", "read"):
            access = _access(name)
            by_name[name] = {}
            for key, value in _changed(access.read(), access.defaults()).items():
                with _note_on_error(f"The setting {key!r} of {name}", "sent to workers"):
                    cloudpickle.dumps(value)
                    by_name[name][key] = value
    return by_name


_lock = threading.RLock()
_users = 0
"""The number of threads in `use_settings`. Dask has several in a process, and the last one restores the settings."""
_wanted: dict[str, Settings] = {}
_earlier: dict[str, Settings] = {}
"""The worker's own settings."""


@contextlib.contextmanager
def use_settings(settings: dict[str, Settings]) -> Iterator[None]:
    """Use the result of `read_settings` in a block. Load the variables first, because an import may change settings.

    If the block changes a setting, the change is written into `settings`. So it holds for the next batch of this map.
    """
    global _users, _wanted
    with _lock:
        if settings is not _wanted:
            forget_shown_warnings()
            _noted.clear()
        _users += 1
        _wanted = settings
    try:
        for name in filter(imported, MODULES):
            on_import(name)
        yield
    finally:
        with _lock:
            _users -= 1
            while _earlier and not _users:
                name, earlier = _earlier.popitem()
                with _note_on_error(f"A setting of {name}", "restored"):
                    settings[name] = _access(name).read()
                    _apply(name, _changed(earlier, settings[name]))


def on_import(name: str) -> None:
    """Apply the wanted settings of a library whose code has run."""
    # A pickle may import our file for a library first. Then this function is called again when that file is complete.
    if (
        not _users
        or name not in sys.modules
        or (name in WITH_SETTINGS and not hasattr(integration(name), "SETTINGS"))
    ):
        return
    with _note_on_error(f"A setting of {name}", "read"):
        access = _access(name)
        present = access.read()
        _earlier.setdefault(name, present)
        if name in _wanted:
            _apply(name, _changed(access.defaults() | _wanted[name], present))


def _apply(name: str, settings: Settings) -> None:
    for key, value in settings.items():
        # The worker may have another version of the library, without this setting.
        with _note_on_error(f"The setting {key!r} of {name}", "applied in a worker"):
            _access(name).apply({key: value})
