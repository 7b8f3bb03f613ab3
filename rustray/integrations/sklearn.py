"""scikit-learn: cells use the configuration of the notebook."""

from __future__ import annotations

import sklearn

from rustray.integrations import SettingsAccess

SETTINGS = SettingsAccess(sklearn.get_config, lambda settings: sklearn.set_config(**settings))
