"""When a peek gives up a worker that compiled code holds."""

from types import SimpleNamespace
from typing import Any

import pytest

from rustray._api import peek_hold
from rustray._base.model.inspection import PEEK_FILE, PEEK_LIMIT_S
from rustray._base.wire.messages import Dispatcher
from rustray._base.wire.messages.queries import PeekBegins
from rustray.errors import OptionError


def wait_for_peek(
    monkeypatch: pytest.MonkeyPatch, begins: float, held_from: float, file: str
) -> tuple[float, str]:
    """Return when and why the wait ends, in a virtual time of one minute. Each inspection takes a second."""
    now = 0.0

    def inspect(_query: object) -> object:
        nonlocal now
        thread = SimpleNamespace(lines=[SimpleNamespace(file=file)])
        inspection = SimpleNamespace(is_held=now >= held_from, threads=[thread])
        now += 1
        return inspection

    monkeypatch.setattr(peek_hold, "time", SimpleNamespace(monotonic=lambda: now))
    session: Any = SimpleNamespace(questions=Dispatcher(), requests=SimpleNamespace(query=inspect))
    watch = peek_hold.HoldWatch(session, 1, b"key", "slow()")
    while now < 60:
        if now >= begins and watch.limit is None:
            session.questions(PeekBegins(b"key"), None)
        now += 0.25
        try:
            watch.check()
        except OptionError as error:
            return now, str(error)
    return now, ""


@pytest.mark.parametrize(("begins", "held_from"), [(0, 0), (0, 8), (5, 5)])
def test_the_limit_counts_from_the_start_of_the_expression(
    monkeypatch: pytest.MonkeyPatch, begins: float, held_from: float
) -> None:
    ended, reason = wait_for_peek(monkeypatch, begins, held_from, PEEK_FILE)
    assert PEEK_LIMIT_S <= ended - begins <= PEEK_LIMIT_S + 1.5
    assert reason.startswith("slow() was given up after 10 s.")


def test_an_expression_that_has_not_begun_is_not_blamed(monkeypatch: pytest.MonkeyPatch) -> None:
    ended, reason = wait_for_peek(monkeypatch, 100, 0, PEEK_FILE)
    assert ended < PEEK_LIMIT_S and "the expression of an earlier peek" in reason


def test_the_compiled_code_of_the_work_itself_has_no_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    assert wait_for_peek(monkeypatch, 100, 0, "train.py")[1] == ""
