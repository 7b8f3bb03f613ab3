"""Only the draws outside of imports count for the note about random numbers."""

from __future__ import annotations

import random
import sys
from pathlib import Path

import pytest

from rustray._runtime.cells.global_draws import GlobalDraws


@pytest.mark.parametrize(
    ("code", "has_drawn"),
    [
        ("import drawing_library", False),
        ("random.Random(1).random()", False),
        ("random.random()", True),
        ("random.random(); import drawing_library", True),
        ("import drawing_library; random.random()", True),
    ],
)
def test_draws(code: str, has_drawn: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "drawing_library.py").write_text("import random\nrandom.random()")
    monkeypatch.syspath_prepend(tmp_path)
    draws = GlobalDraws()
    draws.begin()
    exec(code, {"random": random})
    sys.modules.pop("drawing_library", None)
    assert draws.end() == has_drawn
