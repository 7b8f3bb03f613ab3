"""Observes the files that a map's elements use in a worker. Their stamps (file signatures) return with the results.

A worker has one `Observer` for each map, and one `BatchFiles` for each batch, which ends with a `FileReport`. Each
thread or coroutine that runs elements has an `Observation`, which passes the events to the element's `ElementFiles`.

An element may load a file into a variable, a memoised function or a `per_worker` value. Later elements then use the
content without opening the file. Such a file is *kept*, and counts for all elements of the run. To find kept files, the
observer searches these places for changes after a batch has read files.
"""

import contextlib
import os
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from itertools import islice
from types import CodeType, FrameType
from typing import NamedTuple

from rustray._base.system.files import bytes_read_by, has_open_stream, io_counters, is_virtual
from rustray._client.clock import SLOW_SHARE
from rustray._client.reactor import THREAD_NAME
from rustray._fingerprints.files import events
from rustray._fingerprints.files.appended import is_log_handler
from rustray._fingerprints.files.element_files import ElementFiles, FileWrites, is_of_user
from rustray._fingerprints.files.hidden_reads import named_files
from rustray._fingerprints.files.holders import Holder, Memo
from rustray._fingerprints.files.stamps import FINE_TICK_S, FOLDER, UNKNOWN, WRITES, Paths, Stamps, Use
from rustray._fingerprints.files.unfinished import Folders, UnfinishedFiles

QUICK_S = 0.05
"""A search for kept files that is faster than this follows each batch. Slower ones take at most 5 % of the time."""
_REPEATED = 200
"""A report repeats this many kept files from earlier reports, because the report of a task that is retried is lost."""
_WRITE_SLACK = 64
"""This many written bytes need no file to explain them: the threads of a worker wake each other with a few bytes."""
_READ_SLACK = 4 << 10
"""This many read bytes need no file to explain them: the counters themselves, or /proc/self/environ for PyTorch."""
_START_SLACK = 64 << 10
"""The same after an import. At its first use, a library reads files of the system: Polars reads 45 KB."""


class KeptFiles(NamedTuple):
    """The files that one worker may have kept in memory for later elements.

    Attributes
    ----------
    observer
        The random identity of the `Observer`.
    total
        The number of all its kept files. If the owner of the map has received fewer, a report was lost.
    newest
        The files that were not reported yet, and up to `_REPEATED` earlier ones.
    undecided
        The files that were read since the last search. They count as kept until a search clears them.
    """

    observer: bytes
    total: int
    newest: Stamps
    undecided: Stamps


class ImportedFiles(NamedTuple):
    """The files of a worker's local modules.

    Attributes
    ----------
    sources
        The source files of the modules that the driver has not sent, such as one that `pickle.load` has imported.
    data
        The files that the imports of local modules have read.
    """

    sources: Stamps
    data: Stamps


class UnseenReads(NamedTuple):
    """The signs that a batch has read files which Python has not opened.

    Attributes
    ----------
    has_program
        Whether this worker has started a program for the map. It may have kept the answer for later elements.
    has_bytes
        Whether the process has read clearly more bytes than Python's own files explain.
    suspects
        The files that other inputs name, and that fit the unexplained bytes: see `hidden_reads`.
    """

    has_program: bool = False
    has_bytes: bool = False
    suspects: Collection[str] = ()


class FileReport(NamedTuple):
    """What the elements of a batch have done with files.

    Attributes
    ----------
    batch
        A random identity of the batch.
    since
        The time at which the worker has begun the map.
    own
        The files of each element, by its position in the batch. The elements of a group share one dict.
    loaded
        The files from which the worker has loaded variables and `per_worker` values.
    refused
        The reasons why the values at some positions must not be saved.
    kept
        The files that the worker may have kept in memory for later elements.
    unseen_reads, has_unseen_writes
        Whether compiled code or a program may have used other files than Python has opened.
    worker
        The identity of the thread that has run the elements.
    imported
        The files of the worker's local modules.
    writes
        How each element has written its files, by its position.
    """

    batch: bytes
    since: float
    own: dict[int, Stamps]
    loaded: Stamps
    refused: dict[int, str]
    kept: KeptFiles | None = None
    unseen_reads: UnseenReads = UnseenReads()
    has_unseen_writes: bool = False
    worker: str = ""
    imported: ImportedFiles | None = None
    writes: Mapping[int, FileWrites] = {}

    @property
    def has_writes(self) -> bool:
        has_tables = any(writes.tables for writes in self.writes.values())
        has_files = any(use in WRITES for stamps in self.own.values() for use, _path in stamps)
        return self.has_unseen_writes or has_tables or has_files


class Observer:
    """Observes the files of one map in one worker, across all its batches.

    `is_copy` means that the worker runs in a copy of the driver's folder, so the content of a file counts instead of
    its times. With `waits`, the observer sleeps for one tick of the file system's clock before and after it sets
    `since`. The time of a file then shows whether it has changed before the map or during it.

    Attributes
    ----------
    since
        The time at which the worker has begun the map.
    loaded
        The files from which the worker has loaded variables and `per_worker` values.
    memos
        The memoised functions that the map uses, by their code.
    has_program
        See `UnseenReads`.
    """

    def __init__(self, *, is_copy: bool, waits: bool) -> None:
        self.paths = Paths(is_copy=is_copy)
        self.is_cached = waits
        self.has_program = False
        if waits:
            time.sleep(FINE_TICK_S)
        self.since = time.time()
        if waits:
            time.sleep(FINE_TICK_S)
        self.loaded: Stamps = {}
        self.imported: Callable[[], ImportedFiles | None] = lambda: None
        self.memos: dict[CodeType | None, Memo] = {}
        self.worker = f"{os.uname().nodename} {threading.get_native_id()}"
        self._id = os.urandom(8)
        self._holders: set[Holder] = set()
        self._kept: Stamps = {}
        self._reported = 0
        self._undecided: Stamps = {}
        self._next_search = 0.0

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """Observe the unpickling of the map's variables, which may open files. These count for all elements."""
        batch = BatchFiles(self)
        with batch.element(lambda: 0):
            yield
        if batch.elements:
            self.has_program |= batch.elements[0].has_other_reader
            self.loaded = _inputs([batch.elements[0].stamps(has_unseen_writes=False)]) | self.loaded

    def watch(self, holder: Holder, loaded: Stamps) -> None:
        """Let the files of a holder count from now on. It was created from the files `loaded`."""
        if holder in self._holders:
            return
        self._holders.add(holder)
        if isinstance(holder, Memo):
            self.memos[holder.code] = holder
        self.keep(holder.files)
        # In a copy of the folder, this observer has other stamps than the loading. So it takes its own stamps first,
        # and then checks that the files are still as they were loaded.
        stamps = self.paths.stamps(loaded)
        for entry, stamp in Paths().stamps(loaded).items():
            if entry[0] is Use.APPENDED:
                stamps[entry] = loaded[entry]
            elif stamp != loaded[entry]:
                stamps[entry] = UNKNOWN
        self.loaded = stamps | self.loaded

    def keep(self, stamps: Stamps, holder: Holder | None = None) -> None:
        """Let these files count for all elements. A `holder` also remembers them for later maps."""
        for entry, stamp in stamps.items():
            self._kept.setdefault(entry, stamp)
            if holder is not None:
                holder.files.setdefault(entry, stamp)

    def kept_files(self, read: Stamps, has_changed: Callable[[], bool] | None) -> KeptFiles | None:
        """Decide whether the files that a batch has `read` are kept, and return the kept files for its report.

        `has_changed` returns whether the map's variables have changed since its last call. Without it, no search runs,
        and the files are reported as undecided.
        """
        undecided = read | self._undecided
        if has_changed is not None:
            if undecided and time.perf_counter() >= self._next_search:
                self._search(undecided, has_changed)
                undecided = {}
            self._undecided = undecided
        if not (self._kept or undecided or read or self._next_search):
            return None
        kept = self._kept.copy()
        newest = dict(islice(reversed(kept.items()), len(kept) - self._reported + _REPEATED))
        if has_changed is not None:
            self._reported = len(kept)
        return KeptFiles(self._id, len(kept), newest, undecided)

    def _search(self, read: Stamps, has_changed: Callable[[], bool]) -> None:
        """Keep the files that were `read` if a variable or a holder has changed, because it may contain their data."""
        began = time.thread_time()
        # Async elements overlap, so an element that still runs may have made the change.
        running = [
            observation.files() for observation in events.observations() if observation.observer is self
        ]
        read = _inputs(files.stamps(has_unseen_writes=False) for files in running) | read
        if has_changed():
            self.keep(read)
        for holder in list(self._holders):
            if holder.has_changed():
                self.keep(read, holder)
        if (seconds := time.thread_time() - began) > QUICK_S:
            self._next_search = time.perf_counter() + SLOW_SHARE * seconds


class BatchFiles:
    """The files that the elements of one batch use. `elements` contains them by the position in the batch.

    `overlaps` means that other batches run in this process at the same time, as in an async map. Only the iterations
    of a plain loop have `folders`, with which they are checked for `unfinished` files.

    `on_rows` gets the name of the first file or table to which an element is about to add rows.
    """

    def __init__(
        self,
        observer: Observer,
        *,
        overlaps: bool = False,
        folders: Folders | None = None,
        on_rows: Callable[[str], None] | None = None,
    ) -> None:
        self._on_rows = on_rows
        self.folders = folders
        self.unfinished: dict[int, UnfinishedFiles] = {}
        self._overlaps = overlaps
        self.observer = observer
        self.elements: dict[int, ElementFiles] = {}
        self.new_files = partial(
            ElementFiles, observer.paths, observer.since, time.time(), is_of_loop=folders is not None
        )
        self._id = os.urandom(8)
        self._refused: dict[int, str] = {}
        # The background thread is measured first here, and last in `_unseen`, so that none of its reads is missed.
        self._background_reads = _background_reads()
        self._counters = io_counters()
        self._modules = len(sys.modules)
        self._connections = events.connections
        self.opened: Counter[str] = Counter()
        """How often Python has opened each file for reading, also for a library or a traceback, but not in imports."""

    @contextlib.contextmanager
    def element(self, position: Callable[[], int]) -> Iterator[None]:
        """Observe this thread or coroutine. `position` gives the element that it runs at the moment."""
        try:
            with events.observing(Observation(self, position)):
                yield
        finally:
            for unfinished in list(self.unfinished.values()):
                unfinished.abandon_interrupted()

    def note_rows(self, place: str) -> None:
        on_rows, self._on_rows = self._on_rows, None
        if on_rows is not None:
            on_rows(place)

    def share(self) -> None:
        """Keep all files that were read so far. An async element has woken another one, and may have passed it data."""
        self.observer.keep(
            _inputs(files.stamps(has_unseen_writes=False) for files in list(self.elements.values()))
        )

    def end_group(self, positions: range, reason: str) -> None:
        """Give all elements of a group the files of the first, because with `batch_size=` one call computes them all.

        With a `reason`, none of their values is saved.
        """
        if reason:
            self._refused |= dict.fromkeys(positions, reason)
        if positions.start in self.elements:
            self.elements |= dict.fromkeys(positions, self.elements[positions.start])

    def report(self, positions: Collection[int], has_changed: Callable[[], bool] | None = None) -> FileReport:
        """Return the files of these finished elements.

        `has_changed` returns whether the variables have changed since its last call. Without it, another thread may
        call this method while an element runs.
        """
        for position, unfinished in self.unfinished.copy().items():
            if position in positions:  # a failed iteration still has its markers
                unfinished.remove_markers()
        if self.folders is not None and self.elements:
            self.folders.remove_empty()
        elements = self.elements.copy()
        unseen_reads, has_unseen_writes = self._unseen(set(elements.values()))
        finished = {position: files for position, files in elements.items() if position in positions}
        stamps = {files: files.stamps(has_unseen_writes) for files in set(finished.values())}
        return FileReport(
            batch=self._id,
            since=self.observer.since,
            own={position: stamps[files] for position, files in finished.items()},
            loaded=self.observer.loaded,
            refused=self._refused.copy(),
            kept=self.observer.kept_files(_inputs(stamps.values()), has_changed),
            unseen_reads=unseen_reads,
            has_unseen_writes=has_unseen_writes,
            worker=self.observer.worker,
            imported=self.observer.imported(),
            writes={
                position: writes
                for position, files in finished.items()
                if (writes := files.writes(stamps[files], has_unseen_writes))
            },
        )

    def _unseen(self, elements: set[ElementFiles]) -> tuple[UnseenReads, bool]:
        """Return `FileReport.unseen_reads` and `has_unseen_writes`.

        This compares the bytes that the system has counted for the process with the sizes of the observed files. Unseen
        reads can keep a value out of the cache. Unseen writes decide whether a changed file is an output.
        """
        self.observer.has_program |= any(files.has_other_reader for files in elements)
        reads = UnseenReads(self.observer.has_program)
        if any(files.has_program for files in elements):  # the system adds its bytes to those of this process
            return reads, True
        counters = io_counters()
        if counters is None or self._counters is None:
            return reads, True
        written = counters.written - self._counters.written
        if written > _WRITE_SLACK:
            written -= sum(files.written_bytes() for files in elements)
        if written > _WRITE_SLACK:
            # Other workers append to the same logs. If they hide a write of compiled code, its file is in doubt.
            growth: Counter[str] = Counter()
            for files in elements:
                growth |= Counter(files.growth_of_logs())
            written = max(0, written - growth.total())
        if self._overlaps:  # the bytes that were read may belong to other batches
            return reads, abs(written) > _WRITE_SLACK
        if not reads.has_program:
            reads = self._unexplained(counters.read - self._counters.read, elements)
        if 0 < written <= _WRITE_SLACK:
            return reads, any(files.has_changed_file(most_bytes=written) for files in elements)
        return reads, abs(written) > _WRITE_SLACK

    def _unexplained(self, read: int, elements: set[ElementFiles]) -> UnseenReads:
        """Return what compiled code may have read, if the process has `read` this many bytes during the batch."""
        # Inputs count twice, because a reader may go back.
        slack = _READ_SLACK + sum(files.read_bytes for files in elements)
        if len(sys.modules) != self._modules:
            slack += _START_SLACK
        texts = {path for files in elements for path in files.inputs()} if self.observer.is_cached else set()
        least = 0 if texts else slack
        if read > least:
            read -= _background_reads() - self._background_reads
        for path, count in self.opened.copy().items():
            if read > least and os.path.isfile(path):
                with contextlib.suppress(OSError):
                    read -= count * _readable_bytes(path)
        if read <= least:
            return UnseenReads()
        has_bytes = read > slack
        suspects = named_files(
            self.observer.paths, texts, read - sum(map(ElementFiles.passed_bytes, elements))
        )
        suspects -= {path for files in elements for path in files.paths()}
        # Fonts and TLS connections are read too.
        if not (has_bytes or suspects) or events.connections != self._connections or has_open_stream():
            return UnseenReads()
        return UnseenReads(has_bytes=has_bytes, suspects=suspects)


def _background_reads() -> int:
    """Return the bytes that RustRay's background thread has read, for example to measure the free memory."""
    return sum(
        bytes_read_by(thread.native_id) for thread in threading.enumerate() if thread.name == THREAD_NAME
    )


def _readable_bytes(path: str) -> int:
    """Return the most bytes that one read of a file can explain. Files in /proc have no size."""
    if not is_virtual(path):
        return os.path.getsize(path)
    with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        # One system call returns only a page of /proc/self/maps, which scikit-learn reads to find its thread pools.
        return 2 * len(file.read(1 << 20) or b"")  # its numbers may have been longer


class Observation:
    """Receives the events of a thread or a coroutine that runs elements. A `listener` also gets each use."""

    def __init__(self, batch: BatchFiles, position: Callable[[], int]) -> None:
        self.observer = batch.observer
        self.opened = batch.opened
        self.note_rows = batch.note_rows
        self.listener: Callable[[Use, str], None] | None = None
        self._elements = batch.elements
        self._new_files = batch.new_files
        self._folders = batch.folders
        self.is_of_loop = batch.folders is not None
        self._unfinished = batch.unfinished
        self._position = position

    def files(self) -> ElementFiles:
        position = self._position()
        if position not in self._elements:
            self._elements.setdefault(position, self._new_files())
        return self._elements[position]

    def outputs(self) -> list[str]:
        """Return the absolute paths that the running element has opened for writing."""
        files = self._elements.get(self._position())
        return files.outputs() if files else []

    def add(self, use: Use, path: str, caller: FrameType | None) -> None:
        """Record a use for the running element. A file that is read inside a memoised function is also kept."""
        stamps = self.files().add(use, path)
        if self.listener is not None:
            self.listener(use, path)
        if use in WRITES and is_log_handler(caller):
            self.files().mark_as_log(path)
        if use is Use.READ and FOLDER in stamps.values():
            # An event does not show `dir_fd`. So with the descriptor of a folder, any file in it may be read.
            stamps = self.files().add(Use.TREE, path)
        memos = self.observer.memos
        if not (memos and stamps):
            return
        if events.current_observation() is None:  # any of the functions may have started this thread
            for memo in memos.values():
                self.observer.keep(stamps, memo)
        while caller is not None:
            if caller.f_code in memos:
                self.observer.keep(stamps, memos[caller.f_code])
            caller = caller.f_back

    def check_unfinished(self, use: Use, path: str, *, is_opened: bool) -> None:
        """Raises RustRayError."""
        if self._folders is None or not (use is Use.WRITTEN or self._unfinished or self._folders.exist()):
            return
        if is_of_user(self.observer.paths.short(path)):
            unfinished = self._unfinished.setdefault(self._position(), UnfinishedFiles(self._folders))
            unfinished.add(use, path, is_opened=is_opened)

    def note_interrupt(self) -> None:
        if self._unfinished and (unfinished := self._unfinished.get(self._position())):
            unfinished.note_interrupt()

    def end_iteration(self) -> None:
        """The body of a plain loop has ended without an error. Raises RustRayError."""
        if self._unfinished and (unfinished := self._unfinished.pop(self._position(), None)):
            unfinished.remove_markers()
            unfinished.check()


def _inputs(elements: Iterable[Stamps]) -> Stamps:
    """Merge the stamps of the files that elements may have read. For each entry, the first stamp counts."""
    inputs: Stamps = {}
    for stamps in elements:
        for entry, stamp in stamps.items():
            if entry[0] is Use.UPDATED or entry[0] not in WRITES:
                inputs.setdefault(entry, stamp)
    return inputs
