"""Runs the calls of an actor with async methods as coroutines in the event loop of the main thread."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import threading
import time
from typing import Any, TypeVar

from rustray.actor import ActorExit
from rustray.client.functions import call_name, group_of
from rustray.client.records import BLOCK, ERROR, LIMIT, Entry
from rustray.client.tasks import FINISHED
from rustray.worker.actor import ActorHost, Call, ConcurrentCalls, Phase
from rustray.worker.channel import Channel, Running, running
from rustray.worker.executor import CONGESTED_PAUSE_S, Answer, Exit, Selection

T = TypeVar("T")

Key = tuple[int, int]
"""Lease and number of a call."""


class Coroutines(ConcurrentCalls):
    """Runs calls as coroutines. `limits` is the same as for `Threads`.

    The default group uses the event loop of the main thread. Each other group has a loop in its own thread, so that a
    method that blocks delays only the calls of its group.
    """

    def __init__(self, host: ActorHost, limits: dict[str, int]) -> None:
        super().__init__(host)
        self._groups = {group: _Group(self, count) for group, count in limits.items()}

    def start(self) -> None:
        """Set the event loop, so that the constructor can create futures and locks."""
        asyncio.set_event_loop(self._groups[""].loop)

    def serve(self) -> None:
        for name, group in self._groups.items():
            if name:
                threading.Thread(target=group.run, name=f"rustray-actor-{name}", daemon=True).start()
        self._groups[""].run()

    def stop(self) -> None:
        for group in self._groups.values():
            group.loop.call_soon_threadsafe(group.loop.stop)

    def take(self, channel: Channel, calls: list[Call]) -> None:
        by_group = {"": calls}
        if len(self._groups) > 1:
            by_group = {}
            for call in calls:
                by_group.setdefault(group_of(call[1]), []).append(call)
        for name, some in by_group.items():
            self._groups[name].take(channel, some)

    def cancel(self, channel: Channel, number: int) -> bool:
        for group in self._groups.values():
            group.cancel(channel, number)
        return True

    def drop_waiting(self) -> int:
        return sum(group.drop_waiting() for group in self._groups.values())


class _Group:
    """The event loop and the calls of one concurrency group. At most `limit` calls run at the same time."""

    def __init__(self, calls: Coroutines, limit: int) -> None:
        self._calls = calls
        self._host = calls.host
        self._slots = asyncio.Semaphore(limit)
        self._waiting: dict[Key, Call] = {}
        self._tasks: dict[Key, asyncio.Task[None]] = {}
        self._kept: set[asyncio.Task[None]] = set()
        """References to all tasks, because the event loop keeps none."""
        self.loop = asyncio.new_event_loop()
        self.loop.set_exception_handler(_on_error)

    def run(self) -> None:
        """Run the loop until it is stopped. Then cancel all coroutines, as `asyncio.run` does."""
        self.loop.run_forever()
        tasks = asyncio.all_tasks(self.loop)
        for task in tasks:
            task.cancel()
        if tasks:  # without tasks, `gather` needs an event loop that belongs to this thread
            self.loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
        self.loop.run_until_complete(self.loop.shutdown_asyncgens())

    def take(self, channel: Channel, calls: list[Call]) -> None:
        # Use a copy, because two threads cannot use the same context.
        self.loop.call_soon_threadsafe(self._begin, channel, calls, context=self._host.context.copy())

    def _begin(self, channel: Channel, calls: list[Call]) -> None:
        for call in calls:
            self._waiting[channel.lease, call[0]] = call
            task = self.loop.create_task(self._run(channel, call))
            self._kept.add(task)
            task.add_done_callback(self._kept.discard)

    def cancel(self, channel: Channel, number: int) -> None:
        # Cancel the call in the event loop, after `_begin` has run for it.
        self.loop.call_soon_threadsafe(self._cancel, channel, number)

    def _cancel(self, channel: Channel, number: int) -> None:
        key = (channel.lease, number)
        waiting = self._waiting.pop(key, None)
        if waiting is not None:
            self._host.answer_cancelled(channel, waiting)
            self._host.on_finished()
        elif key in self._tasks:
            self._tasks[key].cancel()

    def drop_waiting(self) -> int:
        count = 0
        while self._waiting:
            with contextlib.suppress(KeyError):  # the loop may be starting the last call in its own thread
                self._waiting.popitem()
                count += 1
        return count

    async def _run(self, channel: Channel, call: Call) -> None:
        key = (channel.lease, call[0])
        async with self._slots:
            if self._waiting.pop(key, None) is None:
                return  # the call was cancelled or dropped while it waited
            if self._host.phase >= Phase.ENDED:
                self._host.on_finished()
                return
            current = asyncio.current_task()
            assert current is not None
            self._tasks[key] = current
            try:
                await self._answer(channel, call)
            finally:
                del self._tasks[key]
                self._calls.running.pop(key, None)

    async def _answer(self, channel: Channel, call: Call) -> None:
        host = self._host
        task = Running(channel, call[0], call_name(host.name, call[1]))
        running.set(task)
        self._calls.running[channel.lease, call[0]] = task
        lent: list[Entry] = []
        metrics, cancelled = host.executor.metrics, False
        if task.name != metrics.name:
            metrics.begin(task.name)
        start = time.perf_counter()
        try:
            answer = await self._attempt(channel, call, task.name, lent)
        except asyncio.CancelledError:
            if host.phase is Phase.STOPPING:
                return
            cancelled = True
            answer = host.cancelled(call)
        except BaseException as error:
            try:
                answer = host.executor.failure(error, channel, call[0], task.name)
            except Exit as end:
                self._calls.end_by(end, task)
                return
        spent = time.perf_counter() - start
        metrics.end(task.name, spent, answer[1] == ERROR, cancelled, channel.client, call[0])
        if lent:
            answer = host.executor.with_borrowed(answer, lent)
        host.output.end_of(task)
        if len(self._tasks) > 1:
            channel.answer(answer, 0.0)
            self.loop.call_soon(channel.flush)
        else:
            channel.answer(answer, spent)
            channel.flush()
        host.on_finished()

    async def _attempt(self, channel: Channel, call: Call, name: str, lent: list[Entry]) -> Answer:
        # This is a separate function, so that arguments and result are released before `with_borrowed` checks refs.
        executor = self._host.executor
        number, method, args, deps, returns, _once = call
        if deps or type(args) is tuple and args and args[0] == BLOCK:
            # Reading arguments from the store may block, and the event loop must continue.
            reading = self.loop.run_in_executor(None, executor.arguments, args, deps, lent)
            positional, kwargs = await _await_thread(reading)
        else:
            positional, kwargs = executor.arguments(args, deps, lent)
        value: Any = self._host.method(method)(*positional, **kwargs)
        if inspect.isawaitable(value):
            value = await value
        del positional, kwargs
        if not isinstance(returns, int) and inspect.isasyncgen(value):
            selection = Selection(executor, channel, number, returns, name)
            try:
                async for item in value:
                    if selection.add(item):
                        break
            except Exception as error:
                return selection.answer(error)
            return selection.answer()
        if not inspect.isasyncgen(value) or returns >= 0:
            return executor.results(value, channel, number, returns, name)
        count = 0
        ahead, sent_before = divmod(-1 - returns, LIMIT)
        if ahead:
            channel.taken.setdefault(number, sent_before)
        async for item in value:
            count += 1
            if count > sent_before:
                executor.send_item(channel, number, count - 1, item, name)
            while channel.must_wait(number, count, ahead) or executor.too_far_ahead(channel, number, count):
                await asyncio.sleep(CONGESTED_PAUSE_S)
        channel.taken.pop(number, None)
        return number, FINISHED, count


def _on_error(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    # ActorExit is not an error: a background coroutine has called `exit_actor`.
    if not isinstance(context.get("exception"), ActorExit):
        loop.default_exception_handler(context)


async def _await_thread(reading: asyncio.Future[T]) -> T:
    """Return the result of a thread. If this coroutine is cancelled, wait for the thread before raising the exception.

    The thread reads arguments, and these are released once the call is answered.
    """
    try:
        return await asyncio.shield(reading)
    except asyncio.CancelledError:
        while not reading.done():
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait((reading,))
        raise
