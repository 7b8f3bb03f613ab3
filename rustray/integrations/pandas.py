"""pandas: cells use the options of the notebook."""

from __future__ import annotations

import pandas

from rustray.integrations import Settings, SettingsAccess


def _read_settings() -> Settings:
    config = pandas._config.config
    options = config._registered_options
    values = {name: pandas.get_option(name) for name in options if name not in config._deprecated_options}
    return {name: value for name, value in values.items() if value != options[name].defval}


def _apply_settings(settings: Settings) -> None:
    for name, value in settings.items():
        pandas.set_option(name, value)


SETTINGS = SettingsAccess(_read_settings, _apply_settings, pandas.get_option)
