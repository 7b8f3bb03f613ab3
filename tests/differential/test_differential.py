from __future__ import annotations

from pathlib import Path

import pytest

from tests.differential.session import run_sessions


def test_a_short_session_equals_plain_python(tmp_path: Path) -> None:
    assert run_sessions(tmp_path, [0], 60).total() == 60


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", range(1, 51, 10))
def test_a_thousand_actions_equal_plain_python(tmp_path: Path, first: int) -> None:
    assert run_sessions(tmp_path, range(first, first + 10), 100).total() == 1000
