"""decimal: cells use the precision and the rounding of the notebook."""

from __future__ import annotations

import decimal

from rustray.integrations import Settings, SettingsAccess


def _read_settings() -> Settings:
    context = decimal.getcontext()
    return {"precision": context.prec, "rounding": context.rounding}


def _apply_settings(settings: Settings) -> None:
    context = decimal.getcontext()
    context.prec, context.rounding = settings["precision"], settings["rounding"]


SETTINGS = SettingsAccess(_read_settings, _apply_settings)
