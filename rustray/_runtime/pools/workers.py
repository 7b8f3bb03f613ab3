"""Runs chunks as tasks or in actors. The calling thread waits for the result."""

from __future__ import annotations

import contextlib
import itertools
import queue
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from typing import Any

from rustray._base import errors
from rustray._base.model.options import TaskOptions
from rustray._integrations.settings import call_settings
from rustray._runtime.api.actors import ActorHandle
from rustray._runtime.api.core import cancel, get, kill, remote
from rustray._runtime.client.objects import ObjectRef
from rustray._runtime.client.records import Sink
from rustray._runtime.client.session import auto_init, is_connected
from rustray._runtime.maps.records import Elements, Outcome
from rustray._runtime.pools import sizes
from rustray._runtime.pools.running import Answer, PoolProcess
from rustray._runtime.pools.sending import PackedChunk, Sender, name_of

CHANGED = (
    "rustray: A call of {}() has changed {}, but only in its worker. Your program and other workers do not see the "
    "change. Return what you need as the value of the call. If it is a random generator, calls repeat its numbers: "
    "create one in each call."
)
_actor_numbers = itertools.count(1)


class Workers:
    """The workers of one pool.

    Attributes
    ----------
    stops
        A chunk does not start if this number has changed while it waited.
    """

    def __init__(self, sender: Sender) -> None:
        self.sender = sender
        self.stops = 0
        self._lock = threading.RLock()  # `interrupt` must see each call that starts
        self._running: set[ObjectRef] = set()
        self._noted: set[str] = set()

    def run(self, stops: int, packed: PackedChunk) -> Answer:
        raise NotImplementedError

    def values_of(self, packed: PackedChunk) -> Callable[[], list[Any]]:
        """Return a function that runs the chunk, and returns its values."""
        stops = self.stops
        return lambda: self.run(stops, packed).values

    def value_of(self, packed: PackedChunk) -> Callable[[], Any]:
        """Do the same as `values_of` for a single call."""
        values = self.values_of(packed)
        return lambda: values()[0]

    def _wait(self, stops: int, packed: PackedChunk, start: Callable[[], ObjectRef]) -> Any:
        with self._lock:
            if stops != self.stops:
                raise errors.TaskCancelledError("The call did not start, because its pool was stopped.")
            self._running.add(ref := start())
        try:
            result: Answer | Outcome = get(ref)
        except (errors.TaskCancelledError, errors.SessionError) as error:
            # The stop button and `rustray.shutdown` see only the running calls. The waiting calls must end, too.
            if stops == self.stops and not isinstance(error, errors.TaskError):
                self.stops = stops + 1
            raise
        finally:
            self._running.discard(ref)
        if result.changed:
            self._note_change(name_of(packed.sent.function), result.changed)
        return result

    def _note_change(self, function: str, variable: str) -> None:
        """Print one line for each variable. It is not a warning, because many notebooks hide all warnings."""
        with self._lock:
            if variable in self._noted:
                return
            self._noted.add(variable)
        if " " not in variable:
            variable = f"`{variable}`"
        print(CHANGED.format(function, variable), file=sys.stderr)

    def interrupt(self, force: bool = False) -> None:
        """End the running and the waiting calls."""
        with self._lock:
            self.stops += 1
        for ref in list(self._running):
            with contextlib.suppress(errors.UnsupportedError, errors.SessionError):  # Dask cannot stop a task
                cancel(ref, force=force)


class TaskWorkers(Workers):
    """Runs each chunk, or each batch of chunks, as a task. `is_like_loky` is described at `Sender`."""

    def __init__(self, options: Mapping[str, Any], *, is_like_loky: bool = False) -> None:
        super().__init__(Sender(sizes.task_options(options), is_like_loky=is_like_loky))
        checked = TaskOptions.build(options)
        # These options count, limit or repeat single calls, or forbid a second run after a crash.
        self.may_batch = checked.max_retries != 0 and not (
            checked.retry_exceptions or checked.max_calls or checked.timeout or checked.max_concurrency
        )

    def run(self, stops: int, packed: PackedChunk) -> Answer:
        assert packed.sent.task is not None
        answer: Answer = self._wait(stops, packed, partial(packed.sent.task.remote, packed.chunk))
        return answer

    def run_batch(self, stops: int, chunks: Sequence[PackedChunk], seconds: float, output: Sink) -> Outcome:
        """Run chunks of one function until `seconds` have passed. `output` gets the notices of the task."""
        elements = Elements(
            map="",
            indices=range(len(chunks)),
            items=[packed.chunk for packed in chunks],
            is_plain=False,
            added=None,
            seconds=seconds,
            is_trial=False,
        )
        task = chunks[0].sent.task
        assert task is not None
        outcome: Outcome = self._wait(stops, chunks[0], partial(task._submit_batch, elements, output))
        return outcome


class ActorWorkers(Workers):
    """Runs the calls in `count` actors. An actor is replaced if it dies, and after `max_calls` calls."""

    def __init__(
        self,
        options: Mapping[str, Any],
        count: int,
        initializer: Callable[..., object] | None,
        initargs: Sequence[object],
        max_calls: int | None,
        *,
        is_like_loky: bool = False,
    ) -> None:
        super().__init__(Sender(task_options=None, is_like_loky=is_like_loky))
        if initializer is not None and not callable(initializer):
            raise TypeError(f"initializer must be a callable, not {initializer!r}.")
        options = sizes.actor_options(options)
        self._class = remote(**{"scheduling_strategy": "SPREAD", **options})(PoolProcess)
        if initializer is None:
            initializer, initargs = tuple, ()
        self._initializer = self.sender.pack_call(initializer, initargs, {}).chunk._replace(search_key="")
        self._name = f"RustRayPool{auto_init().client}Worker"
        self._max_calls = max_calls
        self._context = call_settings.snapshot()  # an actor that replaces another one gets the same settings
        self._idle = queue.SimpleQueue[tuple[ActorHandle, int]]()  # with their numbers of calls
        self._is_ended = False
        self.started: dict[ActorHandle, ObjectRef] = {}  # each actor, with the result of its initializer
        for _ in range(count):
            try:
                self._add_actor()
            except errors.UnsupportedError:  # Dask has no "SPREAD", and chooses the nodes itself
                self._class = remote(**{"num_cpus": 0, **options})(PoolProcess)
                self._add_actor()

    def _add_actor(self) -> None:
        actor = self._context.run(self._class.remote, self._name, next(_actor_numbers))
        idle = self._idle
        self.started[actor] = actor.start.remote(self._initializer)
        # An actor takes no call before it has started, because its resources may never be free.
        self.started[actor].future().add_done_callback(lambda _future: idle.put((actor, 0)))

    def run(self, stops: int, packed: PackedChunk) -> Answer:
        actor, calls = self._idle.get()
        is_alive = True
        try:
            try:
                get(self.started[actor])
            except errors.TaskError as error:
                raise BrokenProcessPool(f"The initializer has failed: {error}") from error
            calls += 1
            answer: Answer = self._wait(stops, packed, partial(actor.run.remote, packed.chunk))
            return answer
        except (errors.ActorError, errors.OutOfMemoryError) as error:
            is_alive = isinstance(error, errors.TaskError)  # the call has raised it
            raise
        finally:
            with self._lock:
                if self._is_ended or not is_connected() or (is_alive and calls != self._max_calls):
                    self._idle.put((actor, calls))
                else:
                    del self.started[actor]
                    kill(actor)
                    self._add_actor()

    def interrupt(self, force: bool = False) -> None:
        """End the actors and their calls."""
        with self._lock, contextlib.suppress(errors.SessionError):  # they have ended with the session
            actors = [] if self._is_ended else list(self.started)
            self._is_ended = True
            for actor in actors:
                kill(actor)
