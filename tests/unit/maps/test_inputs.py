"""Inputs that would give a map wrong arguments are refused."""

from __future__ import annotations

import pytest

from rustray._base.errors import OptionError
from rustray._maps.driver.inputs import arguments_of, grid


def test_a_grid_does_not_split_a_string() -> None:
    with pytest.raises(OptionError, match=r"Write method=\['adam'\]"):
        grid(method="adam")


def test_dicts_need_their_keys_in_the_same_order() -> None:
    with pytest.raises(OptionError, match="different keys"):
        arguments_of([{"a": 1, "b": 2}, {"b": 3, "a": 4}], ["x", "y"])
