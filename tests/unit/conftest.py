"""Fixtures for tests of several packages."""

from __future__ import annotations

import builtins
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from rustray._pickling import modules
from rustray._pickling.local_modules import baseline
from tests.support.clocks import ManualClock


@pytest.fixture(autouse=True)
def remove_traces_of_shells() -> Iterator[None]:
    """A new IPython shell replaces `__main__`, and adds built-in names. Astropy would then expect a running shell."""
    main = sys.modules["__main__"]
    yield
    sys.modules["__main__"] = main
    for name in ("__IPYTHON__", "display"):
        vars(builtins).pop(name, None)


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> ManualClock:
    """Stops the time of the client's state machines."""
    made = ManualClock()
    monkeypatch.setattr("rustray._client.clock.now", made.monotonic)
    return made


@pytest.fixture
def runtime_folder(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """An empty registry. Its path is short, because the length of socket paths is limited."""
    monkeypatch.delenv("RUSTRAY_ADDRESS", raising=False)
    with tempfile.TemporaryDirectory(prefix="rr-") as folder:
        monkeypatch.setenv("RUSTRAY_RUNTIME_DIR", folder)
        yield Path(folder)


@pytest.fixture(scope="module")
def without_other_test_files(request: pytest.FixtureRequest) -> Iterator[None]:
    """Hide the other test files, as if this file ran alone. This is for files that import many local modules.

    For RustRay, each collected test file is a local module too. So each import would compare hundreds of them.
    """
    test_files = {name for name in sys.modules.copy() if name.startswith("tests.") and ".test_" in name}
    nodes = baseline.nodes.copy()
    with pytest.MonkeyPatch.context() as patch:
        for name in test_files - {request.module.__name__}:
            patch.delitem(sys.modules, name)
            patch.delitem(modules.recorded, name, raising=False)
        baseline.prune()
        yield
    baseline.nodes.update(nodes | baseline.nodes)
    baseline.prune()
