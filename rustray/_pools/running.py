"""Runs the chunks of a pool in a worker: as tasks (`ChunkRunner`), or in an actor (`PoolProcess`)."""

import contextlib
import multiprocessing
import pickle
import sys
import threading
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from time import perf_counter

from rustray._base.errors import DeserializationError
from rustray._base.system import interrupts
from rustray._client.session import current
from rustray._integrations.multiprocessing import name_process
from rustray._integrations.random_numbers import Seed, start_stream
from rustray._maps.records import Elements, Outcome
from rustray._maps.worker.batch import ElementLoop
from rustray._pickling.copies import Copy, add_cache
from rustray._pools.chunks import Call, CallChunk, ChunkResult
from rustray._pools.variables import WorkerVariables
from rustray._worker.channel import running
from rustray._worker.executor import arguments_text
from rustray._worker.process_exit import finish_pool_process


@dataclass(eq=False)
class ChunkRunner:
    """The function of a pool's tasks. A worker keeps it between the tasks, and so it keeps the pool's variables.

    Attributes
    ----------
    key
        A string that only serves to make the pickle different. Tasks with equal pickles share their leases and this
        object, and so they would share their variables.
    is_like_loky
        Whether the pool is the joblib backend, whose chunks bring their own global variables.
    argv
        The driver's command line.
    """

    key: str
    is_like_loky: bool
    argv: Sequence[str]
    # By thread, because a Dask worker runs tasks in several threads.
    _variables: dict[int, WorkerVariables] = field(default_factory=dict)

    def __call__(self, work: CallChunk | Elements) -> ChunkResult | Outcome:
        """Run a chunk, or a batch whose items are chunks."""
        thread = threading.get_ident()
        variables = self._variables.get(thread)
        if variables is None:
            variables = self._variables[thread] = WorkerVariables(
                is_like_loky=self.is_like_loky, in_actor=False
            )
            add_cache(self)
        try:
            with _command_line(self.argv):
                if isinstance(work, CallChunk):
                    return _run_chunk(work, variables)
                return _run_batch(work, variables)
        finally:
            variables.leave_settings()

    # A worker drops the copies that have opened files, so that the driver can write to these files after the task.

    def copies(self) -> list[Copy]:
        return [copy for variables in list(self._variables.values()) for copy in variables.copies]

    def drop(self, dropped: Collection[Copy]) -> None:
        for thread, variables in list(self._variables.items()):
            if any(copy in dropped for copy in variables.copies):
                self._variables.pop(thread, None)


class PoolProcess:
    """The actor that stands for one process of a pool. `multiprocessing.current_process()` has its name and number."""

    def __init__(self, name: str, number: int, is_like_loky: bool, argv: Sequence[str]) -> None:
        self._argv = argv
        self._variables = WorkerVariables(is_like_loky=is_like_loky, in_actor=True)
        # On Dask, an actor shares a process with other work.
        self._has_own_process = current().backend.owns_workers
        if self._has_own_process:
            name_process(name, number)

    def start(self, initializer: CallChunk) -> None:
        self.run(initializer, is_initializer=True)

    def exit(self) -> None:
        """Run the exit functions. The process ends after this call."""
        if threading.current_thread() is threading.main_thread():  # not so with `max_concurrency`
            finish_pool_process()
        # From this thread, the request would fail the call, and the dashboard would show an error for each process.
        request = threading.Thread(target=current().hooks.on_exit_actor, name="rustray-exit")
        request.start()
        request.join()

    def run(self, chunk: CallChunk, *, is_initializer: bool = False) -> ChunkResult:
        try:
            with _command_line(self._argv):
                return _run_chunk(chunk, self._variables, is_initializer=is_initializer)
        finally:
            if not self._has_own_process:
                self._variables.leave_settings()


@contextlib.contextmanager
def _command_line(argv: Sequence[str]) -> Iterator[None]:
    """Use the driver's `sys.argv` in this block, as the standard pools do. An initializer may parse it again."""
    with contextlib.ExitStack() as stack:
        # The threads of a Dask worker share this list with other work.
        if threading.current_thread() is threading.main_thread():
            stack.callback(setattr, sys, "argv", sys.argv)
            sys.argv = list(argv)
        yield


def _run_batch(batch: Elements, variables: WorkerVariables) -> Outcome:
    """Run chunks with the loop of a map. It stops when the time of the batch is over, and reports a long chunk."""

    def run_element(position: int) -> object:
        answer = _run_chunk(batch.items[position], variables)
        loop.outcome.changed = loop.outcome.changed or answer.changed
        # Most chunks have one call. If its value is a number, it needs no pickle, unlike a list.
        if len(answer.values) == 1:
            return answer.values[0]
        return answer.values

    task = running.get()
    assert task is not None
    loop = ElementLoop(task.name, task, files=None, elements=batch)
    if (error := loop.run(run_element, range(len(batch.items)))) is not None:
        raise error
    return loop.outcome


def _run_chunk(chunk: CallChunk, variables: WorkerVariables, *, is_initializer: bool = False) -> ChunkResult:
    """Unpickle the calls of a chunk, and run them in order. The first error ends the chunk."""
    task = running.get()
    assert task is not None
    task.has_prefix = False  # the original libraries print lines as they are, and scripts use them as data
    task.arguments = ""  # an earlier chunk of this batch may have failed
    calls, streams, began = _load(chunk, variables)
    if is_initializer:
        variables.keep_all()
    around = contextlib.nullcontext
    if chunk.around is not None:
        around = pickle.loads(chunk.around)
    values = []
    with around():
        for position, (function, args, kwargs) in zip(
            chunk.positions[chunk.part], calls[chunk.part], strict=True
        ):
            for generator, seed in streams:
                start_stream(generator, seed, position)
            try:
                values.append(interrupts.call_interruptibly(function, *args, **kwargs))
            except Exception:
                # The error shows the user's arguments. With an empty text, the worker would show the whole chunk.
                task.arguments = arguments_text(function, args, kwargs) or "…"
                raise
            if chunk.seconds is not None and perf_counter() - began > chunk.seconds:
                break
    seconds = perf_counter() - began
    if is_initializer:
        return ChunkResult(values, seconds, changed="")
    return ChunkResult(values, seconds, variables.change())


def _load(
    chunk: CallChunk, variables: WorkerVariables
) -> tuple[list[Call], list[tuple[object, Seed]], float]:
    """Return the calls, the random generators with their seeds, and the `perf_counter` after loading the function."""
    if chunk.authkey is not None:
        multiprocessing.current_process().authkey = chunk.authkey  # a proxy connects while it is unpickled
    function = None
    in_function: list[tuple[int, object]] = []
    try:
        streams = variables.enter(chunk)
        if chunk.function is not None:
            function, in_function = variables.unpickle_function(chunk)
        began = perf_counter()
        rows, in_calls = variables.unpickle(chunk.calls)
    except DeserializationError as error:
        if chunk.authkey is not None and isinstance(error.__cause__, OSError):
            error.add_note(
                "A multiprocessing.Manager must be running on this machine. Otherwise, use an actor."
            )
        raise
    for id_in_driver, generator in (*in_function, *in_calls):
        if id_in_driver in chunk.seeds:
            streams.append((generator, chunk.seeds[id_in_driver]))
    calls = [(function if own is None else own, args, dict(keywords)) for own, args, keywords in rows]
    return calls, streams, began  # type: ignore[return-value]
