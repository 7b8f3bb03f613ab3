"""The list of runs on the overview."""

from __future__ import annotations

from typing import Any

import pytest

from rustray._base.model.runs import Run
from rustray._dashboard.overview_tables import RUNS_SHOWN, runs_table
from rustray._dashboard.readers import Answers


@pytest.mark.parametrize(
    ("count", "last"), [(RUNS_SHOWN, f"a{RUNS_SHOWN - 1}"), (RUNS_SHOWN + 3, "and 3 more")]
)
def test_a_cut_list_says_so(count: int, last: str) -> None:
    actors = [Run(str(at), "actor", f"a{at}", "", "alive", started=0.0, seconds=1.0) for at in range(count)]
    table: Any = runs_table(Answers(runs=actors, errors=[], function_metrics=[]), now=1.0)
    assert table["rows"]["name"][-1] == last
