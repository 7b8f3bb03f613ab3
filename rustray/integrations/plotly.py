"""Plotly: cells use the renderer and the template of the notebook."""

from __future__ import annotations

from plotly import io

from rustray.integrations import Settings, SettingsAccess


def _read_settings() -> Settings:
    return {"renderer": io.renderers.default, "template": io.templates.default}


def _apply_settings(settings: Settings) -> None:
    io.renderers.default, io.templates.default = settings["renderer"], settings["template"]


SETTINGS = SettingsAccess(_read_settings, _apply_settings)
