"""Files with secrets, file locks, durable writes, and space on a disk."""

import contextlib
import errno
import fcntl
import functools
import math
import os
import stat
import struct
import sys
import time
from collections.abc import Iterator
from io import FileIO
from typing import NamedTuple

from rustray._base import patches
from rustray._base.system import interrupts


def module_path() -> list[str]:
    """Return the folders in `sys.path` as text. Programs may also add `pathlib.Path` objects, which Python ignores."""
    return [os.fsdecode(entry) for entry in sys.path if isinstance(entry, str | bytes | os.PathLike)]


def is_virtual(path: str) -> bool:
    """Return whether a path is a device, or a view into the system."""
    return f"{path}/".startswith(("/proc/", "/sys/", "/dev/")) and not path.startswith("/dev/shm/")


class IoCounters(NamedTuple):
    read: int
    written: int


_uncounted_bytes = 0


def read_system_file(path: str | os.PathLike[str]) -> bytes:
    """Return a short file of /proc or /sys. Nodes do this all night, and `open` takes several times as long."""
    fd = os.open(path, os.O_RDONLY)
    try:
        return b"".join(iter(lambda: os.read(fd, 16384), b""))
    finally:
        os.close(fd)


def read_end(path: str, size: int) -> str:
    """Return the last `size` bytes of a log as text, or "" if the file cannot be read."""
    try:
        with open(path, "rb") as file:
            file.seek(max(0, os.path.getsize(path) - size))
            return file.read().decode(errors="replace")
    except OSError:
        return ""


def uncount(size: int) -> None:
    """Hide bytes that were read from `io_counters`, because they are no data of a task."""
    global _uncounted_bytes
    _uncounted_bytes += size


def uncounted_read(fd: int, size: int, offset: int) -> bytes:
    """Do the same as `os.pread`, but hide the bytes from `io_counters`."""
    data = os.pread(fd, size, offset)
    uncount(len(data))
    return data


def io_counters() -> IoCounters | None:
    """Return the bytes of all calls of `read` and `write` in this process, or None on systems without /proc."""
    try:
        text = read_system_file("/proc/self/io")
    except OSError:
        return None
    counters = _counters_in(text)
    read = counters.read - _uncounted_bytes
    uncount(len(text))
    return counters._replace(read=read)


def bytes_read_by(native_id: int | None) -> int:
    """Return the bytes of all calls of `read` in a running thread. 0 if they are unknown."""
    try:
        return _counters_in(read_system_file(f"/proc/self/task/{native_id}/io")).read
    except OSError:
        return 0


def _counters_in(text: bytes) -> IoCounters:
    words = text.split()
    return IoCounters(read=int(words[1]), written=int(words[3]))  # "rchar" and "wchar" in proc_pid_io(5)


_tcp_sockets: dict[str, str] = {}
"""The last connection that was found, by its link in /proc. Listing all connections takes milliseconds."""


def has_open_stream() -> bool:
    """Return whether this process has a TCP connection or an open font. It needs /proc."""
    global _tcp_sockets
    with contextlib.suppress(OSError):
        if any(os.readlink(link) == target for link, target in _tcp_sockets.items()):
            return True
    targets = {}
    for descriptor in os.listdir("/proc/self/fd"):
        link = f"/proc/self/fd/{descriptor}"
        with contextlib.suppress(OSError):
            targets[os.readlink(link)] = link
    for protocol in "tcp", "tcp6":
        with contextlib.suppress(OSError), open(f"/proc/self/net/{protocol}") as connections:
            for line in connections:
                if (target := f"socket:[{line.split()[9]}]") in targets:
                    _tcp_sockets = {targets[target]: target}
                    return True
    return any(target.endswith((".otf", ".ttf")) for target in targets)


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
        file = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600, dir_fd=folder)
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
    folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    status = os.fstat(folder)
    if status.st_uid != os.geteuid() or stat.S_IMODE(status.st_mode) & 0o022:
        os.close(folder)
        raise PermissionError(
            f"{path} must belong to you and be writable for you only, because it contains secrets of your clusters. "
            f"Correct its owner and mode (chmod go-w {path}), or choose another folder"
        )
    return folder


_UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY)
"""How file systems refuse an operation that they do not have."""


def sync_file(fd: int, data_only: bool = False) -> None:
    """Make the content of a file survive a loss of power. With `data_only`, its time stamps may be lost."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)  # here, fsync leaves the data in the cache of the drive
        except OSError as error:
            if error.errno not in _UNSUPPORTED:
                raise
            os.fsync(fd)  # network file systems have nothing stronger
    elif data_only:
        os.fdatasync(fd)
    else:
        os.fsync(fd)


def sync_folder(folder: str | os.PathLike[str]) -> None:
    """Make the names of the files in a folder durable."""
    file = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(file)
    finally:
        os.close(file)


_F_PREALLOCATE = 42
_F_ALLOCATEALL = 4
_F_PEOFPOSMODE = 3
"""From sys/fcntl.h of macOS."""


def allocate(fd: int, size: int) -> None:
    """Extend a file without holes to `size` bytes, and reserve their space. Raises OSError if the disk is full."""
    start = os.fstat(fd).st_size
    try:
        if sys.platform != "darwin":
            os.posix_fallocate(fd, 0, size)
        elif start < size:
            request = struct.pack("Iiqqq", _F_ALLOCATEALL, _F_PEOFPOSMODE, 0, size - start, 0)  # fstore_t
            fcntl.fcntl(fd, _F_PREALLOCATE, request)
            os.ftruncate(fd, size)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        zeros = memoryview(bytes(1 << 20))
        while start < size:
            start += os.pwrite(fd, zeros[: size - start], start)


_MAX_VIEWS = 1024
_MAX_WRITE = 1 << 30
"""The limits for one call of pwritev. macOS refuses 2 GiB or more."""


def write_at(fd: int, offset: int, views: list[memoryview]) -> None:
    """Write views of bytes to a file, one after the other. This empties `views`."""
    while views:
        batch = views[:_MAX_VIEWS]
        if sum(map(len, batch)) > _MAX_WRITE:
            batch = [batch[0][:_MAX_WRITE]]
        written = os.pwritev(fd, batch, offset)
        offset += written
        while views and written >= len(views[0]):
            written -= len(views.pop(0))
        if written:
            views[0] = views[0][written:]


def path_of(fd: int) -> str:
    """Return the path of an open file."""
    if sys.platform == "darwin":
        return os.fsdecode(fcntl.fcntl(fd, fcntl.F_GETPATH, bytes(1024)).partition(b"\0")[0])
    return os.readlink(f"/proc/self/fd/{fd}")


def open_file_of(pid: int, fd: int, inode: int) -> FileIO:
    """Open a file that another process has open, for reading. It needs Linux. Raises OSError if that has closed it."""
    path = f"/proc/{pid}/fd/{fd}"
    if os.stat(path).st_ino != inode:
        raise FileNotFoundError(path)
    return FileIO(path)


class _Mount(NamedTuple):
    device: int
    kind: str
    options: set[str]


def _mounts() -> list[_Mount]:
    try:
        with open("/proc/self/mountinfo", errors="replace") as mounts:
            lines = [line.split() for line in mounts]
    except OSError:
        return []
    return [
        _Mount(os.makedev(*map(int, line[2].split(":"))), line[line.index("-") + 1], set(line[5].split(",")))
        for line in lines
    ]


def is_in_memory(path: str) -> bool:
    """Return whether the files of a folder are in memory (tmpfs). Always False on systems without /proc."""
    device = os.stat(path).st_dev
    return any(mount.device == device and mount.kind in ("tmpfs", "ramfs") for mount in _mounts())


@functools.cache
def local_devices() -> frozenset[int]:
    """Return file systems that never wait for a network. The set is empty on systems without /proc."""
    return frozenset(mount.device for mount in _mounts() if mount.kind in ("ext4", "tmpfs", "xfs"))


@functools.cache
def devices_with_access_times() -> frozenset[int]:
    """Return the local file systems on which the first read after a change always sets the file's access time."""
    return local_devices() - {mount.device for mount in _mounts() if mount.options & {"noatime", "ro"}}


@contextlib.contextmanager
def file_lock(path: str | os.PathLike[str], timeout: float = math.inf) -> Iterator[None]:
    """Hold the lock of a file during a block. See `take_lock`."""
    fd = take_lock(path, timeout)
    try:
        yield
    finally:
        os.close(fd)


def take_lock(path: str | os.PathLike[str], timeout: float = math.inf) -> int:
    """Lock a file, which is created if necessary. The lock ends with the returned descriptor, or with the process.

    Raises TimeoutError if another process holds the lock for `timeout` seconds, and OSError if the file is a link.
    """
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    operation = fcntl.LOCK_EX
    if timeout != math.inf:
        operation |= fcntl.LOCK_NB
    deadline = time.monotonic() + timeout
    try:
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(fd, operation)
                return fd
            if time.monotonic() >= deadline:
                raise TimeoutError(f"{path} has been locked for {timeout:g} s")
            interrupts.sleep(0.01)
    except BaseException:
        os.close(fd)
        raise


def unbuffer_c_output() -> None:
    """Let C and Fortran write their standard output at once. Otherwise they collect it, because it is a file."""
    import ctypes

    # The mode 2 is _IONBF.
    libc = ctypes.CDLL(None)
    unbuffered = 2
    libc.setvbuf(
        ctypes.c_void_p.in_dll(libc, "stdout" if hasattr(libc, "stdout") else "__stdoutp"),
        None,
        unbuffered,
        0,
    )
    if "GFORTRAN_UNBUFFERED_PRECONNECTED" not in os.environ:
        patches.set_item("os.environ", os.environ, "GFORTRAN_UNBUFFERED_PRECONNECTED", "y")


def file_version(path: str | bytes) -> object:
    """Return a value that changes when a file or the list of a folder changes. None if the path does not exist."""
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size, status.st_ino


def open_files() -> set[tuple[int, int]]:
    """Return the descriptor and the inode of each open regular file. Files without a name do not count."""
    files = set()
    try:
        descriptors = os.listdir("/dev/fd")
    except OSError:  # no descriptor is free, or a sandbox hides the list
        descriptors = []
    for fd in map(int, descriptors):
        try:
            status = os.fstat(fd)
        except OSError:  # it was just closed
            continue
        if status.st_nlink and stat.S_ISREG(status.st_mode):
            files.add((fd, status.st_ino))
    return files


def count_descriptors() -> int:
    """Return a number that grows with each open descriptor. This is much faster than `open_files`."""
    try:
        # Since Linux 6.2, the size of this folder is the number of its entries.
        return (sys.platform == "linux" and os.stat("/proc/self/fd").st_size) or len(os.listdir("/dev/fd"))
    except OSError:
        return 0


def is_writable(fd: int) -> bool:
    with contextlib.suppress(OSError):  # it was just closed
        return bool(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE)
    return False


def is_open_for_writing(path: str) -> bool:
    """Return whether this process has a descriptor that can write to the file."""
    with contextlib.suppress(FileNotFoundError):
        status = os.stat(path)
        for fd in map(int, os.listdir("/dev/fd")):
            with contextlib.suppress(OSError):  # it was just closed
                if os.path.samestat(os.fstat(fd), status) and is_writable(fd):
                    return True
    return False
