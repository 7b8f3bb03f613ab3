"""How runs are shown."""

from __future__ import annotations

import pytest

from rustray._base.model.runs import Failure, Run, RunDetails
from rustray._ui.dashboard.runs import RunView
from rustray._ui.notebook.runs_command import RunTable, _run_to_stop
from rustray.errors import OptionError

TAG = "<img>"
RUN = Run("a" * 32, "cell", "fit", "a.ipynb", "running", started=0.0, seconds=1.0)


def test_all_text_of_the_user_is_escaped():
    run = RUN._replace(name=TAG, notebook=TAG, error=f"{TAG}!", workspace=TAG)
    details = RunDetails([Failure(TAG, TAG, TAG, TAG)], TAG, [TAG])
    for shown in RunView(run, details), RunTable([run], {run.id: details}, sizes={}, footer=[TAG]):
        html = shown._repr_html_()
        assert TAG not in html and html.count("&lt;img&gt;") >= 10


def test_output_has_no_colours_and_no_old_steps_of_bars():
    view = RunView(RUN, RunDetails(output="\r10%\r100%\r\n\x1b[31mred\x1b[0m\n"))
    assert repr(view).endswith("Latest output:\n100%\nred")


def test_an_ambiguous_name_stops_nothing():
    other = RUN._replace(id="b" * 32, notebook="b.ipynb")
    with pytest.raises(OptionError, match=r"aaaaaa \(cell of a.ipynb\), bbbbbb"):
        _run_to_stop([RUN, other], "fit")
    assert _run_to_stop([RUN, other], "bbbbbb") is other


@pytest.mark.parametrize(
    ("name", "message"), [("", "needs the name"), ("train", "No run has"), ("fit", "has already ended")]
)
def test_only_an_active_run_can_be_stopped(name: str, message: str):
    with pytest.raises(OptionError, match=message):
        _run_to_stop([RUN._replace(state="done")], name)
