"""matplotlib: workers send their figures to the notebook, and maps and cells use the program's style."""

from __future__ import annotations

import contextlib
import os
from typing import Any

import matplotlib

from rustray._base import patches
from rustray._base.system.modules import imported
from rustray._integrations import Settings, SettingsAccess

BACKEND = "module://rustray._integrations.matplotlib_backend"
INLINE = "matplotlib_inline.backend_inline"

_NOT_THE_LOOK = ("backend", "interactive", "savefig.directory", "tk.", "toolbar", "webagg.")
"""Prefixes of parameters of matplotlib that do not change the look of figures."""

_parameters: Any = matplotlib.rcParams
_LEFT_OUT = [name for name in _parameters.validate if name.startswith(_NOT_THE_LOOK)]


def set_up_worker() -> None:
    # Workers inherit the variable from the driver. Keep a backend that the user has chosen, but not the inline backend
    # of the driver's kernel.
    if os.environ.get("MPLBACKEND", "").removeprefix("module://") in ("", "inline", INLINE):
        original = dict.get(_parameters, "backend")  # the usual access would select a backend
        _use_backend(BACKEND)
        patches.register("matplotlib.rcParams", lambda: _restore_backend(original))


def _use_backend(backend: Any) -> None:
    if (pyplot := imported("matplotlib.pyplot")) is not None:
        pyplot.switch_backend(backend)
    else:
        dict.__setitem__(_parameters, "backend", backend)


def _restore_backend(original: object) -> None:
    if dict.get(_parameters, "backend") == BACKEND:
        with contextlib.suppress(ImportError):  # the original backend does not work on this machine
            _use_backend(original)


def _look(parameters: Any) -> Settings:
    # dict.items avoids the access to "backend", which would select a backend.
    look = dict(dict.items(parameters))
    for name in _LEFT_OUT:
        look.pop(name, None)
    return look


# The defaults are those without a file `matplotlibrc`, because another machine may have another file.
SETTINGS = SettingsAccess(
    lambda: _look(_parameters), _parameters.update, _look(matplotlib.rcParamsDefault).copy
)
