"""The copy of a project on a node. All workers that see its folder share it, and take turns with a lock.

The file /home/ann/x.csv of the program is `files/home/ann/x.csv` in the copy, so relative paths keep their meaning.
A file that was not sent is a broken link. So `glob` lists it and `open` fails, instead of a result without this file.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import shutil
import socket
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from importlib.util import cache_from_source
from pathlib import Path

from rustray._base.runtime_env.listing import is_never_synced
from rustray._base.system.shared_lock import SharedLock
from rustray._base.system.watch import FolderWatch
from rustray._runtime.project import files
from rustray._runtime.project.file_server import Contents, FileServerClient, ProjectFileServer, Version
from rustray._runtime.project.files import BATCH_BYTES, File, Stamp, Written, is_inside, same
from rustray._runtime.project.folders import AT_HOME, IGNORED, SECRET

MAX_WRITTEN_BYTES = 100 << 20
"""A larger file that a task has written stays on its node."""
UNUSED_S = 7 * 24 * 3600
"""Seconds after which an unused copy is removed, except the files that exist only there."""
_UNCHECKED: Stamp = (-1, 0, 0, 0)
"""A stamp that no file has. The next scan then compares the content."""


@dataclass
class _CopyState:
    """What the file server knows about the copy. A stamp is None if the path has no file. `id` is for `File.copy`."""

    version: Version = field(default_factory=Version)
    files: dict[str, tuple[File, Stamp | None]] = field(default_factory=dict)
    written: int = 0
    id: str = ""


class ProjectCopy:
    """`record` is as new as the last call of this process."""

    def __init__(self, name: str, server: FileServerClient) -> None:
        self._folder = Path(files.projects_folder(), name)
        self.top = str(self._folder / "files")
        self._server = server
        self._lock = SharedLock(self._folder / "lock")
        self.record = _CopyState()
        self._changed: set[str] | None = None
        """The paths on this machine that may differ from the record. None means all."""

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        for folder in (self._folder.parent, self._folder, self.top, self._folder / "unsent"):
            os.makedirs(folder, 0o700, exist_ok=True)
        with self._lock:
            with contextlib.suppress(FileNotFoundError):
                self.record = pickle.loads((self._folder / "record").read_bytes())
            if not self.record.id:
                self.record.id = os.urandom(8).hex()
                self._save_record()  # before the file server sees the id
            try:
                yield
            finally:
                self._save_record()

    def _save_record(self) -> None:
        self._lock.confirm()
        files.write(str(self._folder / "record"), File(""), pickle.dumps(self.record))

    def send(self, watch: FolderWatch) -> None:
        """Send the changes of tasks to the file server."""
        self._note_changes(watch)
        if self._changed != set():
            with self._locked():
                self._send(watch)

    def _note_changes(self, watch: FolderWatch) -> None:
        paths = watch.changed_paths()
        self._changed = None if paths is None or self._changed is None else self._changed | paths

    def update(self, watch: FolderWatch) -> list[str]:
        """Get the file server's newest files. Return a sentence for each large file that is missing from now on."""
        with self._locked():
            record = self.record
            self._send(watch)  # first, so that no written file is replaced
            version, changed = self._server.call(ProjectFileServer.changes, record.version)
            if version.id != record.version.id:
                # The program may lack what tasks have sent to the earlier file server.
                record.files = {
                    path: known for path, known in record.files.items() if not known[0].is_written
                }
                self._changed = None
                self._send(watch)
                version, changed = self._server.call(ProjectFileServer.changes, Version())
                changed = dict.fromkeys(record.files) | changed
            notes = []
            while True:
                changed = {path: file for path, file in changed.items() if not same(file, self.file(path))}
                notes += self._apply(self._without_own(changed))
                record.version = version
                if not changed:
                    return notes
                # A content may have been replaced.
                version, changed = self._server.call(ProjectFileServer.changes, version)

    def file(self, path: str) -> File | None:
        return self.record.files.get(path, (None, None))[0]

    def _without_own(self, changed: dict[str, File | None]) -> dict[str, File | None]:
        """Return the versions from elsewhere. The others are only recorded: see rule 5 of this package."""
        others = {}
        for path, file in changed.items():
            if file is not None and file.copy == self.record.id:
                self.record.files[path] = file, _UNCHECKED
                self._changed = None
            else:
                others[path] = file
        return others

    def _apply(self, changed: dict[str, File | None]) -> list[str]:
        if changed:
            self._lock.confirm()
        notes = []
        wanted = dict[str, list[tuple[str, File]]]()
        changed = {  # a task may have created a link to another folder
            path: file
            for path, file in changed.items()
            if is_inside(os.path.realpath(os.path.dirname(self.top + path.rstrip("/"))), self.top)
        }
        for path, file in sorted(changed.items(), key=lambda item: item[0], reverse=True):
            notes += self._remove(path, is_replaced=bool(file and file.digest))
            if file is None and path.endswith("/"):
                notes += self._remove_rest(path)
            if file is not None and file.digest:
                wanted.setdefault(file.digest, []).append((path, file))
        for path, file in changed.items():
            if file is not None and not file.digest and not os.path.lexists(self.top + path):
                os.makedirs(os.path.dirname(self.top + path), exist_ok=True)
                os.symlink(self._folder / "unsent" / os.urandom(8).hex(), self.top + path)
                self.record.files[path] = file, None
            if (
                file is not None
                and file.note
                and file.note not in (IGNORED, SECRET, AT_HOME)
                and not file.is_written
            ):
                notes.append(f"{path} {file.note}.")
        while wanted and (contents := self._server.call(ProjectFileServer.contents, list(wanted))):
            for digest, content in contents.items():
                for path, file in wanted.pop(digest):
                    files.write(self.top + path, file, content)
                    self.record.files[path] = file, files.stamp_of(os.stat(self.top + path))
        return notes

    def _remove(self, path: str, is_replaced: bool = False) -> list[str]:
        """Remove what the record has for a path. A file that exists only here is moved instead."""
        target = self.top + path
        old, stamp = self.record.files.pop(path, (None, None))
        if old is not None and not old.digest and stamp is not None and os.path.exists(target):
            kept = self._set_aside(path)
            return [
                *self._remove(path),
                f"{path} has changed elsewhere. The file of a task is now in {kept}.",
            ]
        with contextlib.suppress(OSError):  # it is missing, or the folder has files of tasks
            if path.endswith(".py"):
                Path(cache_from_source(target)).unlink(missing_ok=True)  # Python compares only seconds
            if os.path.islink(target) and is_inside(real := os.readlink(target), f"{self._folder}/unsent"):
                os.unlink(target)
                os.unlink(real)
            elif old is not None and is_replaced:
                self.record.files[path] = old, stamp  # until the new content has arrived
            elif old is not None:
                os.rmdir(target) if path.endswith("/") else os.unlink(target)
        return []

    def _remove_rest(self, path: str) -> list[str]:
        """Remove a deleted folder that has only files that are never synced. Tasks would still see it."""
        target = self.top + path.rstrip("/")
        with contextlib.suppress(OSError):  # it had no such files, or a task is writing there
            if os.path.islink(target) or not all(_stays(f"{target}/{name}") for name in os.listdir(target)):
                return []
            shutil.rmtree(f"{target}/__pycache__", ignore_errors=True)
            if os.listdir(target):
                return [
                    f"{path} was deleted. Its hidden files are now in {self._set_aside(path.rstrip('/'))}."
                ]
            os.rmdir(target)
        return []

    def _set_aside(self, path: str) -> str:
        os.makedirs(os.path.dirname(kept := f"{self._folder}/kept/{time.time_ns()}{path}"))
        os.rename(os.path.realpath(self.top + path), kept)
        return kept

    def _send(self, watch: FolderWatch) -> None:
        known = self.record.files
        host = socket.gethostname()
        tops = self._changed_tops(watch)
        missing = {path for path, (_file, stamp) in known.items() if stamp} if self.top in tops else set()
        writes: list[tuple[Written, Stamp | None]] = []
        contents: Contents = {}
        size = 0
        for path, status in self._walk(tops, watch):
            missing.discard(path)
            old, old_stamp = known.get(path, (None, None))
            stamp = files.stamp_of(status)
            if stamp == old_stamp or (old is not None and path.endswith("/")):
                continue
            note = f"is too large to be synced, and stays on {host} in {self.top + path}"
            # Its time tells versions apart.
            file = File("", status.st_mtime_ns, note=note)
            content = b""
            if status.st_size <= MAX_WRITTEN_BYTES:
                try:
                    file, content = files.read(self.top + path)
                except OSError:  # a running task has just removed it
                    continue
            if old is not None and same(file, old):
                known[path] = old, stamp
                continue
            file = file._replace(is_written=True, copy=self.record.id)
            writes.append((Written(path, file, (old,), host), stamp))
            contents |= {file.digest: content} if file.digest else {}
            if (size := size + len(content)) > BATCH_BYTES:
                self._report(writes, contents)
                writes = []
                contents = {}
                size = 0
        writes += [
            (Written(path, None, (known[path][0],), host), None) for path in sorted(missing, reverse=True)
        ]
        if writes:
            self._report(writes, contents)
        self._changed = set()

    def _changed_tops(self, watch: FolderWatch) -> set[str]:
        """Return the files and folders in which to look for changes. Only after a deletion, it is the whole copy."""
        self._note_changes(watch)
        if self._changed is None:
            return {self.top}
        for path in self._changed:
            _file, stamp = self.record.files.get(path.removeprefix(self.top), (None, None))
            is_deleted = stamp is not None and not os.path.isfile(path)
            # A task that writes to a broken link creates a file in "unsent".
            if is_deleted or not is_inside(path, self.top):
                return {self.top}
        # Machines can share the copy, and the watch misses the folders that another one has created.
        return self._changed | ({self.top + folder for folder in self._known_folders()} - watch.folders)

    def _known_folders(self) -> set[str]:
        folders = {path.rpartition("/")[0] for path in self.record.files}
        return {str(parent).rstrip("/") for path in folders for parent in Path("/", path, "-").parents}

    def _report(self, writes: list[tuple[Written, Stamp | None]], contents: Contents) -> None:
        self._lock.confirm()  # otherwise another machine may have sent later states
        self.record.written = self._server.call(
            ProjectFileServer.add_written, [write for write, _ in writes], contents
        )
        for written, stamp in writes:
            self.record.files.pop(written.path, None)
            if written.file is not None:
                self.record.files[written.path] = written.file, stamp

    def _walk(self, tops: set[str], watch: FolderWatch) -> Iterator[tuple[str, os.stat_result]]:
        """Yield the known paths in `tops`, and the new files and empty folders that are not hidden."""
        watch.add(f"{self._folder}/unsent")
        known = self.record.files
        folders = self._known_folders() | {""}
        targets = sorted(tops)
        for target in targets:
            path = target.removeprefix(self.top)
            if path not in known and path not in folders and _stays(target):
                continue
            with contextlib.suppress(OSError):  # a broken link, or a running task has just removed it
                status = os.stat(target)
                if stat.S_ISREG(status.st_mode):
                    yield path, status
                elif stat.S_ISDIR(status.st_mode) and not os.path.islink(target):
                    watch.add(target)
                    inner = [f"{target}/{name}" for name in os.listdir(target)]
                    targets += [child for child in inner if child not in tops]
                    if f"{path}/" in known or (path and not inner):
                        yield f"{path}/", status

    def remove_unused_copies(self) -> None:
        for folder in self._folder.parent.glob("*"):
            with contextlib.suppress(OSError):  # its file server is running, or another worker is faster
                if time.time() - folder.stat().st_mtime > UNUSED_S:
                    with SharedLock(folder / "keeper.lock", timeout=0):
                        ProjectCopy(folder.name, self._server)._clear()

    def _clear(self) -> None:
        """Remove the files that the program has sent, and the file server's files. Files of tasks stay."""
        with self._locked():
            for path, (file, stamp) in sorted(
                self.record.files.items(), key=lambda item: item[0], reverse=True
            ):
                with contextlib.suppress(OSError):
                    if stamp is None or (not file.is_written and same(files.read(self.top + path)[0], file)):
                        self._remove(path)
            self.record.version = Version()
        (self._folder / "index").unlink(missing_ok=True)
        shutil.rmtree(self._folder / "contents", ignore_errors=True)
        kept = (path for name in ("files", "kept", "unsent") for path in (self._folder / name).rglob("*"))
        if not any(path.is_file() and path.parent.name != "__pycache__" for path in kept):
            shutil.rmtree(self._folder)


def _stays(path: str) -> bool:
    """Return whether a file or folder that a task has created stays on its node."""
    return os.path.basename(path).startswith(".") or is_never_synced(path, os.path.isdir(path))
