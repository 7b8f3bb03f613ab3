"""The common parts of all processes of a cluster: settings, log, signals, and the answer to the starting program.

`rustray._cluster.deploy.processes` starts the processes and describes the protocol.

This module imports asyncio late. The zygote is forked before that, so it does not contain asyncio.
"""

from __future__ import annotations

import faulthandler
import fcntl
import gc
import json
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from logging.handlers import RotatingFileHandler
from typing import TYPE_CHECKING

from rustray._base import logs
from rustray._base.entity import entity
from rustray._base.errors import RustRayError
from rustray._base.system.limits import raise_file_limit
from rustray._base.system.processes import set_process_title
from rustray._cluster.deploy import registry
from rustray._cluster.deploy.processes import Settings

if TYPE_CHECKING:
    import asyncio


TICK_S = 0.1
IDLE_TICK_S = 1.0
GC_THRESHOLDS = (50_000, 20, 50)
"""With Python's default of 700 objects, the garbage collector takes 6 to 15 % of the scheduler's time for 1,000 nodes.
The scheduler's data has almost no cycles."""
LOG_BYTES = 16 << 20  # The maximum size of a log. One older file of the same size is kept.
CANCEL_ROUNDS = 3
"""How often all asyncio tasks are cancelled at the end, because a cancelled task can start new ones."""
LIFELINE = 0
"""Standard input. With the setting `lifeline`, the process stops when the other end is closed."""


def read_settings[S: Settings](kind: Callable[..., S]) -> S:
    line = b""
    while not line.endswith(b"\n"):  # byte by byte, because a buffer would also take the input after the line
        piece = os.read(LIFELINE, 1)
        if not piece:
            sys.exit("This program cannot be started directly. Use the command 'rustray start'.")
        line += piece
    return kind(**json.loads(line))


def can_start_threads(count: int) -> bool:
    """Whether the system allows this process to start `count` more threads now."""
    end = threading.Event()
    try:
        for _ in range(count):
            threading.Thread(target=end.wait, name="rustray-probe", daemon=True).start()
    except RuntimeError:
        return False
    finally:
        end.set()
    return True


@entity
class Ticks:
    """Does the periodic work of a process at most every `TICK_S`, and at least every `IDLE_TICK_S`.

    Parameters
    ----------
    tick
        Does the periodic work.
    pause_s
        Returns the seconds for which no periodic work is necessary, unless an event arrives.
    on_wake
        Called at the times that `wake_at` requests.
    """

    _loop: asyncio.AbstractEventLoop
    _tick: Callable[[], None]
    _pause_s: Callable[[], float]
    _on_wake: Callable[[], None] = lambda: None
    _busy_until: float = 0.0
    _is_slow: bool = False
    _timer: asyncio.TimerHandle | None = None
    _wake: asyncio.TimerHandle | None = None

    def start(self) -> None:
        self._timer = self._loop.call_later(TICK_S, self._run)

    def _run(self) -> None:
        # Set a timer first, so that an error below does not stop the ticks.
        self._is_slow = False
        self.start()
        timer = self._timer
        self._tick()
        pause_s = min(self._pause_s(), IDLE_TICK_S)
        if pause_s > TICK_S and self._loop.time() > self._busy_until and timer and not timer.cancelled():
            timer.cancel()
            self._is_slow = True
            self._timer = self._loop.call_later(pause_s, self._run)

    def on_event(self) -> None:
        """Something has happened that may need periodic work. Do not wait for the next slow tick."""
        if self._is_slow and self._timer is not None:
            self._is_slow = False
            self._timer.cancel()
            self.start()

    def wake_at(self, time: float) -> None:
        """Call `on_wake` at this time. If an earlier call is already planned, keep only that call.

        In both cases, ticks come every `TICK_S` until `time`, so they do the work that is due then.
        """
        self._busy_until = max(self._busy_until, time)
        self.on_event()
        if self._wake is not None:
            if self._wake.when() <= time:
                return
            self._wake.cancel()
        self._wake = self._loop.call_at(time, self._run_wake)

    def _run_wake(self) -> None:
        self._wake = None
        self._on_wake()

    def stop(self) -> None:
        for timer in (self._timer, self._wake):
            if timer is not None:
                timer.cancel()
        self._timer = self._wake = None


class Daemon[S: Settings]:
    """A process of a cluster. Subclasses implement `begin` and `end`. `role` is the name of the log."""

    def __init__(self, settings: S, role: str) -> None:
        import asyncio

        self.settings = settings
        self.folder = settings.folder
        self.stopping = False
        self.failed = False
        self._role = role
        self._keeps_folder = True
        path = os.path.join(self.folder, "logs", f"{role}.log")
        logs.start_in_daemon(RotatingFileHandler(path, maxBytes=LOG_BYTES, backupCount=1))
        self.loop = asyncio.new_event_loop()
        asyncio.set_event_loop(self.loop)
        self._stop = asyncio.Event()

    async def begin(self) -> None:
        """Start the service and call `report_ready`. A RustRayError is passed to the starting program."""
        raise NotImplementedError

    async def end(self) -> None:
        """Stop the service. This is also called if `begin` has failed."""
        raise NotImplementedError

    def run(self) -> None:
        """Run until `stop` is called. Then exit, with status 1 after a failure."""
        set_process_title(f"rustray-{self._role}")
        gc.set_threshold(*GC_THRESHOLDS)
        gc.freeze()  # the imported modules are never freed, so the garbage collector need not visit them
        gc.enable()
        faulthandler.enable()
        raise_file_limit()
        # systemd-tmpfiles deletes old files in /tmp, but not in locked folders. The lock ends with the process.
        fcntl.flock(os.open(self.folder, os.O_RDONLY), fcntl.LOCK_SH)
        for number in (signal.SIGTERM, signal.SIGINT):
            self.loop.add_signal_handler(number, self._on_signal, number)
        if getattr(self.settings, "lifeline", False):
            self.loop.add_reader(LIFELINE, self._on_lifeline)
        try:
            self.loop.run_until_complete(self._run())
        finally:
            self.loop.run_until_complete(self._cancel_tasks())
            self.loop.close()
            if not self.failed and not self._keeps_folder:
                registry.remove_folder(self.folder)
        gc.freeze()  # the process exits sooner without a last garbage collection
        sys.exit(1 if self.failed else 0)

    async def _run(self) -> None:
        import asyncio

        beginning = self.loop.create_task(self.begin())
        stopped = self.loop.create_task(self._stop.wait())
        try:
            await asyncio.wait((beginning, stopped), return_when=asyncio.FIRST_COMPLETED)
            if beginning.done():
                await beginning
                await stopped
        except RustRayError as error:
            logging.error("%s could not start: %s", self._role, error)
            self.failed = True
            self._answer(f"error {json.dumps((type(error).__name__, str(error)))}")
        except BaseException:
            logging.exception("%s failed", self._role)
            self.failed = True
            raise
        finally:
            self.stopping = True
            beginning.cancel()
            stopped.cancel()
            await self.end()

    async def _cancel_tasks(self) -> None:
        import asyncio

        for _ in range(CANCEL_ROUNDS):
            tasks = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def report_progress(self, text: str) -> None:
        """Let the starting program show a line. Call this before `report_ready`."""
        print("progress", json.dumps(text), flush=True)

    def report_ready(self) -> None:
        # The starting program removes the folder only after a failed start. From now on, this process removes it.
        self._keeps_folder = False
        self._answer("ready")

    def _answer(self, line: str) -> None:
        sys.stdout.write(line + "\n")
        try:
            sys.stdout.flush()
        except BrokenPipeError:
            pass  # the starting program has ended, but this process can continue
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, 1)
        os.close(null)

    def _on_signal(self, number: signal.Signals) -> None:
        if not self.stopping:
            reason = f"stopped by signal {number.name}"
            logging.info(reason)
            if self.has_own_driver():
                self._keeps_folder = True  # the driver reads the reason
                self.update_registry(end=reason)
        self.stop()

    def has_own_driver(self) -> bool:
        """Whether the driver that has started this process is connected. The driver reports how the process ended."""
        return False

    def _on_lifeline(self) -> None:
        if not os.read(LIFELINE, 512):
            self.loop.remove_reader(LIFELINE)
            self.stop()

    def update_registry(self, **changes: object) -> None:
        """Change the registry's entry of this process. If the disk is full, log this and continue."""
        try:
            registry.update(self.folder, **changes)
        except OSError as error:
            text = "cannot write to %s, so programs on this machine may not find this %s: %s"
            logging.error(text, self.folder, self._role, error)

    def stop(self) -> None:
        self.stopping = True
        self._stop.set()
