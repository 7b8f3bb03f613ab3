"""xarray: maps and cells use the options of the program."""

from __future__ import annotations

import xarray

from rustray.integrations import SettingsAccess

SETTINGS = SettingsAccess(lambda: dict(xarray.get_options()), lambda settings: xarray.set_options(**settings))
