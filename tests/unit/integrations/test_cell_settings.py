"""Settings of libraries that the notebook sends to its tasks."""

from __future__ import annotations

import decimal

import pytest

from rustray.integrations.cell_settings import read_settings, use_settings


@pytest.mark.slow
def test_tasks_use_the_settings_of_scikit_learn() -> None:
    sklearn = pytest.importorskip("sklearn")
    with sklearn.config_context(transform_output="pandas"):
        settings = {"sklearn": read_settings()["sklearn"]}
    with use_settings(settings):
        assert sklearn.get_config()["transform_output"] == "pandas"
    assert sklearn.get_config()["transform_output"] == "default"


def test_a_cell_gets_the_settings_of_tasks() -> None:
    with decimal.localcontext(prec=7):
        settings = {"decimal": read_settings()["decimal"]}
    with use_settings(settings):
        assert decimal.getcontext().prec == 7
    assert decimal.getcontext().prec == 28
