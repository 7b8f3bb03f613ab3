"""Records what one element of a map does with files, as a stamp (a file signature) for each use of a path.

1. An input gets its stamp before it is opened. If the file changes while the element runs, the stamp is outdated, and
   the next map computes the element again.
2. An output gets its stamp after the element. So the element runs again if the user deletes or edits its output.
3. A temporary file, which the element creates and removes, does not count.
"""

import contextlib
import math
import os
import posix
import re
import stat
import time
from collections import Counter
from collections.abc import Collection, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

from rustray._fingerprints.files.appended import NO_ROWS, is_disposable
from rustray._fingerprints.files.call_sites import Branch
from rustray._fingerprints.files.folder_uses import FolderUses, Listings
from rustray._fingerprints.files.names import is_pattern
from rustray._fingerprints.files.stamps import (
    FINE_TICK_S,
    FOLDER,
    IGNORED,
    MATCHING,
    MISSING,
    UNKNOWN,
    WRITES,
    Entry,
    Paths,
    Stamps,
    Use,
    parent,
)
from rustray._fingerprints.files.streams import APPENDS, Streams
from rustray._integrations.sqlite import Table

_OF_TOOL = re.compile(
    r"(^|/)(\.[\w.-]*cache|\.(git|dvc)/|__pycache__/|joblib/|Library/Caches/|torchinductor_|(models|datasets)--"
    r"|wandb/(debug[\w-]*\.log|latest-run)$)|\.lock$"
)
"""Matches the caches of libraries, locks, and the links of W&B to its newest run."""
_HIDDEN = re.compile(r"(^|/)\.\w")
_COMPARED_BYTES = 25 << 20
_BY_CONTENT = Paths("/", is_copy=True, is_remote=True)
"""Its stamp of a small file is a hash, which it computes once for each version."""


def is_of_user(path: str) -> bool:
    """Return whether the checks of a run cover a file. Tools expect several processes in their own folders."""
    return not (is_hidden(path) or _OF_TOOL.search(path))


def is_hidden(path: str) -> bool:
    return _HIDDEN.search(path) is not None


def _may_be_scratch(path: str, whole: str) -> bool:
    """Return whether a hidden file may be the user's. The hidden folders in the home folder belong to libraries."""
    inside_home = whole.removeprefix(os.path.join(os.environ.get("HOME", "~"), ""))
    is_of_library = inside_home.startswith(".") and "/" in inside_home
    return not (_OF_TOOL.search(path) or (is_of_library and path in (whole, inside_home)))


def short_path(given: str | os.PathLike[str]) -> str:
    """Return a path of the user in the form that stamps have."""
    return Paths(is_remote=True).short(os.path.abspath(os.path.expanduser(given)))


def size_of(path: str) -> int:
    """Return 0 for anything but a regular file."""
    try:
        status = posix.stat(path)
    except OSError:
        return 0
    return status.st_size if stat.S_ISREG(status.st_mode) else 0


def is_among(path: str, places: Collection[str]) -> bool:
    """Return whether a path is one of these files, or is inside one of these folders."""
    return any(place == "." or f"{path}/".startswith(f"{place}/") for place in places)


def has_written_file(stamps: Stamps) -> bool:
    """Return whether an element has written a file that may mark its input as done. A log does not."""
    return any(
        use in WRITES and stamp != FOLDER and is_of_user(path) and not path.endswith(".log")
        for (use, path), stamp in stamps.items()
    )


class Write(Enum):
    """How an element has written a file. Stamps show only the state that it has left."""

    REPLACED = auto()
    BEFORE_PROGRAM = auto()
    """It has replaced the file, and then started a program. A solver may read an input file with a fixed name."""
    READ_BACK = auto()
    """It or its program has written the file, and it has then read the file or passed it on."""
    PRESUMED = auto()
    """It has read a new version. Its program or compiled code has written some file, so probably this one."""
    APPENDED = auto()
    """It has only appended. A program may have done so too, and so may compiled code under a lock."""
    JOURNALED = auto()
    """It has read the file and appended to it, under the file's own lock. That is a database, such as Optuna's."""
    EDITED = auto()
    """It has written the file after it had read it. Compiled code may have read any file that it writes."""
    EMPTIED = auto()
    """The file was empty afterwards. It is a marker that each element touches, or a rival has just truncated it."""
    FILLED = auto()
    """It has found the file missing and made it, as for a download. Several workers may do so."""


class FileWrites(NamedTuple):
    """The writes of one element, without logs and the files that are made for several writers.

    Attributes
    ----------
    files
        For each path, the kind of the write, and the stamp of the version that the element has seen before it, if any.
    tables
        The tables of SQLite that it has written, and whether it has dropped them.
    hidden_reads
        The hidden ones among the files whose content it has also used.
    signatures
        In a loop, the `Streams.signature` of each file that it has written blindly.
    branches
        In a loop, what the user's code does if a tested file is missing, by its path.
    folders
        In a loop, its listings of folders, and the entries that it has changed.
    """

    files: dict[str, tuple[Write, bytes | None]]
    tables: Mapping[Table, bool] = {}
    hidden_reads: Collection[str] = ()
    signatures: Mapping[str, bytes] = {}
    branches: Mapping[str, Branch] = {}
    folders: FolderUses = FolderUses()

    @property
    def adds_rows(self) -> bool:
        files = self.files.items()
        return bool(self.tables) or any(
            write is Write.APPENDED and is_of_user(path) for path, (write, _) in files
        )


class ElementFiles:
    """The files that one element has used so far.

    `since` is the time at which the worker has begun the map, and `began` is that time for the batch.

    Attributes
    ----------
    listings
        Only an iteration of a plain loop has them.
    created
        The written paths that did not exist before.
    read_bytes
        The size of the files that Python has opened for reading.
    has_other_reader
        Whether it has started a program or a process that may read any file. A query such as `lscpu` does not.
    """

    def __init__(self, paths: Paths, since: float, began: float, *, is_of_loop: bool = False) -> None:
        self._paths = paths
        self._began = began
        self._since = since
        self._inputs: Stamps = {}
        self._outputs: dict[str, Use] = {}
        self._sizes_of_logs: dict[str, int] = {}
        self._removed: set[str] = set()
        self._of_log_handlers: set[str] = set()
        self._truncated: set[str] = set()
        self._appended: set[str] = set()
        self._read_back: set[str] = set()
        self._scratch: set[str] = set()
        self._used_after_change: set[str] = set()  # Python has not seen who has changed them
        self._hashes: dict[str, bytes] = {}  # of the inputs that have appeared during the map
        self._before_program: set[str] = set()
        self._program_at = math.inf
        self._updated: dict[str, bytes] = {}  # the stamp before the first opening with a mode such as "r+"
        self._of_rivals: dict[str, bytes] = {}  # the first content that was found in a file that was missing
        self._shared: set[str] = set()
        self._tables: dict[Table, bool] = {}
        self._renamed: set[str] = set()
        self._writes: Counter[str] = Counter()  # how often each path was opened, or written in another way
        self._streams: dict[str, Streams] = {}
        self._handed_on: set[str] = (
            set()
        )  # compiled code has got the path, and Python has not opened it since
        self._branches: dict[str, Branch] = {}
        self.listings = Listings() if is_of_loop else None
        self.created: set[str] = set()
        self.read_bytes = 0
        self.has_other_reader = False

    @property
    def has_program(self) -> bool:
        """Whether the element has started another program, whose use of files Python cannot observe."""
        return self._program_at < math.inf

    def start_program(self) -> None:
        self._program_at = min(self._program_at, time.time())
        self._before_program |= self._truncated

    def add(self, use: Use, name: str) -> Stamps:
        """Record a use before it happens. Return the stamp if it is an input."""
        name, separator, expression = name.partition(MATCHING)
        path = self._paths.short(name) + separator + expression
        if use is Use.APPENDED and path in self._removed:  # it builds its output piece by piece
            use = Use.WRITTEN
        if use is Use.WRITTEN:
            self._truncated.add(path)
        elif use in (Use.READ, Use.PASSED):
            self._note_reuse(path)
        if use in WRITES:
            self._add_output(use, path)
            return {}
        if self.listings is not None and use in (Use.READ, Use.PASSED):
            if use is Use.PASSED:
                self._handed_on.add(path)
            if (
                self.listings.cover(path)
                and self._size(path)
                and (use is Use.READ or path not in self._outputs)
            ):
                self.listings.note_input(path)
        if use is Use.PASSED and is_pattern(path):
            use = Use.TREE
        entry = use, path
        if entry not in self._inputs:
            if use is not Use.LISTED and self._outputs.get(path) is Use.WRITTEN:
                return {}
            self._inputs[entry] = self._stamp_input(entry)
        return {entry: self._inputs[entry]}

    def _note_reuse(self, path: str) -> None:
        """The element is about to use the content of a file. Notice if it may have written that content itself."""
        entry = Use.PASSED, path
        if path in self._truncated and not os.path.isdir(self._paths.whole(path)):
            self._read_back.add(path)
        elif entry in self._inputs and self._inputs[entry] not in (UNKNOWN, self._paths.stamp(entry).value):
            self._used_after_change.add(path)
        self._note_rival(path)

    def _note_rival(self, path: str) -> None:
        if path not in self._outputs and self._was_missing(path) and not self._of_rivals.get(path):
            self._of_rivals[path] = self._content(path)

    def _stamp_input(self, entry: Entry) -> bytes:
        """Return the stamp of an input. If the file has only just changed, wait until a new write would be visible."""
        use, path = entry
        stamp = self._paths.stamp(entry)
        if use is Use.READ:
            self.read_bytes += stamp.size
        if use is Use.READ or (use is Use.PASSED and self.has_program and stamp.value != FOLDER):
            # Only its time shows that a program or `torch.save` has written a file. That time may be one tick early.
            is_untested = stamp.value != self._inputs.get((Use.STAT, path))
            earliest = min(self._began, self._program_at - FINE_TICK_S * is_untested)
            if earliest <= stamp.changed <= time.time():
                self._used_after_change.add(path)
        # It may be a download. Closing a database here would release the locks of this process on it.
        if stamp.changed > self._since and (Use.STAT, path) in self._inputs and path not in self._shared:
            self._hashes.setdefault(path, self._hash(path))
        # Two writes within one tick of the clock get the same time.
        left = stamp.changed + FINE_TICK_S - time.time()
        # The time of the file is in the future, or its clock is too coarse to wait for.
        if left > FINE_TICK_S:
            return UNKNOWN
        # Do not wait for a file that has changed during the map: if each element writes it, each element would wait.
        if left > 0 and stamp.changed <= self._since:
            time.sleep(left)
        return stamp.value

    def _add_output(self, use: Use, path: str) -> None:
        self._writes[path] += 1
        self._handed_on.discard(path)
        if not posix.access(self._paths.whole(path), os.F_OK):
            self.created.add(path)
        self._note_rival(path)
        if use is Use.UPDATED and path not in self._outputs:
            self._updated[path] = self._paths.stamp((Use.STAT, path)).value
        if self._outputs.get(path, Use.APPENDED) is Use.APPENDED:
            self._outputs[path] = use
        if use is Use.APPENDED:
            self._sizes_of_logs.setdefault(path, self._size(path))

    def follow(self, name: str, stream: Any) -> None:
        """Record the bytes of a stream that `open` has just returned for writing."""
        path = self._paths.short(name)
        if (
            path in self._outputs
            and is_of_user(path)
            and not (path.endswith(".log") or path in self._of_log_handlers)
        ):
            self._streams.setdefault(path, Streams(self._paths.whole(path))).follow(stream)

    def _signature(self, path: str) -> bytes | None:
        """Return the `Streams.signature` of a file, if the element has written all of it blindly."""
        streams = self._streams.get(path)
        if streams is None or streams.count != self._writes[path] or self.has_program:
            return None
        if (
            path in self._handed_on
            or path in self._read_back
            or path in self._removed
            or (Use.READ, path) in self._inputs
        ):
            return None
        signature = streams.signature()
        return None if signature == APPENDS and (Use.STAT, path) in self._inputs else signature

    def add_branch(self, name: str, branch: Branch) -> None:
        self._branches.setdefault(self._paths.short(name), branch)

    def mark_as_log(self, name: str) -> None:
        """Record that the lines which are appended to this file are not results."""
        self._of_log_handlers.add(self._paths.short(name))

    def mark_as_appended(self, name: str) -> bool:
        """Record the mode "a" or "a+", because the `Use` of "a+" does not show it. Return whether these are rows."""
        path = self._paths.short(name)
        self._appended.add(path)
        is_own = path in self._truncated or path in self._removed  # a second run would begin it anew
        return is_of_user(path) and not (is_own or path.endswith(".log"))

    def mark_as_scratch(self, name: str) -> None:
        """Record that a script will read this file back, if it writes it."""
        self._scratch.add(self._paths.short(name))

    def mark_as_database(self, name: str) -> None:
        self._shared.add(self._paths.short(name))

    def mark_as_mapped(self, descriptor: int) -> None:
        """Record a memory map. The map of an existing file is meant to be shared."""
        for path in list(self._updated):
            if os.path.samestat(posix.stat(self._paths.whole(path)), posix.fstat(descriptor)):
                self._shared.add(path)

    def add_table(self, table: Table, is_dropped: bool) -> Table | None:
        """Return the table with its short path, if it is the user's."""
        table = table._replace(file=self._paths.short(table.file))
        self._shared.add(table.file)
        if not is_of_user(table.file):
            return None
        self._tables[table] = is_dropped or self._tables.get(table, False)
        return table

    def writes(self, stamps: Stamps, has_unseen_writes: bool) -> FileWrites | None:
        """Return None if the finished element has only read files by their names."""
        # Only the stamps have the writes of compiled code. But they lack the files that were removed again.
        left = {path: stamp for (use, path), stamp in stamps.items() if use in WRITES}
        reused = (
            self._used_after_change.difference(self._truncated, self._updated) if has_unseen_writes else ()
        )
        self._read_back |= self._scratch.intersection(left)
        files = {}
        hidden_reads = []
        for path in {*left, *self._outputs.copy(), *reused} - self._of_log_handlers - self._shared:
            is_read = path in self._read_back or (Use.READ, path) in self._inputs
            is_log = path.endswith(".log") and not is_read
            if is_log or left.get(path) in (FOLDER, IGNORED):
                continue
            if not is_of_user(path):
                if not _may_be_scratch(path, self._paths.whole(path)):
                    continue
                if (is_read and path not in self._renamed) or path in reused:
                    hidden_reads.append(path)
            if path not in left or is_read or self._size(path):
                files[path] = self._write_of(path, is_changed=path in left, is_reused=path in reused)
            elif not self._was_missing(path):  # another worker may have begun the same download
                files[path] = Write.EMPTIED, None
        writes = FileWrites(files, self._tables.copy(), hidden_reads)
        if self.listings is not None:
            writes = writes._replace(
                signatures={path: signature for path in files if (signature := self._signature(path))},
                branches=self._branches.copy(),
                folders=self._folder_uses(self.listings, left),
            )
        return writes if files or writes.tables or writes.branches or any(writes.folders) else None

    def _folder_uses(self, listings: Listings, left: Collection[str]) -> FolderUses:
        by_others = {path for path in left if self._inputs.get((Use.PASSED, path)) == MISSING}
        changed = (self.created | self._removed | by_others) - self._of_log_handlers
        entries = [path for path in changed if is_of_user(path) and not path.endswith(".log")]
        return listings.uses(
            entries, temporary=[path for path in entries if path in self.created and path not in left]
        )

    def _write_of(self, path: str, *, is_changed: bool, is_reused: bool) -> tuple[Write, bytes | None]:
        is_by_python = path in self._outputs
        if path in self._appended and path not in self._truncated:
            is_journal = f"{path}.lock" in self._outputs and (Use.READ, path) in self._inputs
            return Write.JOURNALED if is_journal else Write.APPENDED, None
        if self._was_missing(path) and path not in self._removed:
            return Write.FILLED if self._is_fill(path) else Write.EDITED, MISSING
        if not is_by_python and f"{path}.lock" in self._outputs:
            return Write.APPENDED, None
        if path in self._read_back or (is_reused and is_changed):
            return Write.READ_BACK, None
        if is_reused:
            return Write.PRESUMED, None
        if not is_by_python:
            if self.has_program:
                return Write.APPENDED, None
            return Write.EDITED, self._inputs.get((Use.PASSED, path))
        if seen := self._inputs.get((Use.READ, path)) or self._updated.get(path):
            return Write.EDITED, seen
        return Write.BEFORE_PROGRAM if path in self._before_program else Write.REPLACED, None

    def _was_missing(self, path: str) -> bool:
        return MISSING in (self._inputs.get((Use.STAT, path)), self._inputs.get((Use.READ, path)))

    def _is_fill(self, path: str) -> bool:
        """Return whether a file that was missing is like a download, whose content is the same in each worker."""
        if path not in self._outputs:
            # A library such as PyArrow gets the path, and tests it before each write. Of a program, we see no rival.
            first_use = next(use for use, used in self._inputs.copy() if used == path)
            if first_use is Use.PASSED or self.has_program:
                return False
        other = self._of_rivals.get(path, b"")
        own = other and self._content(path)
        # Each of the two may be incomplete.
        return path not in self._appended and (own.startswith(other) or other.startswith(own))

    def _content(self, path: str) -> bytes:
        if self._size(path) and path not in self._shared:
            with contextlib.suppress(OSError), open(self._paths.whole(path), "rb") as file:
                return file.read(_COMPARED_BYTES)
        return b""

    def remove(self, name: str) -> None:
        """Record that a file is about to be removed. An input then becomes an output of the element."""
        path = self._paths.short(name)
        self._removed.add(path)
        if any((use, path) in self._inputs for use in (Use.READ, Use.STAT, Use.PASSED)):
            self._add_output(Use.WRITTEN, path)

    def rename(self, source: str, target: str) -> None:
        """Record a rename. Programs often write a temporary file or folder, and then give it its final name."""
        self._note_reuse(self._paths.short(source))
        self._renamed.add(self._paths.short(source))
        self.remove(source)
        self.add(Use.WRITTEN, target)
        if os.path.isdir(source):
            prefix = self._paths.short(source) + "/"
            for path in list(self._outputs):
                if path.startswith(prefix):
                    self.add(Use.WRITTEN, os.path.join(target, path.removeprefix(prefix)))

    def include(self, stamps: Stamps) -> None:
        """Add the files of an element of an inner map."""
        for (use, path), stamp in stamps.items():
            if use in WRITES:
                self._add_output(use, path)
                if stamp == NO_ROWS:
                    self.mark_as_log(path)
                elif use is Use.UPDATED:  # it may be a database
                    self._shared.add(path)
            elif path not in self._outputs:
                self._inputs.setdefault((use, path), stamp)

    def outputs(self) -> list[str]:
        """Return the absolute paths that Python has opened for writing."""
        return list(map(self._paths.whole, self._outputs.copy()))

    def inputs(self) -> set[str]:
        """Return the paths that Python has opened for reading, or has given to compiled code.

        The caller may open them. So no database is among them, whose locks this process would lose with the closing.
        """
        return {path for use, path in self._inputs.copy() if use in (Use.READ, Use.PASSED)} - self._shared

    def passed_bytes(self) -> int:
        """Return the size of the files that compiled code has got, and that Python has not opened."""
        inputs = self._inputs.copy()
        passed = {path for use, path in inputs if use is Use.PASSED and (Use.READ, path) not in inputs}
        return sum(map(self._size, passed - self._outputs.keys()))

    def paths(self) -> set[str]:
        """Return all paths that the element has used."""
        return {*(path for _use, path in self._inputs.copy()), *self._outputs.copy()}

    def written_bytes(self) -> int:
        """Return the size of the files that Python has opened for writing them anew."""
        return sum(self._size(path) for path, use in self._outputs.copy().items() if use is Use.WRITTEN)

    def has_changed_file(self, most_bytes: int) -> bool:
        """Return whether a file of at most this size has changed since compiled code got its path."""
        return any(
            use is Use.PASSED
            and 0 < self._size(path) <= most_bytes
            and self._paths.stamp((use, path)).value != before
            for (use, path), before in self._inputs.copy().items()
        )

    def growth_of_logs(self) -> dict[str, int]:
        """Return the bytes by which each file has grown since the element first opened it for appending."""
        return {path: self._size(path) - before for path, before in self._sizes_of_logs.copy().items()}

    def _hash(self, path: str) -> bytes:
        return _BY_CONTENT.stamp((Use.STAT, self._paths.whole(path))).value

    def _size(self, path: str) -> int:
        return size_of(self._paths.whole(path))

    def stamps(self, has_unseen_writes: bool) -> Stamps:  # noqa: C901 (one rule for each use of a file)
        """Return the stamps of the finished element.

        With `has_unseen_writes`, compiled code or a program may have written files. A path that the element has only
        passed on or tested then counts as an output if it has changed.
        """
        # A thread of the element may still run.
        inputs = self._inputs.copy()
        outputs = self._outputs.copy()
        stamps: Stamps = {}
        for entry, before in inputs.items():
            use, path = entry
            if self.created and self._is_temporary(path.partition(MATCHING)[0]):
                continue
            if use is Use.STAT or use is Use.PASSED:
                if path in outputs:
                    continue
                is_opened = (Use.READ, path) in inputs
                # Compiled code or a program may have written a file that it was given.
                may_be_written = has_unseen_writes or (use is Use.PASSED and not is_opened)
                if may_be_written and before not in (UNKNOWN, self._paths.stamp(entry).value):
                    # A slow worker may complete a download again, while this element writes other files.
                    is_same = path in self._hashes and self._hashes[path] == self._hash(path)
                    if (has_unseen_writes and not is_same) or before == MISSING:
                        outputs[path] = Use.UPDATED
                        continue
                    before = UNKNOWN
                if is_opened:
                    continue
            stamps[entry] = before
        for path, use in outputs.items():
            stamps.pop((Use.STAT, path), None)
            was_read = stamps.pop((Use.READ, path), None) is not None
            after = self._paths.stamp((Use.WRITTEN, path)).value
            if was_read:
                stamps[Use.UPDATED, path] = after
            elif self._signature(path) == APPENDS:  # also with the mode "a+"
                stamps[Use.APPENDED, path] = self._streams[path].rows().added_to(self._stamp_appended(path))
            elif use is Use.APPENDED:
                stamps[use, path] = self._stamp_appended(path)
            elif after != MISSING:
                stamps[use, path] = after
            if after == FOLDER and (Use.PASSED, path) in inputs:
                stamps[Use.PASSED, path] = FOLDER
        # The element's own outputs have changed these folders, which must not make its value outdated.
        if folders := set(map(parent, outputs)):
            for use, path in stamps:
                if use in (Use.LISTED, Use.MATCHED, Use.TREE) and path.partition(MATCHING)[0] in folders:
                    stamps[use, path] = self._paths.stamp((use, path)).value
        return stamps

    def _stamp_appended(self, path: str) -> bytes:
        if path in self._of_log_handlers or is_disposable(path):
            return NO_ROWS
        return self._paths.stamp((Use.APPENDED, path)).value or NO_ROWS

    def _is_temporary(self, path: str) -> bool:
        """Return whether the element has created and removed this path, or a folder above it."""
        while path not in self.created:
            if path == parent(path):
                return False
            path = parent(path)
        return not posix.access(self._paths.whole(path), os.F_OK)
