"""The identity, the name and the state of processes."""

from __future__ import annotations

import contextlib
import functools
import os
import socket
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Place:
    """A machine and a namespace of process ids. Process ids can only be compared within the same place."""

    host: str
    system: str  # "BOOT_ID PID_NAMESPACE". Containers on one machine share only the boot id.

    @property
    def machine(self) -> str:
        """The boot id, or else the name of the machine. It is the same in all containers of a machine."""
        return self.system.partition(" ")[0] or self.host

    def was_rebooted(self, here: Place) -> bool:
        """Return whether this is an earlier boot of the machine of `here`."""
        return self.host == here.host and self.machine != here.machine


@functools.cache
def this_place() -> Place:
    """Return the place of this process."""
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            system = f"{file.read().strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        system = ""  # some sandboxes do not have these files
    return Place(socket.gethostname(), system)


def create_time(pid: int) -> float | None:
    """Return the start of a process in seconds since the boot. None if it has ended or is a zombie."""
    try:
        with open(f"/proc/{pid}/stat") as file:
            fields = file.read().rpartition(")")[2].split()
    except OSError:
        return None
    if fields[0] in "ZX":
        return None
    return int(fields[19]) / os.sysconf("SC_CLK_TCK")


def set_process_name(name: str) -> None:
    """Set the name that `ps -o comm` and `top` show, of up to 15 characters."""
    with contextlib.suppress(OSError), open("/proc/self/comm", "w") as file:  # /proc can be read-only
        file.write(name)


@functools.cache
def _title_place(_pid: int) -> tuple[int, int]:
    """Return the address and the size of this process's command line in memory."""
    with open("/proc/self/stat", "rb") as file:
        fields = file.read().rpartition(b")")[2].split()
    return int(fields[45]), int(fields[46]) - int(fields[45])


def set_process_title(title: str) -> None:
    """Replace the command line that `ps` shows, up to its present length. This only works on Linux."""
    import ctypes

    try:
        address, size = _title_place(os.getpid())
    except (OSError, IndexError):
        return
    if address and size > 0:
        ctypes.memmove(address, title.encode(errors="replace")[: size - 1].ljust(size, b"\0"), size)
