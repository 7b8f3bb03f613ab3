"""The address that `rustray.init` uses, and the environment variable RUSTRAY_ADDRESS."""

import warnings

import pytest

from rustray._api.connect import _default_address
from rustray._cluster.deploy import registry


@pytest.mark.parametrize(
    ("variable", "address", "needs_new_cluster", "expected"),
    [
        ("", None, False, None),
        ("", "auto", False, "auto"),
        ("work", None, False, "work"),
        ("work", "auto", False, "work"),
        ("work", None, True, None),  # init(num_cpus=2) starts a new cluster
        ("host:1", None, True, "host:1"),
        ("host:1", "auto", False, "host:1"),
    ],
)
def test_the_address_that_init_uses(
    monkeypatch: pytest.MonkeyPatch,
    variable: str,
    address: str | None,
    needs_new_cluster: bool,
    expected: str | None,
) -> None:
    monkeypatch.setenv("RUSTRAY_ADDRESS", variable)
    monkeypatch.setattr(registry, "default_cluster", lambda: "work")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert _default_address(address, needs_new_cluster) == expected


def test_a_warning_if_the_preferred_cluster_is_not_running(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUSTRAY_ADDRESS", "gone")
    monkeypatch.setattr(registry, "default_cluster", lambda: "newest")
    with pytest.warns(UserWarning, match="'gone' in RUSTRAY_ADDRESS is not running. Using 'newest'"):
        assert _default_address(None, needs_new_cluster=False) == "newest"
    monkeypatch.setattr(registry, "default_cluster", lambda: "")
    assert (
        _default_address(None, needs_new_cluster=False) == "gone"
    )  # the error of init() then contains this name
