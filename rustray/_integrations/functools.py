"""Reports the calls of `cache_clear`. They leave no trace, because they also reset the counts of `cache_info`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

MEMOISED = type(functools.cache(len))
"""The class of functions with `functools.cache` or `functools.lru_cache`."""


def report_clearing(function: Any, on_cleared: Callable[[object], None]) -> None:
    """Call `on_cleared(function)` after each `function.cache_clear()`."""
    vars(function).setdefault("cache_clear", functools.partial(_clear, function, on_cleared))


def _clear(function: Any, on_cleared: Callable[[object], None]) -> None:
    MEMOISED.cache_clear(function)
    on_cleared(function)
