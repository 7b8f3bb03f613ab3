"""Marks executed lines and branches in files that all processes map. `python -m tests.coverage` starts it in each.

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
    """In `folder`, the file "lines" has a byte for each line. `BranchTable` describes the file "jumps".

    "offsets" has the position of each source file in "lines", and the position of each function in "jumps".
    """
    try:
        with open(os.path.join(folder, "offsets"), "rb") as file:
            offsets, starts = marshal.loads(file.read())
        with open(os.path.join(folder, "lines"), "r+b") as file:
            lines = mmap.mmap(file.fileno(), 0)
        with open(os.path.join(folder, "jumps"), "r+b") as file:
            jumps = memoryview(mmap.mmap(file.fileno(), 0)).cast("I")
    except FileNotFoundError, PermissionError:
        return  # the measurement has ended, or a test runs this process as another user
    monitor(offsets, lines, starts, jumps)


def code_key(code):
    """Identify a function in all processes. The length excludes code that `python -O` has changed."""
    return code.co_filename, code.co_firstlineno, code.co_name, len(code.co_code)


def monitor(offsets, lines, starts, jumps):
    """Each line and branch reports only its first execution, so the program runs at its normal speed afterwards."""
    monitoring = sys.monitoring
    events = monitoring.events

    def on_start(code, _instruction):
        if code.co_filename in offsets:
            wanted = events.LINE
            if code_key(code) in starts:
                wanted |= events.BRANCH_LEFT | events.BRANCH_RIGHT
            monitoring.set_local_events(TOOL, code, wanted)
        return monitoring.DISABLE

    def on_line(code, line):
        lines[offsets[code.co_filename] + line] = 1
        return monitoring.DISABLE

    def on_left(code, instruction, destination):
        jumps[starts[code_key(code)] + instruction] = destination
        return monitoring.DISABLE

    def on_right(code, instruction, destination):
        jumps[starts[code_key(code)] + instruction + 1] = destination
        return monitoring.DISABLE

    monitoring.use_tool_id(TOOL, "tests.coverage")
    monitoring.register_callback(TOOL, events.PY_START, on_start)
    monitoring.register_callback(TOOL, events.LINE, on_line)
    monitoring.register_callback(TOOL, events.BRANCH_LEFT, on_left)
    monitoring.register_callback(TOOL, events.BRANCH_RIGHT, on_right)
    monitoring.set_events(TOOL, events.PY_START)
