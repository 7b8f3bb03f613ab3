"""The event loop and the threads of async elements in a worker."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

T = TypeVar("T")

BUSY_SHARE = 0.6
"""A worker is busy if it uses this share of one CPU for `BUSY_S` seconds."""
BUSY_S = 1.0


class ElementThreads:
    """The calls that one element has passed to the loop's default executor, as `asyncio.to_thread` does."""

    def __init__(self, pool: ThreadPoolExecutor) -> None:
        self._pool = pool
        self._futures: set[Future[Any]] = set()

    def submit(self, function: Callable[[], T]) -> Future[T]:
        # Unlike `to_thread`, `run_in_executor` passes no context. Output and observed files need it.
        future = self._pool.submit(contextvars.copy_context().run, function)
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)
        return future

    def running(self) -> list[Future[Any]]:
        return [future for future in self._futures.copy() if not future.done()]


element_threads: contextvars.ContextVar[ElementThreads | None] = contextvars.ContextVar(
    "threads", default=None
)


class _DefaultExecutor(ThreadPoolExecutor):
    """Passes a call to the threads of the running element. Python's default executor has at most 32 threads."""

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        call = functools.partial(function, *args, **kwargs)
        if (threads := element_threads.get()) is not None:
            return threads.submit(call)
        return super().submit(call)


_loop: asyncio.AbstractEventLoop | None = None
_creating = threading.Lock()


def lasting_loop() -> asyncio.AbstractEventLoop:
    """Return the loop for all elements of this process. Call it in the loop of an actor.

    A client from `per_worker` works with only one loop. A Dask worker keeps such a client for longer than any of its
    actors, so it needs a loop in a further thread.
    """
    global _loop
    with _creating:
        if _loop is None:
            if threading.current_thread() is threading.main_thread():
                _loop = asyncio.get_running_loop()
            else:
                _loop = asyncio.new_event_loop()
                threading.Thread(target=_loop.run_forever, name="rustray-map-loop", daemon=True).start()
            _loop.set_default_executor(_DefaultExecutor())
        return _loop


async def run_in(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T]) -> T:
    """Await a coroutine in a loop. It gets the context variables and the cancellation of the caller."""
    if loop is asyncio.get_running_loop():
        return await coroutine
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(coroutine, loop))


class CpuMeter:
    """Measures this process from the first call of `is_busy`, so that the imports before it do not count."""

    def __init__(self) -> None:
        self._since: float | None = None
        self._used = 0.0
        self._is_busy = False

    def is_busy(self) -> bool:
        now = time.monotonic()
        if self._since is None or now - self._since >= BUSY_S:
            used = time.process_time()
            if self._since is not None:
                self._is_busy = used - self._used > BUSY_SHARE * (now - self._since)
            self._since = now
            self._used = used
        return self._is_busy
