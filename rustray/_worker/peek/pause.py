"""Holds the main thread at a place where its variables fit together, while another thread reads them.

The GIL cannot do this: compiled code releases it, both in the task and in the code that copies its values.
So a simulated signal makes the main thread trace itself, and the trace function waits. Unlike a real signal, it
interrupts no system call. Work that nobody looks at pays nothing.

These are the places. The longer a peek has waited, the more of them will do:

1. The start of a call of an actor, and the end of the *anchor*: the function that has the variables of the expression.
2. The start of an iteration of the outermost loop. Each further `LOOP_S` admits the next inner loop.
3. After `LINE_S`, or without a loop: any line, and a wait in `sleep`, `rustray.get` or the standard library.

Only *direct* frames count: those of the user's code that no library has called. A callback runs in the middle of its
library's call. But a library may also call the whole training, as a decorator does. So the loops of a frame that has
run for `CALLBACK_S` count too.
"""

import _thread
import dis
import inspect
import re
import signal
import sys
import threading
from collections.abc import Collection
from itertools import takewhile
from time import monotonic
from types import FrameType
from typing import Any

from rustray._base.errors.task_error import is_rustray_file
from rustray._base.system import interrupts
from rustray._worker.stacks import is_own, stack_of
from rustray._worker.time_limits import frame_of

CALL_S = 0.3
"""In an actor, the end of a short call is a better place than any place inside it."""
LOOP_S = 1.0
LINE_S = 5.0
CALLBACK_S = 2.0
POLL_S = 0.02
_SLEEP = re.compile(rb"(time\.)?sleep\(")

current: Pause | None = None


def install() -> None:
    def on_signal(_number: int, frame: FrameType | None) -> None:
        if (pause := current) is not None and frame is not None:
            pause.on_signal(frame)

    signal.signal(signal.SIGURG, on_signal)


def main_stack() -> list[FrameType]:
    return stack_of(frame_of(threading.main_thread().ident or 0))


def is_waiting(frame: FrameType) -> bool:
    """Return whether this frame waits for a lock, an event, a queue or a socket."""
    return frame.f_code.co_name in ("wait", "select") and not (is_own(frame) or _is_library(frame))


def _is_library(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    return "-packages" in file and not is_rustray_file(file)


def _is_direct(frame: FrameType | None) -> bool:
    return frame is not None and is_own(frame) and not any(map(_is_library, stack_of(frame)))


def _is_own_coroutine(frame: FrameType) -> bool:
    return bool(frame.f_code.co_flags & inspect.CO_COROUTINE) and _is_direct(frame)


def _stands_still(stack: list[FrameType]) -> bool:
    if any(map(_is_library, stack)):
        return False
    if not is_own(stack[-1]):
        return any(map(is_waiting, takewhile(lambda frame: not is_own(frame), reversed(stack))))
    place = inspect.getframeinfo(stack[-1])
    line = "".join(place.code_context or ()).encode()
    return bool(place.positions and _SLEEP.match(line, place.positions.col_offset or 0))


def _loops_around(frame: FrameType) -> list[int]:
    """Return the offsets at which the running loops of a frame begin, from the outermost."""
    jumps = (step for step in dis.get_instructions(frame.f_code) if "BACKWARD" in step.opname)
    around = (jump for jump in jumps if jump.argval <= frame.f_lasti <= jump.offset)
    return sorted({jump.argval for jump in around if "NO_INTERRUPT" not in jump.opname})


class Pause:
    """One attempt to pause, as a context manager. `names` are those of the expression.

    Attributes
    ----------
    stack
        The frames of the main thread while it is paused. It is empty before, and after an interrupt of the work.
    is_refused
        Whether a debugger or another tracer is in the way.
    """

    def __init__(self, names: Collection[str], waited_s: float, *, is_actor: bool) -> None:
        self.stack: list[FrameType] = []
        self.is_refused = False
        self._names = names
        self._began = monotonic() - waited_s + CALL_S * is_actor
        self._waiters: list[threading.Lock] = []
        self._plan(main_stack())

    def _plan(self, stack: list[FrameType]) -> None:
        frames = list(filter(is_own, stack))
        missing = set(self._names).difference(*(frame.f_globals for frame in frames))
        first = 0
        for at, frame in enumerate(frames):
            if known := missing.intersection(frame.f_code.co_varnames + frame.f_code.co_cellvars):
                missing -= known
                first = at
        self._anchor = frames[first] if frames else None
        self._loops: dict[tuple[FrameType, int], float] = {}  # each with the time from which it will do
        for frame in frames[first:]:
            for start in _loops_around(frame):
                began = self._began if _is_direct(frame) else monotonic() + CALLBACK_S
                self._loops[frame, start] = began + LOOP_S * len(self._loops)
        self._lines_due = self._began + LINE_S * bool(self._loops)

    def __enter__(self) -> Pause:
        global current
        current = self
        _thread.interrupt_main(signal.SIGURG)
        return self

    def __exit__(self, *_error: object) -> None:
        global current
        current = self._anchor = None
        self._loops = {}  # a frame keeps its variables alive
        self.stack = []
        for waiter in self._waiters:
            waiter.release()

    def check(self) -> bool:
        """Return whether the work is paused. A main thread that waits counts, because it stops as soon as it wakes."""
        if not self.stack and not self.is_refused:
            stack = main_stack()
            is_idle = not any(map(is_own, stack))
            if (is_idle or monotonic() >= self._lines_due) and _stands_still(stack):
                self._lines_due = 0.0
                # Reading its line may have taken long.
                if main_stack() == stack:
                    self.stack = stack
        return bool(self.stack)

    # -- in the threads of the work --------------------------------------------------------------------

    def on_signal(self, inner: FrameType) -> None:
        if sys.gettrace() not in (None, _trace):
            self.is_refused = True
            return
        stack = stack_of(inner)
        if self._lines_due:
            self._plan(stack)
        for frame in stack:
            frame.f_trace = _trace
        sys.settrace(_trace)

    def on_event(self, frame: FrameType, event: str) -> None:
        if self._anchor is None and self._lines_due and _is_own_coroutine(frame):
            self._plan(
                stack_of(frame)
            )  # the signal has come while the coroutine waited, so no stack showed it
        if self._is_place(frame, event):
            self.wait(frame)

    def _is_place(self, frame: FrameType, event: str) -> bool:
        now = monotonic()
        if event == "line" and now >= self._loops.get((frame, frame.f_lasti), now + 1):
            return True
        if event == "return" and not is_own(frame):  # the end of a wait
            return bool(self.stack) and _is_direct(frame.f_back)
        is_end = event == "return" and frame is self._anchor
        return (is_end or now >= self._lines_due) and _is_direct(frame)

    @interrupts.interruptible
    def wait(self, frame: FrameType) -> None:
        """Hold the calling thread until the end of the pause. The stop button also ends this wait.

        Each thread has its own lock, which an interrupt may leave taken. `is_waiting` needs this frame to be the last.
        """
        is_main = threading.current_thread() is threading.main_thread()
        waiter = threading.Lock()
        waiter.acquire()
        self._waiters.append(waiter)
        try:
            if is_main:
                self.stack = stack_of(frame)
            if current is self:
                waiter.acquire()
        finally:
            if is_main:
                self.stack = []


def _trace(frame: FrameType, event: str, _argument: object) -> Any:
    """All pauses share this function. The next one may begin before the thread has woken from the last one."""
    if (pause := current) is not None:
        pause.on_event(frame, event)
    if current is None:
        sys.settrace(None)
        for outer in stack_of(frame):
            outer.f_trace = None
        return None
    is_near = is_own(frame) or (frame.f_back and is_own(frame.f_back))
    return _trace if is_near else None


def before_call() -> None:
    """An actor is about to begin a call, in any thread."""
    if (pause := current) is not None:
        pause.wait(sys._getframe())
