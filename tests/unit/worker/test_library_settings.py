"""Settings of libraries that the notebook sends to its tasks."""

from __future__ import annotations

import pytest

from rustray.worker.library_settings import read_settings, use_settings


@pytest.mark.slow
def test_tasks_use_the_settings_of_scikit_learn() -> None:
    sklearn = pytest.importorskip("sklearn")
    with sklearn.config_context(transform_output="pandas"):
        settings = {"sklearn": read_settings()["sklearn"]}
    with use_settings(settings):
        assert sklearn.get_config()["transform_output"] == "pandas"
    assert sklearn.get_config()["transform_output"] == "default"
