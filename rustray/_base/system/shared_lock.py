"""A lock for a folder that several machines share, such as a home folder on a computing cluster.

`flock` is not enough there. On some file systems it excludes only the processes of one machine, and others refuse it.
But a rename is atomic on all of them. So the lock is the only file in the folder `PATH.holder`. Its name is its state:

    free                  nobody holds the lock
    MACHINE-RANDOM-N      a process holds the lock, and has renewed it N times

1. Each step renames this file, and fails if the file no longer has the expected name. So only one process wins a step.
   No step needs space, so the lock also works on a full disk.
2. The holder renews the lock every `RENEW_S`. If a name stays for `EXPIRY_S`, its holder counts as dead, and a waiting
   process takes the lock. Each process measures this time itself, so the clocks of the machines may differ.
3. The processes of one machine first take `flock` on `PATH`. So only one of them polls the file system. If that process
   finds the name of its own machine, the holder has died, and there is no need to wait.
4. A holder that was frozen for `EXPIRY_S` may have lost the lock. So it calls `confirm` before a final step.

This file uses only the standard library of Python 3.6, because `ssh.bootstrap` needs it before any installation.
"""

import contextlib
import errno
import fcntl
import hashlib
import math
import os
import shutil
import socket
import threading
import time
from typing import Optional

FREE = "free"
RENEW_S = 2.0
EXPIRY_S = 20.0
"""Other machines wait this long after a holder was killed. A holder on a busy machine may miss nine renewals."""
MIN_PAUSE_S = 0.002
MAX_PAUSE_S = 0.2
"""The pause between two attempts grows, because all users of a site share the servers of its file system."""


class LockLostError(OSError):
    """Another machine has taken the lock, because its holder did not renew it in time."""


class SharedLock:
    """An exclusive lock between processes, also on different machines. It is not reentrant.

    Entering waits for the lock. It raises TimeoutError if a living process still holds the lock after `timeout`
    seconds. Proving that a holder on another machine is alive or dead can take longer than `timeout`.
    """

    def __init__(self, path: "str | os.PathLike[str]", timeout: float = math.inf) -> None:
        self._path = os.fspath(path)
        self._folder = f"{self._path}.holder"
        self._timeout = timeout
        self._descriptor: Optional[int] = None
        self._holder = ""
        self._renewals = 0
        self._renaming = threading.Lock()
        self._is_released = threading.Event()

    def __enter__(self) -> "SharedLock":
        self.acquire()
        return self

    def __exit__(self, *_error: object) -> None:
        self.release()

    def acquire(self) -> None:
        deadline = time.monotonic() + self._timeout
        self._descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        try:
            machine = self._lock_this_machine(self._descriptor, deadline)
            self._holder = f"{machine}-{os.urandom(8).hex()}"
            self._take_file(machine, deadline)
            self._is_released = threading.Event()
            threading.Thread(
                target=self._renew_until, args=(self._is_released,), name="rustray-lock", daemon=True
            ).start()
        except BaseException:
            self.release()
            raise

    def confirm(self) -> None:
        """Renew the lock. Raises LockLostError if this process no longer holds it."""
        with self._renaming:
            if not self._rename(self._name, f"{self._holder}-{self._renewals + 1}"):
                raise LockLostError(f"another machine has taken over the lock {self._path}")
            self._renewals += 1

    def release(self) -> None:
        self._is_released.set()
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is None:
            return
        try:
            with self._renaming, contextlib.suppress(OSError):  # then the lock expires
                self._rename(self._name, FREE)
        finally:
            # A forked child may have a copy of the descriptor, so closing it is not enough.
            with contextlib.suppress(OSError):
                fcntl.flock(descriptor, fcntl.LOCK_UN)
            os.close(descriptor)

    @property
    def _name(self) -> str:
        return f"{self._holder}-{self._renewals}"

    def _lock_this_machine(self, descriptor: int, deadline: float) -> str:
        """Take `flock`. Return an id that is equal only for processes that this `flock` excludes."""
        flags = fcntl.LOCK_EX
        if deadline != math.inf:
            flags |= fcntl.LOCK_NB
        while True:
            try:
                fcntl.flock(descriptor, flags)
            except BlockingIOError:
                if time.monotonic() >= deadline:
                    raise self._timeout_error() from None
                time.sleep(MIN_PAUSE_S)
            except OSError:  # the file system has no `flock`, so each process counts as a machine
                return os.urandom(8).hex()
            else:
                return _machine_id(os.fstat(descriptor))

    def _take_file(self, machine: str, deadline: float) -> None:
        pause = MIN_PAUSE_S
        watched = ""
        unchanged_s = 0.0
        while not self._rename(FREE, self._name):
            present = self._present_name()
            if not present:
                self._create()
            elif present.startswith(machine) or (present == watched and unchanged_s >= EXPIRY_S):
                if self._rename(present, self._name):
                    return
            elif present not in (watched, FREE):
                # The second name proves that a holder is alive.
                if watched and time.monotonic() >= deadline:
                    raise self._timeout_error()
                watched = present
                unchanged_s = 0.0
            time.sleep(pause)
            # Only the pauses count. While the file system hangs, the holder cannot renew either.
            unchanged_s += pause
            pause = min(2 * pause, MAX_PAUSE_S)

    def _present_name(self) -> str:
        """Return the name of the file, or "" if there is none."""
        try:
            names = os.listdir(self._folder)
        except FileNotFoundError:
            return ""
        # File managers add hidden files to folders.
        return next((name for name in names if not name.startswith(".")), "")

    def _create(self) -> None:
        """Create the folder with its file in one step, unless it already contains a file."""
        new = f"{self._folder}-{os.urandom(8).hex()}"
        os.mkdir(new, 0o700)
        try:
            os.close(os.open(os.path.join(new, FREE), os.O_WRONLY | os.O_CREAT, 0o600))
            os.rename(new, self._folder)
        except OSError as error:
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):  # otherwise another machine was faster
                raise
        finally:
            shutil.rmtree(new, ignore_errors=True)

    def _rename(self, old: str, new: str) -> bool:
        """Return whether the file has got the new name."""
        target = os.path.join(self._folder, new)
        try:
            os.rename(os.path.join(self._folder, old), target)
        except FileNotFoundError:
            # If an answer gets lost, NFS repeats the request and then reports a failure.
            return os.path.exists(target)
        return True

    def _renew_until(self, is_released: threading.Event) -> None:
        while not is_released.wait(RENEW_S):
            with contextlib.suppress(OSError):  # the holder learns of a loss when it calls `confirm` itself
                self.confirm()

    def _timeout_error(self) -> TimeoutError:
        return TimeoutError(f"another process has held the lock {self._path} for {self._timeout:g} s")


def _machine_id(lock_file: os.stat_result) -> str:
    """Identify the running kernel and the locked file. Two mounts of one folder may have separate locks."""
    boot = ""
    with contextlib.suppress(OSError), open("/proc/sys/kernel/random/boot_id") as file:  # only on Linux
        boot = file.read()
    identity = (boot or socket.gethostname(), lock_file.st_dev, lock_file.st_ino)
    return hashlib.sha256(repr(identity).encode()).hexdigest()[:16]
