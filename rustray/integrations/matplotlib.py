"""matplotlib: workers send their figures to the notebook, and cells use the notebook's style."""

from __future__ import annotations

import os
from typing import Any

import matplotlib

from rustray.integrations import Settings, SettingsAccess

BACKEND = "module://rustray.integrations.matplotlib_backend"
INLINE = "matplotlib_inline.backend_inline"

_NOT_THE_LOOK = ("backend", "interactive", "savefig.directory", "tk.", "toolbar", "webagg.")
"""Prefixes of parameters of matplotlib that do not change the look of figures."""

_parameters: Any = matplotlib.rcParams


def set_up_worker() -> None:
    # Workers inherit the variable from the driver. Keep a backend that the user has chosen, but not the inline backend
    # of the driver's kernel.
    if os.environ.get("MPLBACKEND", "").removeprefix("module://") in ("", "inline", INLINE):
        _parameters["backend"] = BACKEND


def _read_settings() -> Settings:
    # dict.items avoids the access to "backend", which would select a backend.
    original = dict(dict.items(matplotlib.rcParamsOrig))
    return {
        name: value
        for name, value in dict.items(_parameters)
        if not name.startswith(_NOT_THE_LOOK) and value != original.get(name)
    }


SETTINGS = SettingsAccess(_read_settings, _parameters.update, _parameters.__getitem__)
