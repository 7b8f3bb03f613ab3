"""xarray: maps and cells use the options of the program."""

from __future__ import annotations

from typing import Any

import xarray

from rustray._integrations import SettingsAccess

_xarray: Any = xarray  # these two functions have no types

SETTINGS = SettingsAccess(
    lambda: dict(_xarray.get_options()), lambda settings: _xarray.set_options(**settings)
)
