"""Tasks with the option `cache`. The caller looks a result up, and a thread saves each new result when it arrives."""

from __future__ import annotations

import contextlib
import sys
import threading
import warnings
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from rustray.cache import Uncacheable
from rustray.cache.fingerprints import Fingerprint
from rustray.cache.results import FunctionCache, Key, Result
from rustray.client.objects import ObjectRef
from rustray.client.records import BLOCK, VALUE
from rustray.client.session import Session
from rustray.errors import DurableStoreError, RustRayError
from rustray.model.options import TaskOptions
from rustray.serialization import Packed

Submit = Callable[[bytes], list[ObjectRef]]
"""Takes the version of the code and its files, or b"". Returns the refs of the task's value and of its running time."""


class _Unsaved(NamedTuple):
    cache: FunctionCache
    key: Key
    value: ObjectRef
    seconds: ObjectRef


class CachedTasks:
    """The cached tasks of one session."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self._finished: dict[bytes, _Unsaved] = {}
        """The results that wait for the disk, by their keys. Only `_save` removes them, after they are saved."""
        self._saving = threading.Lock()
        self._saver = ThreadPoolExecutor(1, "rustray-cache")
        self._explained: set[bytes] = set()
        self._stamps: dict[str, bytes] = {}
        self._edits = 0
        """How often a file in the input of a task has changed."""
        session.on_leave.append(self._save)
        session.on_end.append(lambda: self._saver.shutdown(wait=False))

    def call(
        self, name: str, function: object, options: TaskOptions, arguments: object, submit: Submit
    ) -> ObjectRef:
        """Return a ref to the saved result. If there is none, submit the task, and save its result later."""
        try:
            fingerprint = Fingerprint(name, function, options)
            if fingerprint.generator:  # a worker keeps its copy of the generator between tasks
                raise Uncacheable(f"{fingerprint.generator} has a random generator. Pass a seed instead")
            cache, (key,) = fingerprint.cache, fingerprint.keys([arguments])
            if isinstance(key, Uncacheable):
                raise key
            if (hit := self._load(cache, key)) is not None:
                return self.session.writer.put_pickled(hit.value)
        except (Uncacheable, DurableStoreError) as reason:
            _warn(name, reason)
            return submit(b"")[0]
        self._edits += any(self._stamps.get(path, stamp) != stamp for path, stamp in key.files.items())
        self._stamps |= key.files
        unsaved = _Unsaved(cache, key, *submit(b"%s%d" % (cache.digest, self._edits)))
        # The value is settled first, so it is there when its time is.
        self.session.objects.when_ready(unsaved.seconds._entry, lambda: self._on_finished(unsaved))
        return unsaved.value

    def _load(self, cache: FunctionCache, key: Key) -> Result | None:
        with self.session.objects.lock:  # waits for `_on_finished` if the caller has just seen the result
            is_unsaved = key.digest in self._finished
        if is_unsaved:
            self._save()
        (hit,) = cache.load([key])
        if hit is None and cache.digest not in self._explained:
            self._explained.add(cache.digest)
            if changes := cache.changes():
                print(f"{cache.name}() runs again: {', '.join(changes[:3])}.", file=sys.stderr)
        return hit

    def _on_finished(self, unsaved: _Unsaved) -> None:
        if unsaved.seconds._entry.state == VALUE:
            self._finished[unsaved.key.digest] = unsaved
            with contextlib.suppress(RuntimeError):  # Python is exiting, so the session calls `_save`
                self._saver.submit(self._save)

    def _save(self) -> None:
        with self._saving:
            with self.session.objects.lock:
                finished = self._finished.copy()
            for digest, (cache, key, value, seconds) in finished.items():
                try:
                    result = Result(self._read(value), self.session.reader.value_of(seconds._entry))
                    reasons = cache.save([(key, result)])
                except RustRayError as error:  # the value is lost, or the disk cannot be used
                    reasons = [str(error)]
                del self._finished[digest]
                for reason in reasons:
                    _warn(cache.name, reason)

    def _read(self, ref: ObjectRef) -> Packed:
        """Return the value of a finished task without unpickling it."""
        entry, reader = ref._entry, self.session.reader
        reader.wait_for([entry], None)
        if entry.state == VALUE:
            pickled, buffers = entry.payload if type(entry.payload) is tuple else (entry.payload, ())
        elif entry.state == BLOCK and (parts := reader.block_parts(entry)) is not None:
            pickled, buffers = parts
        else:
            raise RustRayError("the result is lost, or this node has no room for it")
        return Packed(pickled, buffers, ())


def _warn(name: str, reason: object) -> None:
    warnings.warn(f"The result of {name}() is not cached: {str(reason).removesuffix('.')}.", stacklevel=5)


_current: CachedTasks | None = None
_lock = threading.Lock()


def cached_tasks(session: Session) -> CachedTasks:
    global _current
    with _lock:
        if _current is None or _current.session is not session:
            _current = CachedTasks(session)
        return _current
