"""Maps and cells use the program's filters of warnings."""

from __future__ import annotations

from rustray._base.runtime_env import set_warning_filters, warning_filters
from rustray._pickling.integrations import SettingsAccess

SETTINGS = SettingsAccess(
    lambda: {"filters": warning_filters()}, lambda settings: set_warning_filters(settings["filters"])
)
