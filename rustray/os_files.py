"""Files and processes of the operating system: files with secrets, file locks, process ids, descriptor limits."""

from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import resource
import socket
import stat
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass


def module_path() -> list[str]:
    """Return the folders in `sys.path` as text. Programs may also add `pathlib.Path` objects, which Python ignores."""
    return [os.fsdecode(entry) for entry in sys.path if isinstance(entry, str | bytes | os.PathLike)]


# Files with secrets: tokens, keys and connection files. No other code writes such files.
#
# The folder must belong to this user, and no other user may write to it. Otherwise another user could replace the
# secret with a link or a readable file.
#
# A secret is written to a new file with the mode 0600, which then replaces the old file or link. So a program that has
# opened the old file cannot read the new secret, and no program reads an incomplete secret.


def write_private(path: str, content: str | bytes, fresh: bool = False) -> None:
    """Write a file that only this user can read. Replace an existing file, or raise FileExistsError if `fresh`.

    Raises PermissionError if other users can write to the folder, and OSError if the file cannot be written.
    """
    folder_path, name = os.path.split(path)
    folder = _open_own(folder_path)
    try:
        new = f".{name}.{os.urandom(8).hex()}"
        file = os.open(
            new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600, dir_fd=folder
        )
        try:
            with os.fdopen(file, "wb") as out:
                out.write(content.encode() if isinstance(content, str) else content)
            if fresh:
                os.link(new, name, src_dir_fd=folder, dst_dir_fd=folder, follow_symlinks=False)
            else:
                os.replace(new, name, src_dir_fd=folder, dst_dir_fd=folder)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(new, dir_fd=folder)
    finally:
        os.close(folder)


def check_private_folder(path: str) -> None:
    """Raise PermissionError if other users can write to a folder, or OSError if it does not exist."""
    os.close(_open_own(path))


def _open_own(path: str) -> int:
    """Open a folder and check it. The descriptor stays valid even if another user replaces the path."""
    folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    status = os.fstat(folder)
    if status.st_uid != os.geteuid() or stat.S_IMODE(status.st_mode) & 0o022:
        os.close(folder)
        raise PermissionError(
            f"{path} must belong to you and be writable for you only, because it contains secrets of your clusters. "
            f"Correct its owner and mode (chmod go-w {path}), or choose another folder"
        )
    return folder


def sync_folder(folder: str | os.PathLike[str]) -> None:
    """Make the names of the files in a folder durable."""
    file = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(file)
    finally:
        os.close(file)


def is_in_memory(path: str) -> bool:
    """Return whether the files of a folder are in memory (tmpfs). Always False on systems without /proc."""
    device = os.stat(path).st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    try:
        with open("/proc/self/mountinfo") as mounts:
            lines = [line.split() for line in mounts]
    except OSError:
        return False
    return any(line[2] == number and line[line.index("-") + 1] in ("tmpfs", "ramfs") for line in lines)


@contextlib.contextmanager
def locked(path: str, timeout: float) -> Iterator[None]:
    """Hold the lock of a file, which is created if necessary. The lock also ends with the process.

    Raises TimeoutError if another process holds the lock for `timeout` seconds, and OSError if the file is a link.
    """
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        deadline = time.monotonic() + timeout
        while True:
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{path} has been locked for {timeout:g} s") from None
            time.sleep(0.01)
        yield
    finally:
        os.close(fd)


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


# The limit of open files. A client needs two descriptors for each worker or actor that it calls, and a node needs
# several for each worker. The usual limit is 1024, but a process can raise it up to the hard limit, which is much
# higher.

MAX_OPEN_FILES = 1 << 16
"""The limit is not set higher, because some programs close every possible descriptor when they start a process."""


def raise_file_limit() -> None:
    """Raise the limit of open files for this process and its children."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def can_open_files() -> bool:
    """Return whether this process can open 16 more files now."""
    probes: list[int] = []
    try:
        for _ in range(16):
            probes.append(os.dup(2))
    except OSError:
        return False
    finally:
        for probe in probes:
            os.close(probe)
    return True
