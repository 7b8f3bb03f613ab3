"""Named values on disk, which outlive the cluster: `rustray.put(value, name=..., durable=True)`.

The data folder has one subfolder for each node that has stored durable values. A node claims all subfolders that no
running node uses. So the next cluster on this machine finds the values, whatever its name is.

A subfolder contains a RocksDB database with a record for each value. The bytes of small values are in the database, and
each larger value has a file of its own, which clients map. All methods block, so call them in a thread.

`write` changes any number of records together: after a crash, the database has all of these changes or none.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import marshal
import os
import re
import shutil
import uuid
import zlib
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

from rustray.store.shared_memory import StoreError, create_segment
from rustray.system.files import sync_file, sync_folder

log = logging.getLogger(__name__)

FOLDER_VARIABLE = "RUSTRAY_DATA_DIR"
MAX_IN_DATABASE = 64 << 10
"""The largest value that is stored in the database, in bytes."""
_PIECE_BYTES = 1 << 20
_BUFFER_BYTES = 8 << 20

FileRange = tuple[int, int, int]
"""file descriptor, offset and size in bytes"""
Record = dict[str, Any]
"""Describes the version of a value: see `head.version_queries.NamedObjects`."""


def data_folder() -> str:
    """Return the folder of all durable values of this user on this machine. It may not exist."""
    return os.environ.get(FOLDER_VARIABLE) or os.path.expanduser("~/.local/share/rustray")


class FolderInUse(StoreError):
    """Another node uses this subfolder."""


class DurableStore:
    """The durable values in one subfolder. Raises StoreError if another node uses it."""

    def __init__(self, folder: str) -> None:
        try:
            import rocksdict
        except ImportError as error:
            raise StoreError(
                f"durable values need the package rocksdict ({error}). Install it on all nodes"
            ) from error

        self._files = os.path.join(folder, "files")
        os.makedirs(self._files, mode=0o700, exist_ok=True)
        self._has_failed = False  # RocksDB accepts no writes after an error, until it is opened again
        self._lock = os.open(os.path.join(folder, "lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(self._lock)
            raise FolderInUse(f"another node uses {folder}") from None
        try:
            self._new_batch = partial(rocksdict.WriteBatch, raw_mode=True)
            self._open_database = partial(self._open, rocksdict, os.path.join(folder, "database"))
            self._database = self._open_database()
            self._remove_unrecorded_files()
        except Exception as error:  # rocksdict raises `Exception` itself
            os.close(self._lock)
            raise StoreError(f"cannot read the durable values in {folder}: {error}") from error

    @staticmethod
    def _open(rocksdict: Any, path: str) -> Any:
        options = rocksdict.Options(raw_mode=True)
        options.create_if_missing(True)
        options.set_write_buffer_size(_BUFFER_BYTES)
        options.set_keep_log_file_num(1)
        database = rocksdict.Rdict(path, options)
        synced = rocksdict.WriteOptions()
        synced.sync = True
        database.set_write_options(synced)
        return database

    def _remove_unrecorded_files(self) -> None:
        """Remove the files of values whose writing was interrupted."""
        for name in set(os.listdir(self._files)) - {key.hex() for key, _size, _record in self.records()}:
            os.unlink(os.path.join(self._files, name))

    def records(self) -> Iterator[tuple[bytes, int, Record]]:
        """Return the key, the size in bytes and the record of each value."""
        for key, data in self._database.items():
            record, size, _checksum, _small = marshal.loads(data)
            yield key, size, record

    def write(self, new: Sequence[tuple[Record, FileRange]], changed: Mapping[bytes, Record]) -> list[bytes]:
        """Store values with their records, and replace the records of other values, in one step.

        Return the keys of the new values. All changes survive a crash once the method has returned.
        """
        rows = {uuid.uuid4().bytes: each for each in new}
        try:
            packed = {key: self._pack(key, record, *place) for key, (record, place) in rows.items()}
            if any(place[2] > MAX_IN_DATABASE for _record, place in new):
                sync_folder(self._files)
            for key, record in changed.items():
                packed[key] = marshal.dumps((record, *marshal.loads(self._database[key])[1:]))
            batch = self._new_batch()
            for key, data in packed.items():
                batch.put(key, data)
            self._apply(batch)
        except BaseException:
            for key in rows:
                self._remove_file(key)
            raise
        return list(rows)

    def _apply(self, batch: Any) -> None:
        if self._has_failed:
            space = os.statvfs(self._files)
            if space.f_bavail * space.f_frsize < 2 * _BUFFER_BYTES:
                raise StoreError(f"the disk of {self._files} is full")
            self._close_database()
            self._database = self._open_database()
            self._has_failed = False
        try:
            self._database.write(batch)
        except Exception:
            self._has_failed = True
            raise

    def _pack(self, key: bytes, record: Record, source: int, offset: int, size: int) -> bytes:
        """Return the data for the database. Write a large value to its file."""
        checksum, small = 0, b""
        if size <= MAX_IN_DATABASE:
            small = os.pread(source, size, offset)
            checksum = zlib.crc32(small)
        else:
            path = os.path.join(self._files, key.hex())
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                for piece in _pieces(source, offset, size):
                    checksum = zlib.crc32(piece, checksum)
                    file.write(piece)
                file.flush()
                sync_file(file.fileno())
        return marshal.dumps((record, size, checksum, small))

    def open(self, key: bytes) -> int:
        """Return a file descriptor of a file with the value. Raises StoreError if its bytes have changed on disk."""
        _record, size, expected, small = marshal.loads(self._database[key])
        if size <= MAX_IN_DATABASE:
            file = create_segment(None, size)
            os.pwrite(file, small, 0)
        else:
            file = os.open(os.path.join(self._files, key.hex()), os.O_RDONLY | os.O_CLOEXEC)
        try:
            checksum = 0
            for piece in _pieces(file, 0, size):
                checksum = zlib.crc32(piece, checksum)
            if checksum != expected:
                raise StoreError(f"the value {key.hex()} in {self._files} is damaged")
        except BaseException:
            os.close(file)
            raise
        return file

    def delete(self, keys: Collection[bytes]) -> None:
        """Delete values in one step."""
        batch = self._new_batch()
        for key in keys:
            batch.delete(key)
        self._apply(batch)
        for key in keys:
            self._remove_file(key)

    def _remove_file(self, key: bytes) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.unlink(os.path.join(self._files, key.hex()))

    def take_over(self, other: DurableStore) -> None:
        """Copy all values of another store, and close it. Raises StoreError if there is no room."""
        try:
            batch = self._new_batch()
            for key, data in other._database.items():
                with contextlib.suppress(FileNotFoundError, FileExistsError):
                    os.link(os.path.join(other._files, key.hex()), os.path.join(self._files, key.hex()))
                batch.put(key, data)
            sync_folder(self._files)
            self._database.write(batch)
        except Exception as error:  # rocksdict raises `Exception` itself
            raise StoreError(f"cannot move the values of {other._files}: {error}") from error
        finally:
            other.close()

    def _close_database(self) -> None:
        with contextlib.suppress(Exception):  # closing reports an earlier error again
            self._database.close()

    def close(self) -> None:
        self._close_database()
        os.close(self._lock)


def _pieces(source: int, offset: int, size: int) -> Iterator[bytes]:
    end = offset + size
    while offset < end:
        piece = os.pread(source, min(_PIECE_BYTES, end - offset), offset)
        if not piece:
            raise StoreError("a file of the object store is shorter than expected")
        offset += len(piece)
        yield piece


def open_existing(folder: str) -> DurableStore | None:
    """Claim the subfolders that no running node uses, and move all values into one of them.

    Return None if there is no such subfolder.
    """
    first: DurableStore | None = None
    for name in sorted(os.listdir(folder)) if os.path.isdir(folder) else ():
        path = os.path.join(folder, name)
        if not re.fullmatch("[0-9a-f]{8}", name) or not all(
            os.path.exists(os.path.join(path, part)) for part in ("lock", "files", "database/CURRENT")
        ):
            continue  # RustRay has not created this folder
        try:
            store = DurableStore(path)
            if first is None:
                first = store
            else:
                first.take_over(store)
                shutil.rmtree(path)
        except FolderInUse:
            pass
        except (StoreError, OSError) as error:
            log.warning("durable values are missing: %s", error)
    return first


def open_new(folder: str) -> DurableStore:
    """Create a subfolder, because the node could not claim an existing one."""
    os.makedirs(folder, mode=0o700, exist_ok=True)
    return DurableStore(os.path.join(folder, uuid.uuid4().hex[:8]))
