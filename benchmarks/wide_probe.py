"""Lets the iterations of `wide_loops.py` sleep, and records their CPU times in a file that all processes share."""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import time

SLOTS = 1 << 15
FILE_VARIABLE = "WIDE_PROBE_FILE"
EARLY_ITERATIONS = 2


class ProcessRecord(ctypes.Structure):
    """`early_cpu_s` is the CPU time after `EARLY_ITERATIONS`. `owed_s` is the sleep that is still due."""

    _fields_ = (
        ("pid", ctypes.c_long),
        ("iterations", ctypes.c_long),
        ("slept_s", ctypes.c_double),
        ("owed_s", ctypes.c_double),
        ("cpu_s", ctypes.c_double),
        ("early_cpu_s", ctypes.c_double),
    )


class Records(ctypes.Structure):
    """`first_s` and `last_s` are the kernel's CPU times when the first worker began, and after the last iteration."""

    _fields_ = (
        ("kernel", ctypes.c_long),
        ("first_s", ctypes.c_double),
        ("last_s", ctypes.c_double),
        ("processes", ProcessRecord * SLOTS),
    )


@functools.cache
def open_records(path: str) -> Records:
    with open(path, "r+b") as file:
        return Records.from_buffer(mmap.mmap(file.fileno(), 0))


def cpu_s(pid: int) -> float:
    """Return the exact CPU time of a process, or 0 if it has ended. Linux derives the id of this clock from the pid."""
    try:
        return time.clock_gettime((~pid << 3) | 2)
    except OSError:
        return 0.0


def rest(seconds: float) -> None:
    """Sleep for the rest of an iteration. The plain loop only adds the time up."""
    records = open_records(os.environ[FILE_VARIABLE])
    pid = os.getpid()
    own = records.processes[pid % SLOTS]
    if pid != records.kernel:
        records.first_s = records.first_s or cpu_s(records.kernel)
        own.owed_s += seconds
        if own.owed_s > 0:  # a sleep that was too long shortens the next ones
            began = time.monotonic()
            time.sleep(own.owed_s)
            own.owed_s -= time.monotonic() - began
    own.pid = pid
    own.iterations += 1
    own.slept_s += seconds
    own.cpu_s = time.process_time()
    if own.iterations <= EARLY_ITERATIONS:
        own.early_cpu_s = own.cpu_s
    records.last_s = cpu_s(records.kernel)
