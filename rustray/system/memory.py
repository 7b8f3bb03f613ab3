"""Files without a name, which processes map to share memory. Such a file exists as long as a process has it open.

Linux has such files in memory (memfd). macOS does not, and its POSIX shared memory supports neither `pwrite` nor
private mappings. There, a file in the temporary folder is used. The system caches its pages in memory.
"""

from __future__ import annotations

import ctypes
import errno
import functools
import os
import sys

from rustray.system.files import allocate

_libc = ctypes.CDLL(None, use_errno=True)
_MFD_CLOEXEC = 1


def memory_file(name: str, size: int) -> int:
    """Create `size` bytes of shared memory and return their descriptor. Raises OSError.

    Linux shows `name` in the lists of a process's files and mappings.
    """
    folder = memory_folder()
    if folder is not None:
        return disk_file(folder, size)
    fd = _memfd_create(name)
    try:
        os.ftruncate(fd, size)
    except OSError:
        os.close(fd)
        raise
    return fd


def memory_folder() -> str | None:
    """Return the folder in which `memory_file` needs space, or None if it needs only memory."""
    if _has_memfd():
        return None
    import tempfile

    return tempfile.gettempdir()


@functools.cache
def _has_memfd() -> bool:
    if sys.platform != "linux" or not hasattr(_libc, "memfd_create"):  # glibc has it since 2.27
        return False
    try:
        os.close(_memfd_create("rustray"))
    except OSError as error:  # other errors, such as too many open files, are temporary
        return error.errno not in (errno.ENOSYS, errno.EPERM, errno.EACCES)
    return True


def _memfd_create(name: str) -> int:
    # The Pythons of conda-forge have no `os.memfd_create`, because they are built for an older C library.
    fd: int = _libc.memfd_create(name.encode(), _MFD_CLOEXEC)
    if fd < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return fd


def disk_file(folder: str, size: int) -> int:
    """Create a file of `size` bytes without a name, and return its descriptor. Raises OSError.

    All space is reserved now. So a full disk is an error here, and not a crash (SIGBUS) at a later write.
    """
    import tempfile

    with tempfile.TemporaryFile(buffering=0, prefix="rustray-", dir=folder) as file:
        try:
            allocate(file.fileno(), size)
        except OSError as error:
            raise OSError(error.errno, error.strerror, folder) from None
        return os.dup(file.fileno())


def send_range(source: int, offset: int, size: int, target: int, target_offset: int) -> None:
    """Let the system copy bytes between files. This needs half the processor time of reading and writing them.

    Raises OSError, also on all systems but Linux.
    """
    file = os.open(f"/proc/self/fd/{target}", os.O_WRONLY | os.O_CLOEXEC)  # has its own position
    try:
        os.lseek(file, target_offset, os.SEEK_SET)
        end = offset + size
        while offset < end:
            offset += os.sendfile(file, source, offset, end - offset)
    finally:
        os.close(file)
