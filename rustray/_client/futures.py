"""Futures of objects, for `ref.future()` and `await ref`."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from rustray._client.node_link import NodeLink
from rustray._client.records import BLOCK

if TYPE_CHECKING:
    import asyncio

    from rustray._client.objects import ObjectRef, ObjectTable

CALLBACK_THREADS = 64
"""Maximum number of callbacks of `ref.future()` that run at the same time. They may wait for each other."""


class Futures:
    def __init__(self, table: ObjectTable, link: NodeLink) -> None:
        self._table = table
        self._link = link
        self._callbacks: concurrent.futures.ThreadPoolExecutor | None = None
        self.on_created: Callable[[], None] = lambda: None
        """Called in the thread that asks for a future. Nothing else shows that this thread may wait."""

    def future_of(self, ref: ObjectRef) -> concurrent.futures.Future[Any]:
        self._link.check_open()  # check first, because the lock may stay locked forever in a forked child
        self.on_created()
        self._table.unread_errors.dismiss([ref._entry])
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()
        with self._table.lock:
            if self._callbacks is None:
                self._callbacks = concurrent.futures.ThreadPoolExecutor(CALLBACK_THREADS, "rustray-futures")
        callbacks = self._callbacks

        def resolve() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                value = self._table.read(ref._entry)
            except BaseException as error:  # the future reports every error
                future.set_exception(error)
            else:
                future.set_result(value)

        def settled() -> None:
            # A separate thread, because the user's callbacks may wait for other objects.
            try:
                callbacks.submit(resolve)
            except RuntimeError:  # the interpreter is exiting and cannot start threads
                future.cancel()

        self._table.when_settled(ref._entry, settled)
        return future

    def asyncio_future_of(self, ref: ObjectRef, loop: asyncio.AbstractEventLoop) -> asyncio.Future[Any]:
        self._link.check_open()
        self.on_created()
        self._table.unread_errors.dismiss([ref._entry])
        future: asyncio.Future[Any] = loop.create_future()
        self._table.take_no_space(ref._entry)

        def resolve() -> None:
            # `await f.remote()` keeps no reference. This closure keeps `ref` until the value is here.
            entry = ref._entry
            # If the block is not in memory, request it first, because the event loop must not wait.
            with self._table.lock:
                in_store = entry.state == BLOCK
                if in_store and not (entry.reading or entry.no_space) and self._link.ended is None:
                    if not future.done():
                        self._table.want([entry])
                        entry.add_waiter(settled)
                    return
                # The view keeps the block in memory until it is read.
                in_store = self._table.open_view(entry) is not None
            try:
                if not future.done():
                    future.set_result(self._table.read(entry))
            except StopIteration as error:
                future.set_exception(RuntimeError(f"the task raised {error!r}"))
            except BaseException as error:
                future.set_exception(error)
            finally:
                if in_store:
                    self._table.drop_view(entry, is_inherited=False)

        def settled() -> None:
            try:
                loop.call_soon_threadsafe(resolve)
            except RuntimeError:
                pass  # the loop is closed

        def on_done(done: asyncio.Future[Any]) -> None:
            if done.cancelled():
                ref._entry.remove_waiter(settled)

        future.add_done_callback(on_done)
        self._table.when_settled(ref._entry, settled)
        return future

    def close(self) -> None:
        if self._callbacks is not None:
            self._callbacks.shutdown(wait=False)
