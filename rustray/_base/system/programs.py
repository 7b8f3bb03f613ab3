"""Finds and ends the programs that a task has started, as Ctrl-C does in a terminal.

They are in the process group of the worker, and younger than the end of the previous task. In an actor, they are
younger than the start of the call. These processes are left alone: a process with its own group or session, a process
under `nohup`, and the children of an older process.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import time
from typing import TYPE_CHECKING

from rustray._base.system.children import TRACKER_COMMAND
from rustray._base.system.files import uncounted_read
from rustray._base.system.processes import all_pids, create_time, has_proc, stat_fields

if TYPE_CHECKING:
    from psutil import Process

START_S = 0.0001
"""Code that has run for a shorter time cannot have started a program."""
END_S = 0.5
"""Seconds that a program has for its end after SIGINT."""


class Programs:
    """The programs that this process has started since the last `mark`."""

    def __init__(self) -> None:
        self._interrupted: list[Process] = []
        self.mark()

    def mark(self) -> None:
        """Leave all existing processes alone. Linux records starts in steps of 10 ms, so also note the newest pid."""
        self._marked_at = time.perf_counter()
        self._since = time.clock_gettime(time.CLOCK_BOOTTIME) if has_proc() else time.time()
        try:
            self._newest = uncounted_read(_open_load(), 128, 0)
        except OSError:
            self._newest = b""

    def renew_mark(self) -> None:
        """Call `mark`, unless no program can have started since the last call."""
        if time.perf_counter() - self._marked_at > START_S:
            self.mark()

    def _is_new(self, process: Process) -> bool:
        if not has_proc():
            return bool(process.create_time() > self._since)
        start = create_time(process.pid) or 0.0
        newest = self._newest.split()
        is_close = start + 1 / os.sysconf("SC_CLK_TCK") > self._since
        return start > self._since or (is_close and bool(newest) and process.pid > int(newest[-1]) > 0)

    def find(self) -> list[Process]:
        """Return the programs that `interrupt` has not received yet."""
        family = family_of(os.getpid())
        spared = set()
        for process in family:
            with contextlib.suppress(Exception):  # it has ended. psutil is not imported here
                if not self._is_new(process) or _outlives(process):
                    spared |= {process, *process.children(recursive=True)}
        if spared:  # one of them may have started a process whose parent has ended
            family = family_of(os.getpid(), with_orphans=False)
        return [process for process in family if process not in spared and process not in self._interrupted]

    def interrupt(self, programs: list[Process]) -> None:
        self._interrupted += programs
        send_signal(programs, signal.SIGINT)

    def end(self) -> None:
        """Interrupt the programs, and kill them if they do not end."""
        self.interrupt(self.find())
        deadline = time.monotonic() + END_S
        while any(create_time(process.pid) for process in self._interrupted) and time.monotonic() < deadline:
            time.sleep(0.005)
        if self._interrupted:
            send_signal([*self._interrupted, *self.find()], signal.SIGKILL)
        self._interrupted = []


@functools.cache
def _open_load() -> int:
    return os.open("/proc/loadavg", os.O_RDONLY) if has_proc() else -1


def family_of(worker: int, with_orphans: bool = True) -> list[Process]:
    """Return the descendants of a worker that are in its process group. If it leads the group, all members are."""
    group = os.getpgid(worker)
    members = []
    for pid in _candidates(worker, with_orphans and group == worker):
        with contextlib.suppress(OSError):
            if pid != worker and os.getpgid(pid) == group and create_time(pid) is not None:
                members.append(pid)
    if not members:
        return []
    import psutil

    family = []
    for pid in members:
        with contextlib.suppress(psutil.Error):
            family.append(psutil.Process(pid))
    return family


def _candidates(worker: int, are_all: bool) -> list[int]:
    if are_all and has_proc():  # the usual case needs no psutil, whose import would delay the interrupt
        return all_pids()
    import psutil

    return (
        psutil.pids() if are_all else [child.pid for child in psutil.Process(worker).children(recursive=True)]
    )


def kill_family(leader: int) -> None:
    """Kill a process that leads a process group, and the members of this group.

    The helper of `multiprocessing` stays. It removes the semaphores of the others from /dev/shm, and then ends.
    """
    family = family_of(leader)
    os.kill(leader, signal.SIGKILL)  # first, so that it cannot replace the others
    for process in family:
        with contextlib.suppress(Exception):  # it has ended. psutil is not imported here
            if not _is_resource_tracker(process):
                process.kill()


def _is_resource_tracker(process: Process) -> bool:
    return any(TRACKER_COMMAND in argument for argument in process.cmdline())


def _outlives(process: Process) -> bool:
    """Return whether `nohup` has started a process, or whether it is the shared helper of `multiprocessing`."""
    if _is_resource_tracker(process):
        return True
    if not has_proc() or signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        return False
    return bool(int(stat_fields(process.pid)[30]) >> (signal.SIGHUP - 1) & 1)


def send_signal(processes: list[Process], number: int) -> None:
    for process in processes:
        with contextlib.suppress(Exception):  # it has ended, or it belongs to another user
            process.send_signal(number)  # psutil checks that no other process has got the pid
