"""A `concurrent.futures.Executor` that runs functions on the cluster."""

from __future__ import annotations

import concurrent.futures
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TypeVar

from rustray._base.model.options import ActorOptions, TaskOptions
from rustray._pickling.integrations.settings import call_settings
from rustray.util.pool_workers import ActorWorkers, TaskWorkers, capacity

T = TypeVar("T")


class Executor(concurrent.futures.Executor):
    """Runs functions on the cluster, in the place of a `ProcessPoolExecutor`. docs/libraries.md lists the differences.

    Parameters
    ----------
    max_workers
        The most calls at a time. By default, it is enough for the cluster at its present size.
    mp_context
        Has no effect. The standard library has this parameter.
    initializer, initargs
        Function that each worker calls first, and its arguments.
    max_tasks_per_child
        Number of calls after which a worker is replaced by a new one.
    options
        Options of `rustray.remote`, such as ``num_cpus=2``. Each call is a task with these options. With `initializer`
        or `max_tasks_per_child`, each worker is an actor with these options.

    Examples
    --------
    >>> from rustray.util.executor import Executor
    >>> with Executor() as executor:
    ...     sizes = list(executor.map(compress, paths))
    """

    def __init__(
        self,
        max_workers: int | None = None,
        mp_context: object = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[object] = (),
        *,
        max_tasks_per_child: int | None = None,
        **options: object,
    ) -> None:
        if max_tasks_per_child is not None and max_tasks_per_child <= 0:
            raise ValueError(
                f"max_tasks_per_child={max_tasks_per_child!r} is not allowed. Use a number >= 1."
            )
        has_actors = initializer is not None or max_tasks_per_child is not None
        # Half of the tasks wait in the cluster, so that no CPU waits for the program.
        default = (
            capacity(ActorOptions.build(options)) if has_actors else 2 * capacity(TaskOptions.build(options))
        )
        self._max_workers = default if max_workers is None else max_workers  # Dask reads this attribute
        self._threads = concurrent.futures.ThreadPoolExecutor(self._max_workers, "rustray-executor")
        if has_actors:
            self._workers: ActorWorkers | TaskWorkers = ActorWorkers(
                options, self._max_workers, initializer, tuple(initargs), max_tasks_per_child
            )
        else:
            self._workers = TaskWorkers(options)

    def submit(
        self, fn: Callable[..., T], /, *args: object, **kwargs: object
    ) -> concurrent.futures.Future[T]:
        """Run ``fn(*args, **kwargs)`` on the cluster and return its future. Raises SerializationError."""
        context = call_settings.snapshot()
        return self._threads.submit(context.run, context.run(self._workers.pack, fn, args, kwargs))

    def map(
        self,
        fn: Callable[..., T],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        **options: Any,
    ) -> Iterator[T]:
        """Return the results of ``fn(*items)`` in order, as `concurrent.futures.Executor.map` does.

        Each task runs `chunksize` calls. Larger numbers are faster for many short calls.
        """
        if chunksize < 1:
            raise ValueError(f"chunksize={chunksize!r} is not allowed. Use a number >= 1.")
        if chunksize == 1:
            return super().map(fn, *iterables, timeout=timeout, **options)
        calls = zip(*iterables, strict=False)
        chunks = iter(lambda: list(itertools.islice(calls, chunksize)), [])
        results = super().map(_call_many, itertools.repeat(fn), chunks, timeout=timeout, **options)
        return itertools.chain.from_iterable(results)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Stop accepting calls. With `wait`, return when all calls have finished. Ctrl-C then interrupts them.

        `cancel_futures` cancels the calls that are not running. Without `wait`, actors end with this object.
        """
        try:
            self._threads.shutdown(wait, cancel_futures=cancel_futures)
        finally:
            if wait:
                self.terminate_workers()

    def terminate_workers(self, *, force: bool = False) -> None:
        """Shut down, and let the running and the waiting calls fail. `force` kills the processes of tasks."""
        # `cancel_futures` would run callbacks with a lock that `submit` needs.
        self._threads.shutdown(wait=False)
        self._workers.interrupt(force)

    def kill_workers(self) -> None:
        self.terminate_workers(force=True)

    def __exit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is KeyboardInterrupt:
            self.terminate_workers()  # Ctrl-C also reaches the processes of a standard pool
        else:
            self.shutdown()


def _call_many(function: Callable[..., T], calls: list[tuple[object, ...]]) -> list[T]:
    return [function(*args) for args in calls]
