"""The fixtures for unit tests that create an IPython shell."""

from __future__ import annotations

import builtins
import sys
from collections.abc import Iterator

import pytest


@pytest.fixture(autouse=True)
def remove_traces_of_shells() -> Iterator[None]:
    """A new IPython shell replaces `__main__`, and adds built-in names. Astropy would then expect a running shell."""
    main = sys.modules["__main__"]
    yield
    sys.modules["__main__"] = main
    for name in ("__IPYTHON__", "display"):
        vars(builtins).pop(name, None)


@pytest.fixture(autouse=True)
def forget_printed_notes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rustray._cells.code.once._printed", set())
