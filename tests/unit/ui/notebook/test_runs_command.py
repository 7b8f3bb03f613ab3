"""How runs and saved cards are shown."""

from __future__ import annotations

import os

import pytest

from rustray._base.model.runs import Failure, Run, RunDetails
from rustray._runtime.console import saved_cards
from rustray._ui.dashboard.runs import RunView
from rustray._ui.notebook.runs_command import RunTable, _run_to_stop
from rustray.errors import OptionError

TAG = "<img>"
RUN = Run("a" * 32, "cell", "fit", "a.ipynb", "running", started=0.0, seconds=1.0)


def test_all_text_of_the_user_is_escaped():
    run = RUN._replace(name=TAG, notebook=TAG, error=f"{TAG}!", workspace=TAG)
    details = RunDetails([Failure(TAG, TAG, TAG, TAG)], TAG, [TAG])
    for shown in RunView(run, details), RunTable([run], {run.id: details}, hidden=0):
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


def test_saved_cards_are_private_and_limited(tmp_path, monkeypatch):
    monkeypatch.setenv("JUPYTER_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr(saved_cards, "MAX_CARDS", 2)
    monkeypatch.setattr(saved_cards, "CLEAN_EVERY", 1)
    for digit in "123":
        saved_cards.save(digit * 32, {"text/plain": digit})
        file = tmp_path / "rustray-cards" / (digit * 32)
        os.utime(file, (0, int(digit)))
        assert file.stat().st_mode & 0o777 == 0o600
    assert saved_cards.load("1" * 32) is None
    assert saved_cards.load("2" * 32) == {"text/plain": "2"}
    (tmp_path / "secret").write_text('{"key": "secret"}')
    assert saved_cards.load("../secret") is None
