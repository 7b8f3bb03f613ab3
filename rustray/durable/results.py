"""The table of cached results. Any number of processes may use it at the same time. All methods block.

It has its own SQLite file in the durable store. So it cannot delay, damage or evict named values.

1. Each call is one transaction, and the values are in the file. So a crash leaves no partial entry.
2. Each entry has a checksum of its key and its value. An entry with a wrong checksum counts as missing.
3. A damaged file is replaced by an empty one, because all results can be computed again.
"""

from __future__ import annotations

import contextlib
import json
import os
import sqlite3
import threading
import time
import warnings
import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, TypeVar

from rustray.durable import FOLDER_VARIABLE
from rustray.durable.store import LOCK_TIMEOUT_S, DurableStore
from rustray.errors import DurableStoreError

FILE_NAME = "cache-1.sqlite"
"""The number is the format."""
LIMIT_VARIABLE = "RUSTRAY_CACHE_GIB"
DEFAULT_GIB = 10
MAX_ENTRY = 900 << 20
"""Bytes. SQLite refuses values of 1 GB."""
_KEPT = 0.9
"""Eviction keeps this share of the limit, so that it is rare."""

_SCHEMA = """
PRAGMA auto_vacuum = FULL; BEGIN IMMEDIATE;
CREATE TABLE IF NOT EXISTS functions (digest BLOB PRIMARY KEY, name TEXT, used REAL, saved REAL, parts TEXT);
CREATE TABLE IF NOT EXISTS entries (
    id INTEGER PRIMARY KEY, key BLOB UNIQUE, function BLOB, used REAL, seconds REAL, size INTEGER, checksum INTEGER);
CREATE TABLE IF NOT EXISTS contents (id INTEGER PRIMARY KEY, data BLOB);
CREATE TRIGGER IF NOT EXISTS removal AFTER DELETE ON entries BEGIN DELETE FROM contents WHERE id = old.id; END;
PRAGMA user_version = 1; COMMIT;
"""
_lock = threading.Lock()
"""Threads wait here instead of polling. Also, closing the new file would release the locks of another thread."""

T = TypeVar("T")


class CacheEntry(NamedTuple):
    key: bytes
    data: bytes
    seconds: float


class Summary(NamedTuple):
    """The results of one name. `size` is in bytes. `saved` is the sum of the running times of all hits, in seconds."""

    function: str
    entries: int
    size: int
    saved: float
    used: float


class Limit(NamedTuple):
    total: int
    entry: int


def size_limit() -> Limit:
    """Return the most bytes of the whole table and of one entry."""
    try:
        total = int(float(os.environ.get(LIMIT_VARIABLE) or DEFAULT_GIB) * 2**30)
    except (ValueError, OverflowError):
        raise DurableStoreError(f"{LIMIT_VARIABLE} is not a number. Set it to a size in GiB.") from None
    return Limit(total, min(total // 2, MAX_ENTRY))


class ResultTable:
    """The cached results in the durable store in `folder`. The methods raise DurableStoreError."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._path = os.path.join(folder, FILE_NAME)

    def load(self, function: bytes, keys: Sequence[bytes]) -> dict[bytes, CacheEntry]:
        """Return the entries that exist, and record their use."""

        def load(database: sqlite3.Connection) -> dict[bytes, CacheEntry]:
            query = "SELECT id, data, seconds, checksum FROM entries JOIN contents USING (id) WHERE key = ?"
            entries, ids, now = {}, [], time.time()
            for key in sorted(keys):  # in the order of the index
                for number, data, seconds, checksum in database.execute(query, (key,)):
                    if type(data) is bytes and checksum == _checksum(entry := CacheEntry(key, data, seconds)):
                        entries[key] = entry
                        ids.append((now, number))
            if entries:
                saved = sum(entry.seconds for entry in entries.values())
                database.executemany("UPDATE entries SET used = ? WHERE id = ?", ids)
                update = "UPDATE functions SET used = ?, saved = saved + ? WHERE digest = ?"
                database.execute(update, (now, saved, function))
            return entries

        return self._run(load)

    def save(
        self,
        name: str,
        function: bytes,
        parts: Mapping[str, bytes],
        entries: Sequence[CacheEntry],
        limit: int,
    ) -> None:
        """Add or replace entries. Above `limit` bytes, remove the entries that were not used for the longest time."""

        def save(database: sqlite3.Connection) -> None:
            now, update = time.time(), "UPDATE functions SET used = ? WHERE digest = ?"
            if not database.execute(update, (now, function)).rowcount:
                text = json.dumps({part: digest.hex() for part, digest in parts.items()})
                database.execute("INSERT INTO functions VALUES (?, ?, ?, 0, ?)", (function, name, now, text))
            for entry in entries:
                database.execute("DELETE FROM entries WHERE key = ?", (entry.key,))
                row = entry.key, function, now, entry.seconds, len(entry.data), _checksum(entry)
                number = database.execute(
                    "INSERT INTO entries VALUES (NULL, ?, ?, ?, ?, ?, ?)", row
                ).lastrowid
                database.execute("INSERT INTO contents VALUES (?, ?)", (number, entry.data))
            _evict(database, limit)

        self._run(save)

    def other_parts(self, name: str, function: bytes) -> dict[str, bytes]:
        """Return the parts of `function` if it has entries, or else the parts of the last function with this name."""

        def read(database: sqlite3.Connection) -> dict[str, bytes]:
            query = "SELECT parts FROM functions WHERE name = ? ORDER BY digest = ? DESC, used DESC"
            (text,) = database.execute(query, (name, function)).fetchone() or ("{}",)
            with contextlib.suppress(ValueError, TypeError):  # the row is damaged
                return {part: bytes.fromhex(digest) for part, digest in json.loads(text).items()}
            return {}

        return self._run(read)

    def summary(self) -> list[Summary]:
        """Return a row for each name, with the last used name first."""
        query = """SELECT name, SUM(number), SUM(bytes), SUM(saved), MAX(used) FROM functions JOIN
            (SELECT function AS digest, COUNT(*) AS number, SUM(size) AS bytes FROM entries GROUP BY function)
            USING (digest) GROUP BY name ORDER BY MAX(used) DESC"""
        return self._run(lambda database: [Summary(*row) for row in database.execute(query)])

    def clear(self, names: Sequence[str]) -> None:
        def clear(database: sqlite3.Connection) -> None:
            database.executemany("DELETE FROM functions WHERE name = ?", [(name,) for name in names])
            database.execute("DELETE FROM entries WHERE function NOT IN (SELECT digest FROM functions)")

        self._run(clear)

    def _run(self, work: Callable[[sqlite3.Connection], T]) -> T:
        try:
            with _lock:
                try:
                    return self._transaction(work)
                except sqlite3.DatabaseError as error:
                    if not _is_damage(error):
                        raise
                    text = f"The cache in {self._path} is damaged ({error}). RustRay starts an empty cache."
                    warnings.warn(text, RuntimeWarning, stacklevel=1)
                for path in (f"{self._path}-journal", self._path):
                    with contextlib.suppress(FileNotFoundError):
                        os.unlink(path)
                return self._transaction(work)
        except (sqlite3.Error, OSError) as error:
            raise DurableStoreError(
                f"The cache in {self._path} cannot be used: {error}. Free space on this disk, delete this file, "
                f"or set {FOLDER_VARIABLE} to a folder that you can write."
            ) from error

    def _transaction(self, work: Callable[[sqlite3.Connection], T]) -> T:
        DurableStore(self._folder).create()
        with contextlib.suppress(FileExistsError):
            os.close(os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
        with contextlib.closing(sqlite3.connect(self._path, timeout=LOCK_TIMEOUT_S)) as database:
            if database.execute("PRAGMA user_version").fetchone() == (0,):
                database.executescript(_SCHEMA)
            database.executescript("PRAGMA synchronous = NORMAL; PRAGMA secure_delete = OFF; BEGIN IMMEDIATE")
            result = work(database)
            database.commit()
            return result


def _is_damage(error: sqlite3.DatabaseError) -> bool:
    code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    # The first text has no code. The second one has the general code, which mistakes in a statement have too.
    texts = "Could not decode to UTF-8", "unsupported file format"
    return code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB) or str(error).startswith(texts)


def _evict(database: sqlite3.Connection, limit: int) -> None:
    query = "SELECT (page_count - freelist_count) * page_size FROM pragma_page_count, pragma_freelist_count, "
    ((size,),) = database.execute(query + "pragma_page_size")
    if size > limit:
        # A row and its index need about 100 bytes.
        database.execute(
            """DELETE FROM entries WHERE id IN (SELECT id FROM
                (SELECT id, SUM(size + 100) OVER (ORDER BY used DESC, id DESC) AS newer FROM entries)
                WHERE newer > ? * (SELECT SUM(size + 100) FROM entries))""",
            (_KEPT * limit / size,),
        )
        database.execute("DELETE FROM functions WHERE digest NOT IN (SELECT function FROM entries)")


def _checksum(entry: CacheEntry) -> int:
    return zlib.crc32(entry.data, zlib.crc32(b"%s %a" % (entry.key, entry.seconds)))
