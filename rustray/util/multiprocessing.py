"""A process pool with the interface of `multiprocessing.Pool`. Its processes are actors on the cluster.

from rustray.util.multiprocessing import Pool

with Pool() as pool:
    results = pool.map(simulate, range(1000))
"""

from __future__ import annotations

import multiprocessing.dummy
import multiprocessing.pool
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from multiprocessing import TimeoutError  # noqa: A004
from multiprocessing.pool import _helper_reraises_exception, mapstar, starmapstar  # type: ignore[attr-defined]
from queue import SimpleQueue
from typing import Any
from weakref import WeakValueDictionary

from rustray._base.errors import ActorDiedError
from rustray._base.model.options import ActorOptions
from rustray._runtime.api.connect import init, is_initialized
from rustray._runtime.api.core import get, wait
from rustray._runtime.pools.running import Call
from rustray._runtime.pools.sending import SentFunction
from rustray._runtime.pools.sizes import capacity, wait_for_first_node
from rustray._runtime.pools.workers import ActorWorkers

__all__ = ["Pool", "TimeoutError"]

START_S = 10.0
"""Seconds for which a new pool waits for its actors. Actors that start later are used, too."""


class Pool(multiprocessing.pool.ThreadPool):
    """Distributes calls over actors. It has the methods of `multiprocessing.Pool`.

    Parameters
    ----------
    processes
        Number of actors; by default the number of CPUs to which the cluster can grow.
    initializer, initargs
        Function that each actor calls first, and its arguments.
    maxtasksperchild
        Number of calls after which an actor is replaced by a new one.
    context
        Has no effect. The standard library has this parameter.
    ray_address
        The cluster for `rustray.init`, if this program has not joined one.
    ray_remote_args
        Options of `rustray.remote` for the actors, such as {"num_gpus": 1}.
    """

    def __init__(
        self,
        processes: int | None = None,
        initializer: Callable[..., object] | None = None,
        initargs: Iterable[object] = (),
        maxtasksperchild: int | None = None,
        context: object = None,
        ray_address: str | None = None,
        ray_remote_args: Mapping[str, object] | None = None,
    ) -> None:
        self._state = "INIT"  # `__del__` reads it
        if not is_initialized():
            init(ray_address, ignore_reinit_error=True)  # another thread may be faster
        options = ray_remote_args or {}
        if processes is None:
            wait_for_first_node(options)
            processes = capacity(ActorOptions.build(options))
        self._inqueue = calls = _Calls(processes)
        multiprocessing.pool.Pool.__init__(self, processes, maxtasksperchild=maxtasksperchild)
        calls.results = self._cache  # type: ignore[attr-defined]
        try:
            calls.workers = ActorWorkers(
                options, processes, initializer, tuple(initargs or ()), maxtasksperchild
            )
            started = list(calls.workers.started.values())
            # This raises errors of the initializer.
            get(wait(started, num_returns=len(started), timeout=START_S)[0])
        except BaseException:
            self.terminate()
            raise

    @staticmethod
    def Process(  # type: ignore[override]
        _context: object, target: Callable[..., object], args: tuple[object, ...]
    ) -> threading.Thread:
        """Return a thread that waits for the actors. It gets no `maxtasksperchild`, which applies to the actors."""
        return multiprocessing.dummy.DummyProcess(target=target, args=args[:2])

    def __reduce__(self) -> tuple[object, ...]:
        # A global object may have `pool.map` beside what the calls need, as the toolbox of DEAP does.
        return _ParentPool, ()

    def _setup_queues(self) -> None:
        self._outqueue: SimpleQueue[object] = SimpleQueue()
        self._quick_put = self._inqueue.send
        self._quick_get = self._outqueue.get

    def terminate(self) -> None:
        """End the running calls. Results that are not ready raise ActorDiedError."""
        super().terminate()
        for result in list(self._cache.values()):  # type: ignore[attr-defined]
            while isinstance(result, multiprocessing.pool.ApplyResult) and not result.ready():
                result._set(0, (False, ActorDiedError("The pool was terminated.")))  # type: ignore[attr-defined]

    def imap(self, func: Callable[..., Any], iterable: Iterable[Any], chunksize: int | None = 1) -> Any:
        return _Results(super().imap(func, iter(iterable), chunksize))

    def imap_unordered(
        self, func: Callable[..., Any], iterable: Iterable[Any], chunksize: int | None = 1
    ) -> Any:
        return _Results(super().imap_unordered(func, iter(iterable), chunksize))


class _ParentPool:
    """Stands for a pool in another process."""

    def __getattr__(self, name: str) -> object:
        raise AttributeError(
            "A Pool works only in the process that has created it. Create another Pool here."
        )


class _Results(Iterator[Any]):
    """The iterator of `imap`. It has the method `next` even if the calls are sent in chunks."""

    def __init__(self, results: Iterator[Any]) -> None:
        self._results = results

    def __next__(self) -> Any:
        return next(self._results)

    def next(self, timeout: float | None = None) -> Any:
        """Return the next result. Raise TimeoutError after `timeout` seconds, but only if `chunksize` is 1."""
        if isinstance(self._results, multiprocessing.pool.IMapIterator):
            return self._results.next(timeout)
        return next(self._results)


class _Calls(SimpleQueue[object]):
    """Replaces the pipe to the processes. It is limited, too, so `imap` does not read all of its input at once."""

    def __init__(self, processes: int) -> None:
        self.workers: ActorWorkers | None = None
        self.results: Mapping[int, object] = {}  # the unfinished ones, by job
        self._functions: WeakValueDictionary[int, SentFunction] = WeakValueDictionary()  # of maps, by job
        self._space = threading.Semaphore(max(processes, 1))

    def send(self, task: tuple[int, int, Callable[..., object], Any, Any] | None) -> None:
        """Queue a call. The standard library reports an exception as the result of this call."""
        if task is None or self.workers is None:  # all calls have finished, or the pool is terminated
            if self.workers is not None:
                self.workers.interrupt()
            return self.put(None)
        job, index, function, args, kwargs = task
        if function is _helper_reraises_exception:  # the iterable has raised this error
            function(*args)
        if function is mapstar or function is starmapstar:
            call = self._pack_chunk(self.workers, job, *args[0], spreads=function is starmapstar)
        else:
            call = self.workers.value_of(self.workers.sender.pack_call(function, args, kwargs))
        self.put((job, index, self._run, (call,), {}))
        while not self._space.acquire(timeout=0.1) and threading.current_thread()._state == "RUN":  # type: ignore[attr-defined]
            pass

    def _pack_chunk(
        self,
        workers: ActorWorkers,
        job: int,
        function: Callable[..., object],
        inputs: Iterable[Any],
        *,
        spreads: bool,
    ) -> Callable[[], Any]:
        if not spreads:
            inputs = zip(inputs)
        calls: list[Call] = [(function, tuple(args), {}) for args in inputs]
        if isinstance(self.results.get(job), multiprocessing.pool.MapResult):
            sent = self._functions[job] = self._functions.get(job) or workers.sender.send(function)
        else:  # `imap` reads its inputs while the program continues
            sent = workers.sender.current(function, expects_more=True)
        return workers.values_of(workers.sender.pack(sent, calls))

    def _run(self, call: Callable[[], object]) -> object:
        self._space.release()
        return call()
