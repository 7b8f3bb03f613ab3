"""The event loop of a client process. It runs in the thread that waits.

If a background thread read every answer and then woke the waiting thread, each call would cost two context switches.
Therefore the thread that waits in `Reactor.wait` polls the sockets itself. To do so, it needs the *turn*, a lock.
The background thread polls only while no other thread waits.

- **One thread polls.** Only the thread that holds the turn polls. Handlers run in this thread, one at a time.
- **No lost wake-up.** If a thread cannot get the turn, it registers as a waiter, and then checks again whether its
  value is ready. A thread that no longer needs the turn releases it, and then checks for registered waiters.
- **Ctrl-C waits for handlers,** even if they call the user's code. It takes effect while the thread waits for events.
- **Cheap short waits.** A thread that stops waiting does not wake the background thread. Instead, the background thread
  checks every few milliseconds whether the turn is unused. During a long wait it sleeps until the wait ends.
- **Ticks follow changes.** See `TickTimer`.
"""

import os
import selectors
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

from rustray._base.model.pauses import growing_pause
from rustray._base.system import interrupts, sigint
from rustray._base.wire.frames import Connection, ConnectionClosed
from rustray._client import clock

THREAD_NAME = "rustray-io"
_READ = selectors.EVENT_READ
_WRITE = selectors.EVENT_WRITE
_CHECK_TURN_S = 0.003
_IDLE_AFTER_CHECKS = 4
TICK_S = 0.1
QUIET_POLL_S = 1.0
QUIET_TICK_S = 2.0
_WORK_S = 0.001
"""Other threads that use less CPU time than this between two ticks have probably only woken from their own timers."""
NEVER = float("inf")
_SPIN_S = 0.0001
"""Seconds for which a thread polls without sleeping, if its last wait was short."""
_SHORT_WAIT_S = 0.0003
_WAITS_AFTER_MISS = 6
"""The number of waits without such polling, after it was in vain.

Polling after each short wait seems harmless. But the worker may run on the same processor, and then cannot answer until
this thread sleeps. That wait still counts as short, so the thread would delay each further answer by `_SPIN_S`.
"""


class Awaited(Protocol):
    """Something that a thread can wait for. When `ready` becomes true, all waiters are called once."""

    @property
    def ready(self) -> bool: ...
    def add_waiter(self, wake: Callable[[], object]) -> None: ...
    def remove_waiter(self, wake: Callable[[], object]) -> None: ...


class TickTimer:
    """Decides which ticks are worth their work: all while anything happens in this process, and then ever fewer.

    Ticks look for changes that cause no event, such as a deleted ref or an unfinished line of output. Only a running
    thread can make such a change. So it is enough to ask whether another thread has used the processor.
    """

    def __init__(self) -> None:
        self.has_news = True  # set for what the polling thread does itself
        self._quiet_since = 0.0
        self._due = 0.0
        self._others = (0.0, 0.0)

    def pause_s(self) -> float:
        """Return how long the next call of `is_due` may wait, in a process where nobody waits for such changes."""
        quiet_s = 0.0 if self.has_news else time.monotonic() - self._quiet_since
        return growing_pause(quiet_s, shortest_s=TICK_S, longest_s=QUIET_POLL_S)

    def is_due(self, now: float) -> bool:
        others_s = self._used_by_others()
        if self.has_news or others_s >= _WORK_S:
            self.has_news = False
            self._quiet_since = now
        if others_s > 0:
            self._due = now  # some work needs two ticks, such as a line that must stay unchanged for one
        elif now < self._due and now > self._quiet_since:
            return False
        else:
            self._due = now + growing_pause(now - self._quiet_since, shortest_s=0.0, longest_s=QUIET_TICK_S)
        return True

    def _used_by_others(self) -> float:
        """Return the CPU time of the other threads since the last call. Another calling thread gets a large value."""
        # The two clocks cannot be read at the same moment, so the time of the other threads is known only as a range.
        own_before = time.thread_time()
        total = time.process_time()
        least, most = total - time.thread_time(), total - own_before
        earlier_least, earlier_most = self._others
        self._others = least, most
        return max(0.0, least - earlier_most, earlier_least - most)


class Reactor:
    """Polls the connections of one client process.

    Parameters
    ----------
    on_tick
        Called by the thread that holds the turn: about ten times a second, and less often while nothing happens.
    on_alarm
        Called with the present time when `clock.now()` reaches `alarm`.
    on_defect
        Called with the exception if a handler raises.
    on_background
        Called each time the background thread starts to poll.
    """

    def __init__(
        self,
        on_tick: Callable[[], None],
        on_alarm: Callable[[float], None],
        on_defect: Callable[[Exception], None],
        on_background: Callable[[], None],
    ) -> None:
        self._selector = selectors.DefaultSelector()
        self._turn = threading.Lock()
        self._mutex = threading.Lock()
        self._waiting_threads = 0
        self._visits = 0
        self._spins = False
        self._waits_until_spin = 0
        self._visitor = False
        self._sleepers: list[threading.Event] = []
        self._short: deque[Connection] = deque()
        """Connections that are flushed at the next tick: see `Connection.short`."""
        self._on_tick = on_tick
        self._on_alarm = on_alarm
        self._on_defect = on_defect
        self._on_background = on_background
        self._next_tick = 0.0
        self._tick_timer = TickTimer()
        self.needs_tick: Callable[[], bool] | None = None
        """Returns whether a tick is needed, although nothing has happened in this process.

        With this function, the reactor wakes every `TICK_S`. A worker needs that: compiled code and child processes
        print to a file, which cannot wake it, and their first line after a pause must not be late.
        """
        self._sleep_s = 0.0  # while an idle worker sleeps
        self._on_sleep_end: Callable[[], None] | None = None
        self.had_events = False  # set by each event
        self.alarm = NEVER  # set by the thread that holds the turn
        self._closed = False
        self._ended = False
        self._is_asleep = False
        """Whether the background thread sleeps until a thread stops waiting. Guarded by `_mutex`."""
        self._parked = threading.Lock()
        self._parked.acquire()
        self._wake_reader, self._wake_writer = os.pipe()
        os.set_blocking(self._wake_reader, False)
        os.set_blocking(self._wake_writer, False)
        self._selector.register(self._wake_reader, _READ, self._drain_wake)
        self.thread = threading.Thread(target=self._run, name=THREAD_NAME, daemon=True)
        self._begin = threading.Event()
        self._has_thread_turn = False

    @property
    def is_waited_for(self) -> bool:
        return self._waiting_threads > 0

    @property
    def _poll_s(self) -> float:
        if self._sleep_s:
            return self._sleep_s
        return TICK_S if self.needs_tick or self._short else self._tick_timer.pause_s()

    def reserve_thread(self) -> None:
        """Create the background thread, which `start` activates. Raises RuntimeError if the system allows no thread."""
        self.thread.start()

    def start(self) -> None:
        """Let the background thread poll the connections while no other thread does."""
        if not self.thread.is_alive():
            self.reserve_thread()
        self._begin.set()

    def add(
        self,
        connection: Connection,
        on_messages: Callable[[list[Any]], None],
        on_closed: Callable[[], None],
    ) -> None:
        """Poll `connection` from now on. Handlers run in the thread that holds the turn."""

        def on_ready(events: int) -> None:
            if events & _WRITE and (connection.flush() or connection.short):
                self._update_events(connection)
            if events & _READ:
                try:
                    messages = connection.receive()
                except ConnectionClosed:
                    self.remove(connection)
                    self._call_handler(on_closed)
                    return
                if messages:
                    self._call_handler(on_messages, messages)

        connection.on_backlog = self._update_events
        self._selector.register(connection.fd, _READ, on_ready)
        if connection.backlog:
            self._update_events(connection)

    @interrupts.uninterruptible
    def _call_handler(self, call: Callable[..., None], *args: object) -> None:
        try:
            call(*args)
        except Exception as error:
            # A defect, or a peer with another version. Continuing could block a waiting thread forever, and the
            # background thread must not end because of the exception.
            self._on_defect(error)

    def _update_events(self, connection: Connection) -> None:
        """Choose the events to poll for. Another thread may have sent messages in the meantime."""
        with self._mutex:
            if connection.closed:
                return
            events = _READ
            if connection.short:
                self._short.append(connection)
            elif connection.backlog:
                events |= _WRITE
            try:
                key = self._selector.get_key(connection.fd)
            except KeyError, RuntimeError:
                return  # removed in the meantime
            self._selector.modify(connection.fd, events, key.data)

    def remove(self, connection: Connection) -> None:
        with self._mutex:
            if not connection.closed:
                try:
                    self._selector.unregister(connection.fd)
                except KeyError, ValueError:
                    pass  # never added, or the reactor is closed
        connection.close()

    def wake(self) -> None:
        """Interrupt the poll of another thread, so that it checks its conditions."""
        try:
            os.write(self._wake_writer, b"w")
        except OSError:
            pass  # already awake, or closed

    def tick_soon(self) -> None:
        """Let the next tick come within `TICK_S`, also after a quiet time. Any thread may call this."""
        if not self._tick_timer.has_news:
            self._tick_timer.has_news = True
            self.wake()

    def _drain_wake(self, _events: int) -> None:
        try:
            while os.read(self._wake_reader, 512):
                pass
        except BlockingIOError:
            pass

    def wait(self, awaited: Awaited, timeout: float | None = None) -> bool:
        """Poll until `awaited` is ready. Return False after `timeout` seconds, or if the session has ended."""
        if awaited.ready:
            return True
        if timeout is not None and timeout <= 0:
            self.poll_now()
            return awaited.ready
        deadline = None if timeout is None else time.monotonic() + timeout
        if sigint.waits_for_main_thread:
            sigint.install()
        with self._mutex:
            self._waiting_threads += 1
        self._tick_timer.has_news = True
        try:
            while not awaited.ready:
                if deadline is not None and time.monotonic() >= deadline:
                    return False
                if self._ended:
                    return awaited.ready
                if self._turn.acquire(blocking=False):
                    try:
                        self._poll_for(awaited, deadline)
                    finally:
                        self._turn.release()
                else:
                    self._sleep_for(awaited, deadline)
            return True
        finally:
            with self._mutex:
                self._waiting_threads -= 1
                self._visits += 1
                if self._is_asleep:
                    self._is_asleep = False
                    self._parked.release()
            self._wake_next()

    def _wake_next(self) -> None:
        """Wake one thread that waits for the turn, because the turn may be free now.

        Every thread that stops waiting does this, even without the turn. A thread can be woken to take the turn and
        find its value ready. It must then wake the next thread.
        """
        if self._sleepers and not self._turn.locked():
            try:
                self._sleepers[0].set()
            except IndexError:
                pass  # the thread stopped waiting in the meantime

    def _poll_for(self, awaited: Awaited, deadline: float | None) -> None:
        poll = self.poll
        if self._spins:
            # The last answer came at once. Waking a sleeping processor would take longer than polling for a moment.
            spins, self._spins = self._spins, False
            until = time.monotonic() + _SPIN_S
            while not awaited.ready and time.monotonic() < until:
                poll(0.0)
            if awaited.ready:
                self._spins = spins
                return
            self._waits_until_spin = _WAITS_AFTER_MISS
        started = time.monotonic()
        while not awaited.ready and not self._ended:
            if deadline is None:
                poll(self._poll_s)
            else:
                left = deadline - time.monotonic()
                if left <= 0:
                    return
                poll(min(left, self._poll_s))
        self._waits_until_spin -= 1
        self._spins = self._waits_until_spin <= 0 and time.monotonic() - started < _SHORT_WAIT_S

    def _sleep_for(self, awaited: Awaited, deadline: float | None) -> None:
        interrupts.checkpoint()
        event = threading.Event()
        awaited.add_waiter(event.set)
        self._sleepers.append(event)
        try:
            if self._has_thread_turn:
                self.wake()
            if not awaited.ready and self._turn.locked():
                # The timeout is needed because a postponed signal cannot wake this thread.
                left = TICK_S if deadline is None else deadline - time.monotonic()
                event.wait(max(0.0, min(left, TICK_S)))
        finally:
            self._sleepers.remove(event)
            awaited.remove_waiter(event.set)

    def poll(self, timeout: float) -> None:
        """Handle events, and wait up to `timeout` seconds for the first one. The caller holds the turn."""
        if timeout and self.alarm < NEVER:
            timeout = min(timeout, max(0.0, self.alarm - clock.now()))
        for key, events in self._wait_for_events(timeout) if timeout else self._selector.select(0.0):
            self.had_events = self._tick_timer.has_news = True
            if self._on_sleep_end is not None:
                self.end_sleep()
            key.data(events)
        if self.alarm < NEVER and (now := clock.now()) >= self.alarm:
            self.alarm = NEVER
            self._call_handler(self._on_alarm, now)
        now = time.monotonic()
        if now >= self._next_tick:
            self._next_tick = now + TICK_S
            for _ in range(len(self._short)):
                connection = self._short.popleft()
                connection.flush()
                self._update_events(connection)
            if self.needs_tick and self.needs_tick():
                self._tick_timer.has_news = True  # an unfinished line needs the following ticks too
            if self._tick_timer.is_due(now):
                self._call_handler(self._on_tick)

    @interrupts.interruptible
    def _wait_for_events(self, timeout: float) -> list[tuple[selectors.SelectorKey, int]]:
        """An interrupt loses no event, because the next call reports it again."""
        return self._selector.select(timeout)

    def sleep(self, seconds: float, on_end: Callable[[], None]) -> None:
        """Tick only every `seconds`, until the next event. `on_end` is called before its handler. Call it in a tick."""
        self._sleep_s = seconds
        self._on_sleep_end = on_end

    def end_sleep(self) -> None:
        on_end = self._on_sleep_end
        self._sleep_s = 0.0
        self._on_sleep_end = None
        if on_end is not None:
            on_end()

    def poll_now(self) -> bool:
        """Handle pending events without waiting. Return False if another thread holds the turn."""
        if not self._turn.acquire(blocking=False):
            return False
        try:
            self._tick_timer.has_news = True
            self.poll(0.0)
        finally:
            self._turn.release()
            self._wake_next()
        return True

    def visit(self) -> None:
        """Handle pending events in a thread that submits many tasks.

        This is faster than competing with the background thread for the interpreter. The background thread does not
        poll as long as visits come every few milliseconds.
        """
        if self.poll_now():
            self._visits += 1
        elif self._has_thread_turn and not self._visitor:
            self._visitor = True
            self.wake()

    def _run(self) -> None:
        self._begin.wait()
        while not self._closed:
            if self._waiting_threads == 0 and self._turn.acquire(blocking=False):
                self._has_thread_turn = True
                try:
                    self._on_background()
                    while self._waiting_threads == 0 and not self._closed and not self._visitor:
                        self.poll(self._poll_s)
                finally:
                    self._has_thread_turn = False
                    self._turn.release()
                    for event in list(self._sleepers):
                        event.set()
            checks = 0
            visits = -1
            self._visitor = False
            while not self._closed and (self._waiting_threads > 0 or self._visits != visits):
                checks = checks + 1 if self._visits == visits else 0
                visits = self._visits
                if checks < _IDLE_AFTER_CHECKS:
                    self._parked.acquire(timeout=_CHECK_TURN_S)
                    continue
                # The same thread has been waiting during all these checks. Sleep until it stops.
                with self._mutex:
                    sleeps = self._waiting_threads > 0 and self._visits == visits and not self._closed
                    self._is_asleep = sleeps
                if sleeps:
                    self._parked.acquire()

    def end_waits(self) -> None:
        """Let all present and future calls of `wait` return at once, because the session has ended."""
        self._ended = True
        self.wake()
        for event in list(self._sleepers):
            event.set()

    def close(self) -> None:
        """Stop the background thread and end all waits. The owners of the connections close them."""
        if self._closed:
            return
        self._closed = True
        self._begin.set()
        self.end_waits()
        with self._mutex:
            self._is_asleep = False
            if self._parked.locked():
                self._parked.release()
        if self.thread.is_alive() and threading.current_thread() is not self.thread:
            self.thread.join(timeout=2.0)
        if self._turn.acquire(timeout=2.0):
            self._selector.close()
            os.close(self._wake_reader)
            os.close(self._wake_writer)
