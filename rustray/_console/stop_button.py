"""Decides which tasks the stop button concerns: only the tasks that the running cell has submitted before the press.

Rule 1. If the cell ends with KeyboardInterrupt, these tasks are stopped. A cell that catches the interrupt keeps them.
Rule 2. Later tasks, such as a save in a `finally` block, run to their end. After another press, they are earlier tasks.
Rule 3. If a later call would wait behind earlier calls of its actor, only those calls are interrupted, and at once.
        Otherwise a cell that waits for its save would never end, and rule 1 would never apply.
Rule 4. The restart or shutdown of a kernel interrupts no call, because an actor may outlive its kernel.

A cell may catch the interrupt and save later, so only `sigint.on_interrupt` knows when the button was pressed.
"""

from __future__ import annotations

import contextlib
import functools
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from rustray._base.model.ids import is_internal_code
from rustray._base.system import sigint
from rustray._base.text import counted
from rustray._client.actor_target import ActorTarget, call_name, group_of
from rustray._client.cancellation import Stop, finish_stop, unfinished_tasks
from rustray._client.records import Target, Task
from rustray._client.threads import number_of, numbers_alive, present
from rustray._integrations.ipykernel import is_ending, is_restart

if TYPE_CHECKING:
    from rustray._client.session import Session


@dataclass
class _Press:
    """One press of the stop button. `number` is between the numbers of the earlier and the later tasks."""

    number: int
    other_threads: set[int]
    """These threads get no interrupt. So their tasks are no reaction to it, and always count as earlier tasks."""
    cleared_actors: set[bytes] = field(default_factory=set)
    """The actors whose earlier calls are interrupted or have ended."""
    interrupted: set[int] = field(default_factory=set)
    """The numbers of these calls. Another interrupt would cut their own cleanup short."""

    def precedes(self, task: Task) -> bool:
        return task.number > self.number and task.thread not in self.other_threads

    @functools.cached_property
    def ends_kernel(self) -> bool:
        """The end of a kernel also begins with an interrupt. Finding that out takes a moment."""
        return is_restart() or is_ending()


class StopButton:
    """The stop button during one cell, which runs in the present thread. `is_own` recognizes the tasks of this cell."""

    def __init__(self, session: Session, is_own: Callable[[Task], bool]) -> None:
        self._session = session
        self._is_own = is_own
        self._thread = present.number
        self._gets_signals = self._thread == number_of(threading.main_thread())  # a subshell gets none
        self._press: _Press | None = None

    def listen(self) -> None:
        """Follow the submissions of the session, until `leave`."""
        if self._gets_signals:
            self._session.tasks.before_submit = self._before_submit
            sigint.on_interrupt.append(self._on_interrupt)

    def leave(self) -> None:
        if self._session.tasks.before_submit == self._before_submit:
            self._session.tasks.before_submit = None
        with contextlib.suppress(ValueError):  # it has left already, or has never listened
            sigint.on_interrupt.remove(self._on_interrupt)

    def _on_interrupt(self) -> None:
        self._press = self._new_press()

    def _new_press(self) -> _Press:
        return _Press(self._session.link.next_number(), numbers_alive() - {self._thread})

    def _before_submit(self, target: Target, method: str) -> None:
        # The handlers of asyncio and trio raise nothing. Their event loops raise the interrupt later.
        if sys.exception() is not None and self._press is None:
            if present.number == self._thread and _is_handling_interrupt():
                self._press = self._new_press()
        press = self._press
        if press is None or target.key in press.cleared_actors or present.number in press.other_threads:
            return
        actor = self._session.actors.find(target.key)
        if actor is not None and not is_internal_code(actor.name):
            self._make_way(press, actor, method)

    def _make_way(self, press: _Press, actor: ActorTarget, method: str) -> None:
        """Interrupt the earlier calls of this cell that a new call of `method` would wait for."""
        with self._session.objects.lock:
            calls = actor.unfinished()
        earlier = [call for call in calls if self._is_pending(call, press)]
        if not earlier:
            press.cleared_actors.add(actor.key)
            return
        # An actor with a free thread starts the call at once. That call may be a request to end the training.
        group = group_of(method)
        if sum(group_of(call.method) == group for call in calls) < actor.limits[group] or press.ends_kernel:
            return
        blocking = [call for call in earlier if group_of(call.method) == group and not call.ended]
        if blocking:
            press.interrupted.update(call.number for call in blocking)
            Stop(self._session, blocking).interrupt()
            stopped = f"{counted(len(blocking), 'earlier call')} of this cell"
            _show(f"Stopping {stopped}, because {call_name(actor.name, method)}() would have to wait.")

    def _is_pending(self, task: Task, press: _Press) -> bool:
        """Return whether the press concerns a task, and has not interrupted it yet."""
        return not press.precedes(task) and task.number not in press.interrupted and self._is_own(task)

    def stop_tasks(self) -> None:
        """The cell has ended with KeyboardInterrupt."""
        press = self._press or self._new_press()
        tasks = [task for task in unfinished_tasks(self._session) if not is_internal_code(task.target.name)]
        earlier = [task for task in tasks if self._is_pending(task, press)]
        if any(task.target.is_actor for task in earlier) and press.ends_kernel:
            earlier = [task for task in earlier if not task.target.is_actor]
        if earlier:
            _show(_stop(self._session, earlier))
        if later := sum(press.precedes(task) and self._is_own(task) and not task.ended for task in tasks):
            _show(f"Still running: {counted(later, 'task')} that this cell has submitted after the stop.")


def _is_handling_interrupt() -> bool:
    """Return whether a KeyboardInterrupt has led to the present `except`, `finally` or `__exit__`."""
    error = sys.exception()
    seen = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, KeyboardInterrupt):
            return True
        seen.add(id(error))
        error = error.__context__
    return False


def _stop(session: Session, tasks: list[Task]) -> str:
    """Cancel tasks, and describe the result. The third press ends the waiting."""
    started = time.monotonic()
    stop = Stop(session, tasks)
    for _press in "first", "second":
        with contextlib.suppress(KeyboardInterrupt):
            return str(finish_stop(stop, started))
    return "The tasks of this cell are being stopped."


def _show(line: str) -> None:
    print(f"rustray: {line}", file=sys.stderr)
