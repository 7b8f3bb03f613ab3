"""The data for the page of a run."""

from __future__ import annotations

import json
import math

from rustray._base.model.previews import Preview, Sample
from rustray._base.model.runs import Run, RunDetails, RunningInput
from rustray._ui.dashboard.run_page import Scale, code_html, page_data
from rustray._ui.dashboard.runs import RunView

TAG = "<img src=x>"
SAMPLES = [
    Sample(0, {"day": "1970-01-02", "name": TAG}, {TAG: 1.0}, 2.0, ended=2.0, memory=1 << 20),
    Sample(1, {"day": "1970-01-03", "name": "b"}, {TAG: math.nan}, 3.0, ended=3.0, worker=1),
    Sample(2, {"day": "1970-01-04", "name": "c"}, {}, None, has_failed=True, ended=4.0, worker=1),
]
VIEW = RunView(
    Run("0" * 32, "map", "sweep", "a.ipynb", "running", started=0.0, seconds=10.0),
    RunDetails(
        preview=Preview(SAMPLES, {TAG: 1}).pack(), running=[RunningInput(3, "x=3", 2.0, "")], code=TAG
    ),
)


def test_the_page_has_points_marks_and_bars() -> None:
    data = page_data(VIEW)
    time = Scale("time (s)", "linear", starts_at_zero=True)
    assert data.drawing == (Scale("day", "datetime"), (Scale(TAG, "linear"), time))
    sources = json.loads(json.dumps(data.sources, allow_nan=False))
    assert sources["points"]["x"][0] == 86_400_000 and sources["points"]["y0"] == [1, None, None]
    assert sources["marks0"]["marker"] == ["dash", "x"]
    assert [sources["bars"][name][-1] for name in ("input", "start", "end", "lane")] == ["x=3", 2, 10, 0]


def test_the_user_chooses_both_columns() -> None:
    drawing = page_data(VIEW, "time (s)", "memory (MiB)").drawing
    assert (drawing.x.name, drawing.ys[0].name) == ("time (s)", "memory (MiB)")


def test_no_tag_of_the_user_is_raw() -> None:
    data = page_data(VIEW)
    for html in data.notes_html, data.table_html, code_html(VIEW):
        assert "&lt;img" in html and "<img" not in html
