"""Presses the stop button at each line of RustRay in turn. It runs in a kernel, so that cells and loops are real."""

import contextlib
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from types import CodeType, FrameType
from typing import Any, NamedTuple
from unittest import mock

import rustray
from rustray._base import patches
from rustray._base.errors.task_error import is_rustray_file
from rustray._base.system import sigint
from tests.support import WAIT_S

TOOL = 2
RECORDS = 3
CALLS = ["remote", "get", "wait", "put", "actor", "map", "cell", "loop"]
Line = tuple[CodeType, int]


@contextlib.contextmanager
def postponing_interrupts() -> Iterator[None]:
    """Protect this process as `init` does, for a test without a session."""
    was_installed = "_signal.signal" in patches.installed()
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    with mock.patch.object(patches, "_patches", []):
        sigint.install()
        try:
            yield
        finally:
            signal.signal(signal.SIGINT, before)
            sigint.install()  # a worker does not count the presses
            if not was_installed:
                patches.undo()


def press(frame: FrameType) -> None:
    """Do what Python does if SIGINT arrives while this frame runs."""
    sigint._real_getsignal(signal.SIGINT)(signal.SIGINT, frame)


@contextlib.contextmanager
def watching_lines(
    on_line: Callable[[CodeType, int], object], code: CodeType | None = None
) -> Iterator[None]:
    monitoring = sys.monitoring
    monitoring.use_tool_id(TOOL, "tests")
    monitoring.register_callback(TOOL, monitoring.events.LINE, on_line)
    if code is None:
        monitoring.set_events(TOOL, monitoring.events.LINE)
    else:
        monitoring.set_local_events(TOOL, code, monitoring.events.LINE)
    try:
        yield
    finally:
        monitoring.free_tool_id(TOOL)


def lines_of(call: Callable[[], object]) -> list[Line]:
    """Return the lines of RustRay that a call runs in this thread."""
    lines: dict[Line, None] = {}
    thread = threading.get_ident()

    def on_line(code: CodeType, line: int) -> None:
        if threading.get_ident() == thread and is_rustray_file(code.co_filename):
            lines[code, line] = None

    with watching_lines(on_line):
        call()
    return list(lines)


def stop_at(place: Line, call: Callable[[], object]) -> bool:
    """Press the button when a call reaches this line, and check that it raises. Return whether it has reached it."""
    thread = threading.get_ident()
    presses = []

    def on_line(_code: CodeType, line: int) -> None:
        if line == place[1] and not presses and threading.get_ident() == thread:
            presses.append(place)
            press(sys._getframe(1))

    with watching_lines(on_line, place[0]):
        try:
            call()
            len("a finalizer may have run after the last call")
        except KeyboardInterrupt:
            return True
    assert not presses, "the interrupt is lost"
    return False


def in_other_thread(call: Callable[[], Any]) -> Any:
    """The main thread could take a reentrant lock that it has left taken."""
    result = Future[Any]()
    threading.Thread(target=lambda: result.set_result(call()), daemon=True).start()
    return result.result(WAIT_S)


class Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self) -> int:
        self.count += 1
        return self.count


class Trial(NamedTuple):
    """`check` runs after each stop. It also restores what `call` needs."""

    call: Callable[[], object]
    check: Callable[[], None] = lambda: None


NOTEBOOK = f"""
rows = [{{"id": number, "count": 0}} for number in range({RECORDS})]
by_id = {{row["id"]: row for row in rows}}
state = {{"runs": 0}}
seen, total = [], 0
"""
"""The variables for `CELL` and `LOOP`."""
CELL = "for row in rows:\n    row['count'] += 1\nstate['runs'] += 1\nseen.append(1)\ntotal = total + 1"
LOOP = "for row in rows:\n    row['count'] += 1\n    seen.append(abs(row['id']))\n    total += 1"


def assert_whole(space: dict[str, Any], source: str) -> None:
    """The notebook has all changes of `CELL` or `LOOP`, or none. Then it gets new variables."""
    rows, by_id = space["rows"], space["by_id"]
    assert all(row is by_id[row["id"]] for row in rows), "the records have left their holder"
    found = [row["count"] for row in rows], space["state"]["runs"], space["seen"], space["total"]
    changed = [1] * RECORDS, *((1, [1], 1) if source == CELL else (0, list(range(RECORDS)), RECORDS))
    assert found in (changed, ([0] * RECORDS, 0, [], 0)), found
    exec(NOTEBOOK, space)


def trial(name: str, shell: Any) -> Trial:
    double = rustray.remote(lambda value: 2 * value)
    if name in ("cell", "loop"):
        line, source = ("", CELL) if name == "cell" else ("--map", LOOP)
        exec(NOTEBOOK, shell.user_ns)
        return Trial(
            lambda: shell.run_cell_magic("remote", line, source), lambda: assert_whole(shell.user_ns, source)
        )
    if name == "actor":
        counter = rustray.remote(num_cpus=0)(Counter).remote()

        def check_order() -> None:
            first, second = rustray.get([counter.add.remote(), counter.add.remote()], timeout=WAIT_S)
            assert second == first + 1

        return Trial(lambda: rustray.get([counter.add.remote(), counter.add.remote()]), check_order)
    large = bytes(200_000)
    calls: dict[str, Callable[[], object]] = {
        "remote": lambda: [double.remote([1]), double.remote(large), double.remote(double.remote(1))],
        "get": lambda: rustray.get([double.remote(1), double.remote(large)]),
        "wait": lambda: rustray.wait([double.remote(1), double.remote(2)], num_returns=2),
        "put": lambda: rustray.put([rustray.put(1), large]),
        "map": lambda: rustray.map(abs, [-1, -2, -3]),
    }
    return Trial(calls[name])


@mock.patch("rustray._integrations.ipykernel.RESTART_S", 0.0)  # each stop would wait for a restart
def stop_at_lines(name: str, shell: Any, lines: slice = slice(None), most: int = sys.maxsize) -> int:
    """Stop a call at `most` of its `lines`, evenly spaced. Return how often it was stopped."""
    call, check = trial(name, shell)
    double = rustray.remote(lambda value: 2 * value)
    call()  # the first call imports modules
    check()
    places = lines_of(call)[lines]
    check()
    stops = 0
    for place in places[:: -(-len(places) // most)]:
        try:
            stops += stop_at(place, call)
            check()
            assert in_other_thread(lambda: rustray.get(double.remote(2))) == 4
        except BaseException as error:
            error.add_note(f"The stop came at {place[0].co_filename}:{place[1]}")
            raise
    call()
    check()
    return stops


def in_kernel(name: str, lines: slice = slice(None), most: int = sys.maxsize) -> str:
    """Return a cell that calls `stop_at_lines`."""
    call = f"stop_at_lines({name!r}, get_ipython(), {lines}, {most})"
    return f"from tests.support.interrupting import stop_at_lines\n{call}"
