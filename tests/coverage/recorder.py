"""Marks the executed lines of RustRay in a file that all processes map. `python -m tests.coverage` starts it in each.

coverage.py saves its data when a process ends. But nodes end workers with SIGKILL, and tests kill heads and nodes.
A write to a shared mapping is never lost, and the mapping continues to work after a fork.

This code runs before any program, so it must import as little as possible.
"""

import marshal
import mmap
import os
import sys

TOOL = 4
"""An id for sys.monitoring that debuggers, profilers and coverage.py do not use."""


def start(folder):
    """In `folder`, the file "lines" has a byte for each line. "offsets" has the first byte of each source file."""
    try:
        with open(os.path.join(folder, "offsets"), "rb") as file:
            offsets = marshal.load(file)
        with open(os.path.join(folder, "lines"), "r+b") as file:
            lines = mmap.mmap(file.fileno(), 0)
    except (FileNotFoundError, PermissionError):
        return  # the measurement has ended, or a test runs this process as another user
    if hasattr(sys, "monitoring"):
        monitor(offsets, lines)
    else:
        trace(offsets, lines)


def monitor(offsets, lines):
    """Each line reports only its first execution, so the program runs at its normal speed afterwards."""
    monitoring = sys.monitoring

    def on_start(code, _instruction):
        if code.co_filename in offsets:
            monitoring.set_local_events(TOOL, code, monitoring.events.LINE)
        return monitoring.DISABLE

    def on_line(code, line):
        lines[offsets[code.co_filename] + line] = 1
        return monitoring.DISABLE

    monitoring.use_tool_id(TOOL, "tests.coverage")
    monitoring.register_callback(TOOL, monitoring.events.PY_START, on_start)
    monitoring.register_callback(TOOL, monitoring.events.LINE, on_line)
    monitoring.set_events(TOOL, monitoring.events.PY_START)


def trace(offsets, lines):
    """The slower way for Python 3.11, which has no sys.monitoring."""
    import threading

    def on_call(frame, _event, _argument):
        return on_line if frame.f_code.co_filename in offsets else None

    def on_line(frame, event, _argument):
        if event == "line":
            lines[offsets[frame.f_code.co_filename] + frame.f_lineno] = 1
        return on_line

    threading.settrace(on_call)
    sys.settrace(on_call)
