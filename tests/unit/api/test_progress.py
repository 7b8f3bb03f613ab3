"""Progress bars: counting tasks, estimating the time left, and what a terminal and a notebook show."""

import io
import json
import threading
from types import SimpleNamespace
from typing import Any

import pytest

from rustray._api.progress import Count, PaceClock, TaskCounter, _refs, bar, seconds_left
from rustray._base.errors.error_packing import pack_error
from rustray._base.text import rate_text, time_left
from rustray._base.text.colours import CANCELLED, DONE, FAILED, RUNNING
from rustray._base.wire.messages.tasks import Printed
from rustray._client.losses import cancelled
from rustray._client.records import ERROR, VALUE, Entry, Task, TaskState
from rustray._console import bars, output
from rustray._console.bars import Bar, draw_bar
from rustray._console.output import Output, Terminal
from rustray.errors import OptionError
from tests.support.leases import scheduling_class

# -- estimates -----------------------------------------------------------------------------------------------


def test_the_time_left_comes_from_the_pace() -> None:
    count = Count(10, 4, 0, 1)
    assert seconds_left(count, 8.0, 0) == 12.0
    assert seconds_left(count, 8.0, 1) == 16.0
    assert seconds_left(count, 8.0, 2) is None, "two tasks have no pace yet"


def test_the_time_left_counts_down_between_two_results() -> None:
    count = Count(10, 4, 0, 1)
    assert [seconds_left(count, 8.0 + quiet_s, 0, quiet_s) for quiet_s in (0, 1, 5, 13)] == [12, 11, 7, None]


def test_the_time_left_follows_a_lost_node_but_not_a_pause_between_tasks() -> None:
    pace = PaceClock(0.0)
    for second in range(1, 61):  # two workers finish one task a second each
        assert pace.seconds(second, running=2 if second % 2 else 0) == second
    seconds = [pace.seconds(second, running=1) for second in (61, 62, 63)][-1]
    assert seconds_left(Count(180, 123, 0, 1), seconds, 0) == pytest.approx(57, abs=1)


# -- counting ------------------------------------------------------------------------------------------------


def a_task(number: int, name: str, where: Any = None) -> tuple[Any, Task]:
    task = Task(number, scheduling_class(name))
    task.sent_to = where
    entry = Entry(bytes(16), owned=True, task=task)
    task.entries = (entry,)
    return SimpleNamespace(_entry=entry), task


def test_tasks_are_counted_by_their_states() -> None:
    lease = SimpleNamespace(run_s=lambda task: 0.0 if task.number == 2 else None)
    tasks = [a_task(1, "f", lease), a_task(2, "f", lease), a_task(3, "f")]
    tasks += [a_task(4, "g"), a_task(5, "g"), a_task(6, "g")]
    session: Any = SimpleNamespace(objects=SimpleNamespace(lock=threading.RLock()))
    counter = TaskCounter(session, [ref for ref, _task in tasks])
    tasks[3][0]._entry.settle(VALUE, None)
    tasks[4][0]._entry.settle(ERROR, pack_error(ValueError("no"), "g"))
    tasks[5][0]._entry.settle(ERROR, cancelled(tasks[5][1]))
    assert counter.count() == Count(6, 1, 1, 1, cancelled=1)
    assert len(counter.pending) == 3


def test_progress_rejects_other_arguments() -> None:
    with pytest.raises(OptionError, match="not an int"):
        _refs([1])
    with pytest.raises(OptionError, match="not a str"):
        _refs("abc")
    assert _refs([]) == []


# -- what is shown -------------------------------------------------------------------------------------------


def test_the_text_of_a_bar() -> None:
    count = Count(100, 40, 2, 4)
    assert bar("f", count, 7.0).words() == "40 of 100 done, 2 failed, 4 running, 6/s, about 9.7 s left"
    done = Count(1_000_000, 1_000_000, 0, 0)
    assert bar("", done, 2.0).words() == "1,000,000 of 1,000,000 done, in 2.0 s, 500,000/s"
    assert bar("", done, 2.0, 999_990).words() == "1,000,000 of 1,000,000 done, in 2.0 s, 5/s"
    assert bar("", done, 2.0, 1_000_000).words() == "1,000,000 of 1,000,000 done"
    stopped = Count(10, 4, 1, 2, cancelled=3)
    assert (
        bar("", stopped, 2.0).words() == "4 of 10 done, 1 failed, 3 stopped, 2 running, 4/s, about 0.5 s left"
    )


def test_a_bar_is_drawn() -> None:
    assert draw_bar(0.5) == "██████      "
    assert draw_bar(1.0) == "████████████"
    assert draw_bar(0.3) == "███▌        "
    assert Bar("f", 1, 2).text() == f"f:  50 % │{draw_bar(0.5)}│ 1 of 2 done"
    assert Bar("", 3, None, ("x",)).text() == "3, x"
    assert Bar("f", 0, 0).fraction == 1.0


def test_the_html_of_a_bar_has_coloured_parts_and_escapes_names() -> None:
    html = Bar("<b>", 5, 20, (), 1, 2, 4).html()
    assert "&lt;b&gt;" in html
    for part, colour in (
        (25.0, DONE),
        (5.0, FAILED),
        (10.0, CANCELLED),
    ):
        assert f"width:{part}%;background:{colour}" in html
    assert RUNNING not in html, "running tasks would fill the bar before any is done"
    assert "width" not in Bar("", 3, None).html()


@pytest.mark.parametrize(
    ("per_second", "text"),
    [(2.5, "2.5/s"), (1234.4, "1,234/s"), (999.7, "1,000/s"), (0.2, "12/min"), (0.01, "36/h")],
)
def test_a_pace(per_second: float, text: str) -> None:
    assert rate_text(per_second) == text


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(None, ""), (0.05, ""), (8.98, "about 9.0 s left"), (185.0, "about 3 min 5 s left")],
)
def test_the_time_left_in_words(seconds: float | None, text: str) -> None:
    assert time_left(seconds) == text


def test_a_terminal_shows_one_line_for_each_bar_at_the_bottom() -> None:
    block = bars.BarBlock()
    up = "\x1b[1A\x1b[2K"
    assert block.take("a", "a 1", over=False, columns=80) == "a 1\n"
    assert block.take("b", "b 1", over=False, columns=80) == f"{up}a 1\nb 1\n"
    assert block.take("a", "a 2", over=False, columns=80) == f"{up}{up}a 2\nb 1\n"
    assert block.erase() + "printed\n" + block.draw(80) == f"{up}{up}printed\na 2\nb 1\n"
    assert (
        block.take("a", "a end", over=True, columns=80) == f"{up}{up}a end\nb 1\n"
    )  # the closed bar stays above the moving ones
    assert block.take("b", "x" * 200, over=True, columns=10) == f"{up}{'x' * 8}…\n"
    assert not block and block.erase() == ""


class FakeTerminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def test_printed_text_appears_above_the_bars(monkeypatch: pytest.MonkeyPatch) -> None:
    screen = FakeTerminal()
    for stream in ("stdout", "stderr"):
        monkeypatch.setattr(f"sys.{stream}", screen)
    terminal = Terminal()
    terminal.show_bar("a", "a 1", over=False)
    terminal.take(Printed("stdout", "hello\n", 7), "f", None)
    terminal.take(Printed(bars.UPDATE, json.dumps(bars.bar_content("a", "a 2", "<p>", over=True))), "f", None)
    up = "\x1b[1A\x1b[2K"
    assert screen.getvalue() == f"a 1\n{up}(f pid=7) hello\na 1\n{up}a 2\n"


def test_a_file_gets_one_line_of_a_bar_each_minute_and_its_end(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 100.0
    monkeypatch.setattr(output.time, "monotonic", lambda: now)
    terminal = Terminal()
    for after_s in (0, 1, 59, 60, 61, 119, 120):
        now = 100.0 + after_s
        terminal.show_bar("a", f"a {after_s}", over=False)
    terminal.show_bar("a", "a end", over=True)
    assert capsys.readouterr().err == "a 60\na 120\na end\n"


@pytest.mark.parametrize(
    ("columns", "shown"),
    [
        (200, f"preprocessing all of the images:  90 % │{draw_bar(0.9)}│ 36 of 40 done, 8.75/s, 20 s left"),
        (75, f"preprocessing all …:  90 % │{draw_bar(0.9)}│ 36 of 40 done, 8.75/s, 20 s left"),
        (65, "preprocessing all of th…:  90 % 36 of 40 done, 8.75/s, 20 s left"),
        (45, "preprocessi…:  90 % 36 of 40 done, 8.75/s, …"),
    ],
)
def test_in_a_narrow_terminal_a_bar_keeps_its_numbers_longest(columns: int, shown: str) -> None:
    line = Bar("preprocessing all of the images", 36, 40, ("8.75/s", "20 s left")).text()
    assert bars.cut_line(line, columns) == shown and len(shown) < columns


def test_a_bar_closes_with_its_task() -> None:
    taken: list[tuple[str, str]] = []
    session_output = Output(lambda printed, *_whose: taken.append((printed.kind, printed.text)))
    _ref, task = a_task(1, "f")
    session_output.take(task, Printed(bars.SHOW, json.dumps(bars.bar_content("a", "a 1", "<p>", over=False))))
    session_output.take(task, Printed(bars.SHOW, json.dumps({"data": {"text/plain": "other"}})))
    session_output.tick()
    assert len(taken) == 2
    task.move(TaskState.FAILED)
    session_output.tick()
    session_output.tick()
    kind, text = taken[-1]
    message = bars.read_bar(kind, text)
    assert len(taken) == 3 and kind == bars.UPDATE
    assert message is not None and (message.id, message.text, message.over) == ("a", "a 1", True)


def test_a_closed_bar_is_not_closed_again() -> None:
    opened = bars.OpenBars()
    for over in (False, True):
        message = bars.read_bar(bars.SHOW, json.dumps(bars.bar_content("a", "", "", over)))
        assert message is not None
        opened.take(message, "task")
    assert not opened and opened.end("task") == []


def test_an_estimate_disappears_when_no_task_has_ended_for_that_long() -> None:
    count = Count(total=100, done=99, failed=0, running=1)
    assert "about 0.3 s left" in bar("", count, 50.0, quiet_s=0.2).text()
    assert "left" not in bar("", count, 52.0, quiet_s=2.2).text()
