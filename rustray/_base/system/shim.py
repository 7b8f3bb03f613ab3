"""The parent of a process that `orphans` starts: `python shim.py DESCRIPTOR COMMAND...`.

The descriptor is a socket. This program sends a line with the pid of the command, and waits for one byte as the
confirmation. Later it sends the exit status. If the command cannot be run, it sends only the negative error number.

This program imports nothing from RustRay, so that it starts quickly.
"""

import contextlib
import os
import signal
import subprocess
import sys


def main(report: int, command: list[str]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # a kernel ignores it between two cells
    if os.fork():
        os._exit(0)
    try:
        process = subprocess.Popen(command, start_new_session=True)
    except OSError as error:
        os.write(report, b"-%d\n" % (error.errno or 0))
        return
    # A pipe reports its end only when all processes have closed it.
    null = os.open(os.devnull, os.O_RDWR)
    for stream in (0, 1, 2):
        os.dup2(null, stream)
    is_confirmed = False
    with contextlib.suppress(ConnectionError):
        os.write(report, b"%d\n" % process.pid)
        is_confirmed = bool(os.read(report, 1))
    if not is_confirmed:
        process.kill()  # the start was interrupted, so no program knows this process
    status = process.wait()
    with contextlib.suppress(ConnectionError):  # the starting program has ended
        os.write(report, b"%d\n" % status)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
