"""pandas: maps and cells use the options of the program."""

from __future__ import annotations

import pandas

from rustray.integrations import Settings, SettingsAccess


def _defaults() -> Settings:
    config = pandas._config.config
    options = config._registered_options.items()
    return {name: option.defval for name, option in options if name not in config._deprecated_options}


def _read_settings() -> Settings:
    return {name: pandas.get_option(name) for name in _defaults()}


def _apply_settings(settings: Settings) -> None:
    for name, value in settings.items():
        pandas.set_option(name, value)


SETTINGS = SettingsAccess(_read_settings, _apply_settings, _defaults)
