"""Records the files that the elements of a map read, list and write. It uses Python's audit events in workers.

1. A file gets its stamp before it is opened. So a change during the element causes a miss later.
2. An element may load a file into the worker's copy of the variables. Such files count for all later elements.
3. Compiled code and other programs raise no events. On Linux, the number of bytes that the process has read shows
   whether the opened files explain all reads. `judge` decides what follows from this.
4. An event of any thread counts for all running elements of the process, because an element may start threads.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, NamedTuple

from rustray._base.system.files import is_virtual, read_counter
from rustray._pickling.integrations.links import READ_LINK, audit_links
from rustray._runtime.cache.paths import EXISTS, FINE_TICK_S, LINK, READ, TREE, WRITTEN, Paths, Stamps

PROGRAM = "unseen", "a program"
BYTES = "unseen", "bytes"
"""These entries stand for reads that nobody has seen: of a started program, and of this process."""
MAX_INHERITED = 1000
_SLACK = 64
"""The threads of a worker wake each other with a few bytes."""
_STARTS = frozenset({"os.exec", "os.fork", "os.forkpty", "os.posix_spawn", "os.system", "subprocess.Popen"})
_EVENTS = _STARTS | {
    READ_LINK,
    "open",
    "os.listdir",
    "os.mkdir",
    "os.rename",
    "os.scandir",
    "sqlite3.connect",
}
_STANDARD = os.path.dirname(os.__file__) + os.sep
_READERS_OF_CODE = frozenset({"importlib", "linecache", "rustray", "tokenize", "zipimport"})
# The event of SQLite shows only the first file of a connection, and not those of ATTACH.
_INDIRECT = frozenset({"concurrent", "ctypes", "dbm", "importlib", "multiprocessing", "shelve", "sqlite3"})
_SEEN = sys.stdlib_module_names - _INDIRECT | {"numpy", "PIL"}
"""These libraries open all files with Python."""
_COUNTED = _SEEN | {"concurrent", "matplotlib", "pandas", "scipy", "sklearn", "xarray", "zarr"}
"""If these libraries open a file in another way, the number of read bytes shows it."""
_HIDDEN = frozenset(
    {"ctypes", "duckdb", "joblib", "lmdb", "multiprocessing", "polars", "pyarrow", "rustray", "safetensors"}
)
"""These libraries may map files into memory, or let other processes read them. No counter shows that."""

_observers: list[Observer] = []


class Reads(NamedTuple):
    """What the elements of a batch have done with files.

    Attributes
    ----------
    since
        A file that has not changed since this time is as all elements have seen it.
    common
        Counts for all elements. own: by the position in the batch.
    is_cumulative
        Whether the reads of an element also count for the later ones.
    """

    since: float
    common: Stamps
    own: dict[int, Stamps]
    is_cumulative: bool


def inherit(earlier: Stamps, stamps: Stamps) -> Stamps:
    """Add the reads of an element to those that count for later elements. The first stamp of a file stays."""
    merged = {entry: stamp for entry, stamp in stamps.items() if entry[0] != WRITTEN} | earlier
    if len(merged) > MAX_INHERITED:
        return {
            (READ, ""): f"earlier elements may have loaded more than {MAX_INHERITED:,} files into variables"
        }
    return merged


def judge(stamps: Stamps, libraries: set[str]) -> tuple[bool, bool]:
    """Remove the marks of unseen reads. Return `Evidence.is_seen`, and whether folders count with their files."""
    has_program = stamps.pop(PROGRAM, None) is not None
    has_bytes = stamps.pop(BYTES, None) is not None and not libraries <= _SEEN
    is_seen = not (has_program or has_bytes or libraries & _HIDDEN)
    return is_seen, not (is_seen and libraries <= _COUNTED)


class Observer:
    """Observes one copy of the variables of a map. `is_copy` is described at `Paths`.

    With `waits`, it lets the clock of files move on. Then even a file that was written just now counts as older.
    """

    def __init__(self, is_copy: bool, waits: bool) -> None:
        _install()
        self._paths = Paths("", is_copy)
        if waits:
            time.sleep(FINE_TICK_S)
        self._since = time.time() - FINE_TICK_S
        self._loaded: Stamps = {}
        self._perhaps_loaded: Stamps = {}
        self._depended_on: list[Stamps] = []
        self.is_muted = False

    @contextlib.contextmanager
    def observing(self, position: Callable[[], int], instead_of: Observer | None = None) -> Iterator[None]:
        """Observe a batch. `position` gives the element that runs. The other observer only counts bytes meanwhile."""
        self.thread = threading.get_ident()
        self._position = position
        self._own: dict[int, Stamps] = {}
        self._created: set[tuple[int, str]] = set()
        self.expected = _bytes_read()
        _observers.append(self)
        if instead_of is not None:
            instead_of.is_muted = True
        try:
            yield
        finally:
            _observers.remove(self)
            if instead_of is not None:
                instead_of.is_muted = False

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """Observe the loading of variables."""
        with self.observing(int):
            yield
        self._loaded = inherit(self._loaded, self._own.get(0, {}))

    def depend_on(self, files: Stamps) -> None:
        """Let the files of a value from `per_worker` count from now on. An element may keep the value in a variable."""
        if files not in self._depended_on:
            self._depended_on.append(files)
            # This observer may have other stamps for the same files. So it takes its own, and then checks the others.
            stamps = {entry: self._paths.stamp(entry).value for entry in files}
            if not are_unchanged(files):
                stamps[READ, ""] = "a file of per_worker has changed during the run"
            self._loaded = stamps | self._loaded

    def end_group(self, positions: range, reason: str) -> None:
        """One call has computed these elements, so all have the files of the first. With a `reason`, none is saved."""
        stamps = self._own.get(positions.start, {})
        if reason:
            stamps[READ, ""] = reason
        if stamps:
            self._own |= dict.fromkeys(positions, stamps)

    def reads(self) -> Reads:
        """Return the reads so far. Another thread may call it while an element runs."""
        common = self._perhaps_loaded | self._loaded
        read = _bytes_read()
        if not read or abs(read - self.expected) > _SLACK:
            common[BYTES] = b""
        own = {
            # A temporary file is not a result.
            position: {
                entry: stamp
                for entry, stamp in stamps.copy().items()
                if entry[0] != WRITTEN or self._paths.stamp(entry).value
            }
            for position, stamps in self._own.copy().items()
        }
        return Reads(self._since, common, own, is_cumulative=True)

    def end_batch(self, has_changed: Callable[[], bool | None]) -> Reads:
        """Return the reads of the batch, while it is still observed.

        `has_changed` tells whether the variables have changed since its last answer. None means that it is unknown.
        """
        reads = self.reads()
        new: Stamps = {BYTES: b""} if BYTES in reads.common else {}
        new = functools.reduce(inherit, reads.own.values(), new | self._perhaps_loaded)
        changed = has_changed() if new else False
        self._perhaps_loaded = new if changed is None else {}
        if changed:
            self._loaded = inherit(self._loaded, new)
        return reads._replace(is_cumulative=changed is not False)

    def add(self, event: str, args: tuple[Any, ...]) -> None:
        if event in _STARTS:
            self._own.setdefault(self._position(), {})[PROGRAM] = b""
        elif event == "open":
            flags = args[2]
            is_new = bool(flags & (os.O_TRUNC | os.O_EXCL))
            if flags & os.O_ACCMODE != os.O_WRONLY and not is_new:
                # The event does not show `dir_fd`. So with the descriptor of a folder, any file in it may be read.
                is_folder = flags & os.O_ACCMODE == os.O_RDONLY and os.path.isdir(args[0])
                self._add(TREE if is_folder else READ, args[0])
            if flags & os.O_ACCMODE != os.O_RDONLY:
                # `tempfile` opens a file under the name of its folder.
                self._add(WRITTEN, args[0], is_new and not os.path.isdir(args[0]))
        elif event == READ_LINK:
            self._add(LINK, args[0])
        elif event == "os.mkdir":
            self._add(WRITTEN, args[0], is_new=not os.path.exists(args[0]))
        elif event == "os.rename":
            self._add(WRITTEN, args[1], is_new=True)
        elif event == "sqlite3.connect":
            self._add(READ, os.fsdecode(args[0]).removeprefix("file:").partition("?")[0])
        else:
            self._add(READ, args[0] or ".")

    def _add(self, use: str, name: Any, is_new: bool = False) -> None:
        if isinstance(name, int):  # the descriptor of a file that is open already
            return
        whole = os.fsdecode(name)
        if not os.path.isabs(whole):
            whole = os.path.join(os.getcwd(), whole)
        if is_virtual(whole) or _is_installed(whole):
            return
        position = self._position()
        path = self._paths.short(whole)
        stamps = self._own.setdefault(position, {})
        if is_new:
            self._created.add((position, path))
        if use == WRITTEN:
            stamps[use, path] = EXISTS
        elif (use, path) not in stamps and (position, path) not in self._created:
            stamp = self._paths.stamp((use, path))
            # Two writes within one tick of the clock get the same time.
            left = stamp.changed + FINE_TICK_S - time.time()
            if 0 < left <= FINE_TICK_S:
                time.sleep(left)
            stamps[use, path] = stamp.value if left <= FINE_TICK_S else f"{path} has changed only just now"


def observer_of_thread() -> Observer | None:
    """Return the observer of the batch or the loading that this thread runs."""
    return next((one for one in _observers[::-1] if one.thread == threading.get_ident()), None)


def depend_on(files: Stamps) -> None:
    """Call `Observer.depend_on`. A thread without an observer may work for any running element."""
    own = observer_of_thread()
    for observer in [own] if own else _observers.copy():
        observer.depend_on(files)


def are_unchanged(files: Stamps) -> bool:
    paths = Paths("", is_copy=False)
    return all(paths.stamp(entry).value == files[entry] for entry in files.keys() - {PROGRAM, BYTES})


@functools.cache
def _install() -> None:
    """A hook cannot be removed, and it slows some libraries down. So only a map or a loading installs it."""
    sys.addaudithook(_on_event)
    audit_links()


def _on_event(event: str, args: tuple[Any, ...]) -> None:
    if event not in _EVENTS or not _observers:
        return
    size = 0
    if event == "open" and not isinstance(args[0], int) and args[2] & os.O_ACCMODE == os.O_RDONLY:
        with contextlib.suppress(OSError, TypeError, ValueError):
            size = os.stat(args[0]).st_size
    caller = sys._getframe().f_back
    is_ignored = _reads_code(caller.f_back if caller and event == READ_LINK else caller)
    for observer in _observers.copy():
        observer.expected += size
        if not (is_ignored or observer.is_muted):
            # The call itself raises the right error for a wrong argument.
            with contextlib.suppress(OSError, TypeError, ValueError):
                observer.add(event, args)


def _reads_code(frame: FrameType | None) -> bool:
    """Return whether the event comes from RustRay, from the search for code, or from the import of a library."""
    module = str(frame and frame.f_globals.get("__name__"))
    if module.partition(".")[0] in _READERS_OF_CODE and not module.startswith(
        "rustray._pickling.integrations."
    ):
        return not module.startswith("importlib.resources") and not _is_data_of_package(frame)
    while frame is not None and frame.f_code.co_name != "<module>":
        frame = frame.f_back
    if frame is None or frame.f_back is None:
        return False
    is_import = frame.f_back.f_code.co_name == "_call_with_frames_removed"
    return is_import and _is_installed(frame.f_code.co_filename)


def _is_data_of_package(frame: FrameType | None) -> bool:
    """`pkgutil.get_data` and `linecache.getline` read data with the functions that otherwise read code."""
    for _ in range(4):
        if frame is None or frame.f_globals.get("__name__") == "pkgutil":
            return frame is not None
        if frame.f_globals.get("__name__") == "linecache":
            return not str(frame.f_locals.get("filename")).endswith((".py", ">"))
        frame = frame.f_back
    return False


def _is_installed(path: str) -> bool:
    return path.startswith(_STANDARD) or "/site-packages/" in path or "/dist-packages/" in path


def _bytes_read() -> int:
    """Return how many bytes this process has read, or 0 if it is unknown. It includes this very read."""
    total, own = read_counter()
    for observer in _observers:
        observer.expected += own
    return total
