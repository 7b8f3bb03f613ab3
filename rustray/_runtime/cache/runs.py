"""The unfinished runs of a function or cell, for `resume`.

A run has a small file with the hashes of its variables. So a map learns without opening the table of results that there
is no such run. Its records are in that table, in numbered segments. Only its own process writes them.
"""

from __future__ import annotations

import contextlib
import itertools
import marshal
import os
import sys
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from hashlib import sha256

from rustray._runtime.client.notebook_identity import NOTEBOOK_VARIABLE, adoption_hint, notebook_id
from rustray._storage.durable.results import CacheEntry, ResultTable, size_limit
from rustray._storage.durable.store import DurableStore

KEPT_S = 30 * 86400
INPUTS = b"inputs"
RECORDS = b"records"
"""The two entries of a segment. A map that only compares the inputs need not read the values."""
_SEGMENTS_AT_ONCE = 64
_PROCESS = uuid.uuid4().hex


def runs_folder(store: str, identity: str) -> str:
    """Return the folder for a function or cell of this script or notebook. Any other program has its own."""
    main = vars(sys.modules["__main__"])
    script = main.get("__file__") and os.path.abspath(main["__file__"])
    program = script or notebook_id() or os.environ.get(NOTEBOOK_VARIABLE) or _PROCESS
    return _folder_of(program, store, identity)


def other_notebooks_hint(store: str, identity: str) -> str:
    """Return the `adoption_hint` for the runs of a function or cell."""
    return adoption_hint(
        "such a run", lambda notebook: unfinished(store, _folder_of(notebook, store, identity))
    )


def _folder_of(program: str, store: str, identity: str) -> str:
    return os.path.join(store, "runs-2", sha256(ascii((program, identity)).encode()).hexdigest()[:32])


class Run:
    """One run, with the file `path`. The methods raise DurableStoreError and OSError."""

    def __init__(self, store: str, path: str, name: str, variables: Mapping[str, bytes]) -> None:
        self._store = store
        self._path = path
        self._name = name
        self._digest = sha256(os.fsencode(os.path.basename(path))).digest()[:20]
        self._count = 0
        self.variables = variables

    @classmethod
    def start(cls, store: str, folder: str, name: str, variables: dict[str, bytes]) -> Run:
        id = uuid.uuid4().hex[:12]
        path = os.path.join(folder, f"{time.time_ns():020}-{id}")
        name = f"{name} (unfinished run {id})"
        DurableStore(store).create()
        os.makedirs(folder, 0o700, exist_ok=True)
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            marshal.dump((name, variables), file)
        return cls(store, path, name, variables)

    def add(self, segments: Sequence[tuple[bytes, bytes]]) -> None:
        """Save the inputs and the records of some segments."""
        entries = []
        for number, (inputs, records) in enumerate(segments, self._count):
            entries.append(CacheEntry(self._key(INPUTS, number), inputs, 0.0))
            entries.append(CacheEntry(self._key(RECORDS, number), records, 0.0))
        ResultTable(self._store).save(self._name, self._digest, {}, entries, size_limit().total)
        self._count += len(segments)

    def read(self, *kinds: bytes) -> Iterator[list[bytes]]:
        """Yield these entries of each segment. Damage or the size limit may have removed some segments."""
        for first in itertools.count(0, _SEGMENTS_AT_ONCE):
            numbers = range(first, first + _SEGMENTS_AT_ONCE)
            rows = [[self._key(kind, number) for kind in kinds] for number in numbers]
            entries = ResultTable(self._store).load(self._digest, [key for row in rows for key in row])
            if not entries:
                return
            yield from ([entries[key].data for key in row] for row in rows if entries.keys() >= {*row})

    def finish(self) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._path)
        ResultTable(self._store).clear([self._name])

    def _key(self, kind: bytes, number: int) -> bytes:
        return sha256(b"%s %s %d" % (self._digest, kind, number)).digest()[:20]


def unfinished(store: str, folder: str) -> list[Run]:
    """Return the runs in a folder, the newest first."""
    if not os.path.isdir(folder):
        return []
    runs = []
    for name in sorted(os.listdir(folder), reverse=True):
        path = os.path.join(folder, name)
        # Another process may be writing the file, or may have removed it.
        with contextlib.suppress(OSError, EOFError, TypeError, ValueError), open(path, "rb") as file:
            run = Run(store, path, *marshal.load(file))
            if os.stat(path).st_mtime < time.time() - KEPT_S:
                run.finish()
            else:
                runs.append(run)
    return runs
