"""Runs one task: reads its arguments, calls its function, and packs its result.

`TaskExecutor.run` runs every task and every call of an actor, on all backends. A call of an async method takes the same
steps in `coroutines.run_coroutine`.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import pickle
import struct
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from types import GeneratorType
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

import rustray._pickling as serialization
from rustray._base.entity import entity
from rustray._base.errors import (
    OptionError,
    RustRayError,
    TaskCancelledError,
    WorkerExitedError,
    error_packing,
)
from rustray._base.errors.error_packing import pack_error
from rustray._base.errors.short_values import named
from rustray._base.model import ids
from rustray._base.model.atoms import NUMBERS
from rustray._base.model.option_checks import type_text
from rustray._base.system import interrupts
from rustray._base.system.programs import START_S
from rustray._base.wire.messages.tasks import (
    Call,
    ModuleNote,
    Outcome,
    Pickled,
    Plain,
    Selected,
    Stored,
    TaskAnswer,
    TaskFailure,
    Unstarted,
    Value,
)
from rustray._client.functions import LastCall, LimitedCalls, signature_of
from rustray._client.inputs import input_of_call
from rustray._client.records import DEBUGGER, INLINE_LIMIT, Entry, Running
from rustray._client.session import Session
from rustray._client.snapshots import use_context
from rustray._client.tasks import results_of
from rustray._client.values import KEEP_SLOT_S
from rustray._integrations import pyro
from rustray._integrations.mlflow import end_open_runs
from rustray._worker import local_modules
from rustray._worker.channel import Submitter, running
from rustray._worker.failures import kept_failures
from rustray._worker.interruption import Interruption, WorkerStopped
from rustray._worker.metrics import LONG_S, RunMetrics
from rustray._worker.output import TaskOutput
from rustray._worker.results import Results
from rustray._worker.time_limits import Clock, Clocks
from rustray.actor import ActorExit

if TYPE_CHECKING:
    from rustray._worker.sampler import Sampler

Find = Callable[[Call], Callable[..., object]]
"""Returns the function or method that a call runs."""

MAX_ARGUMENTS = 10
"""The number of arguments that an error shows."""
CONGESTED_PAUSE_S = 0.001
"""Seconds between two checks of whether the submitter of a stream has received enough."""
_PICKLED_NONE = pickle.dumps(None, 5)
_INT_PICKLE = struct.Struct("<3sic")
_INT_START = pickle.PROTO + b"\5" + pickle.BININT


class TaskFiles(Protocol):
    """The methods are described at `_file_sync.worker.WorkerFiles`."""

    def before_task(self) -> str: ...
    def after_task(self, task: Running) -> None: ...


@dataclass(eq=False)
class ArgumentLost(BaseException):
    """An argument must be created again. The task that does this may need the resources of the present task."""

    oid: bytes


@dataclass(eq=False)
class PartialFailure(BaseException):
    """Ends a failed task that can still return some of its results.

    Parameters
    ----------
    error
        The error of all other results.
    values
        The results by index.
    """

    error: BaseException
    values: dict[int, object]


@dataclass(eq=False)
class Exit(BaseException):
    """Ends this worker process after the running task.

    Parameters
    ----------
    text
        Why an actor is dead, such as "f() called exit_actor()". "" if the node ends the process.
    code
        The exit status.
    answer
        The result of the task. Without a result, a task is lost with the worker, and an actor's call fails.
    """

    text: str
    code: int
    answer: TaskAnswer | None = None

    def without_traceback(self) -> Exit:
        """Return a copy without traceback and context. Their frames would keep the user's objects."""
        return Exit(self.text, self.code, self.answer)


@entity
class TaskExecutor:
    """Runs the tasks of one process.

    Attributes
    ----------
    output, metrics
        None if this process does not capture the output of tasks, or does not measure them.
    inline_limit
        Results of this many bytes or more are stored.
    forked
        True in a child process that a task has forked. It must not send results.
    keeps_resources
        True after an actor's constructor. Calls keep their resources while they wait for lost arguments.
    retiring
        True after the last call that `max_calls` allows, or a fatal error of a GPU. The process takes no further task.
    clocks
        None if this process runs no tasks with time limits.
    files
        None on the program's machine.
    """

    session: Session
    interruption: Interruption
    output: TaskOutput | None = None
    metrics: RunMetrics | None = None
    inline_limit: float = INLINE_LIMIT
    forked: bool = False
    keeps_resources: bool = False
    retiring: bool = False
    clocks: Clocks | None = None
    files: TaskFiles | None = None

    def __post_init__(self) -> None:
        local_modules.install()

    def run(self, channel: Submitter, call: Call, task: Running, find: Find) -> tuple[TaskAnswer, float]:
        """Run a task. Return its answer, and its run time in seconds. Raise `Exit` if the task ends this process."""
        lent: list[Entry] = []
        interruption = self.interruption
        cancelled = False
        token = running.set(task)
        start = self.begin(task)
        try:
            if call.observer:
                task.observer = call.observer
                sampler().begin(task)
            outcome = self._attempt(channel, call, task, find, lent)
        except BaseException as error:
            cancelled = is_cancellation(error, task.number)
            outcome = self.failure(error, channel, call, task)
        finally:
            if interruption.current is task:
                interruption.allowed = False
                if not self.keeps_resources:  # the programs and the streams of an actor are part of its state
                    if cancelled or interruption.interrupted is task:
                        interruption.programs.end()
                    if self.output is not None:
                        self.output.restore()
                interruption.current = interruption.cancelled = None
            running.reset(token)
            if call.observer:
                sampler().end(task)
        return self.end(task, call, outcome, lent, start, cancelled)

    def begin(self, task: Running) -> float:
        """Record that a task begins. Return the time for `end`."""
        metrics = self.metrics
        if metrics is not None and task.name != metrics.name:
            metrics.begin(task.name)
        return time.perf_counter()

    def end(
        self, task: Running, call: Call, outcome: Outcome, lent: list[Entry], start: float, cancelled: bool
    ) -> tuple[TaskAnswer, float]:
        """Send the last output of a task, and return the result of `run`. `lent` is described at `arguments`."""
        if self.forked:
            _exit_child()
        spent = time.perf_counter() - start
        if spent > START_S and not self.keeps_resources:
            self.interruption.programs.mark()
        metrics = self.metrics
        if (
            metrics is not None
            and spent <= LONG_S
            and type(outcome) is bytes
            and task.name in (quick := metrics.quick)
        ):
            metrics.last = task.number
            quick[task.name].append(spent)
        elif metrics is not None:
            failed = type(outcome) is not bytes and any(
                isinstance(result, TaskFailure) for result in results_of(outcome)
            )
            if spent <= LONG_S:
                text = ""
            elif task.input is None:
                text = input_of_call(call)
            else:
                text = task.input
            # The arguments have no names, because keywords would slow down each task.
            metrics.end(
                task.name,
                spent,
                failed,
                cancelled,
                task.channel.client,
                task.number,
                input=text,
                elements=task.elements,
                kept_errors=task.kept_errors,
            )
        if "mlflow" in sys.modules and not self.keeps_resources and (note := end_open_runs()):
            task.notify(ModuleNote(note, topics=[f"MLflow in {task.name}"], is_advice=True))
        if "pyro" in sys.modules and not self.keeps_resources and pyro.has_new_parameters():
            task.notify(pyro.store_note(task.name))
        if self.files is not None:
            self.files.after_task(task)
        if self.output is not None:
            self.output.end_of(task)
        borrowed = tuple(self.session.sharing.borrowed(lent)) if lent else ()
        return TaskAnswer(task.number, outcome, borrowed), spent

    def _attempt(
        self, channel: Submitter, call: Call, task: Running, find: Find, lent: list[Entry]
    ) -> Outcome:
        # This is a separate function, so that arguments and result are released before `end` checks the refs in use.
        if self.files is not None:
            task.copy = self.files.before_task()
        # The function comes first, because the arguments may need its modules.
        function = find(call)
        args, kwargs = self.arguments(call, lent)
        if self.session.hooks.cancelled_calls:
            self.check_not_cancelled(task)
        interruption = self.interruption
        try:
            try:
                if interruption.current is task:  # only the main thread can be interrupted
                    interruption.allowed = True
                    if interruption.cancelled is not None:  # cancelled while the arguments were read
                        interruption.tick()
                if call.timeout:
                    value = self.clock_of(task, call).run(partial(function, *args, **kwargs))
                else:
                    value = _call(function, args, kwargs)
            except Exception:
                # A pool has already described the call of the user's function.
                task.arguments = task.arguments or arguments_text(function, args, kwargs)
                raise
            finally:
                interruption.allowed = False
                if "rustray._integrations.matplotlib_backend" in sys.modules and self.output is not None:
                    self.output.show_figures(task)  # before packing, because the result may contain a figure
        except LastCall as last:
            if last.error:
                task.arguments = task.arguments or arguments_text(function, args, kwargs)
            return self._after_last_call(last, channel, call, task)
        del args, kwargs
        if self.forked:
            _exit_child()
        if self.session.hooks.cancelled_calls:
            self.check_not_cancelled(task)
        if call.returns == 1 and type(value) in NUMBERS:
            # The start of a pickler would take a tenth of the time of an empty task.
            if type(value) is int and value.bit_length() < 32:
                return _INT_PICKLE.pack(_INT_START, value, pickle.STOP)
            return _PICKLED_NONE if value is None else pickle.dumps(value, 5)
        if type(value) is GeneratorType:
            check_generator(function, call, task)
        return self.outcome(value, channel, call, task)

    def clock_of(self, task: Running, call: Call) -> Clock:
        assert self.clocks is not None
        return self.clocks.of(task, call.timeout)

    def _after_last_call(self, last: LastCall, channel: Submitter, call: Call, task: Running) -> Outcome:
        if last.error is not None:
            outcome = self.failure(last.error, channel, call, task)
        else:
            outcome = self.outcome(last.value, channel, call, task)
        if not self.session.objects.owns_any() and task.observer != DEBUGGER:
            raise Exit("", 0, TaskAnswer(task.number, outcome)) from None
        self.retiring = True  # other processes need the objects or the frames of this worker
        return outcome

    def check_not_cancelled(self, task: Running) -> None:
        """Raise TaskCancelledError if this call of the hosted actor was cancelled."""
        cancelled = self.session.hooks.cancelled_calls
        key = (task.channel.client, task.number)
        if key in cancelled:
            cancelled.discard(key)
            error = TaskCancelledError.of(task.name)
            error.of_task = task.number  # type: ignore[attr-defined]
            raise error

    # -- arguments -------------------------------------------------------------------------------------

    def arguments(self, call: Call, lent: list[Entry]) -> tuple[Sequence[object], dict[str, object]]:
        """Read the arguments. Add the references in them to `lent`. The submitter holds these references."""
        if self.files is not None:
            self.files.before_task()
        if call.context:
            with self.session.sharing.lending(lent, call.renamed):
                use_context(call.context)
        args = call.args
        if args is None:
            return (), {}
        if isinstance(args, Plain) and not call.deps:
            return args.values, {}
        objects = self.session.objects
        sharing = self.session.sharing
        with sharing.lending(lent, call.renamed):
            both: Any = (args.values, {}) if isinstance(args, Plain) else self._read(args)
            positional, kwargs = both
            if len(call.deps) > 1 and (
                stored := [dep.value.id for dep in call.deps if isinstance(dep.value, Stored)]
            ):
                # Request all large arguments in one message, so that the task waits for only one answer of the node.
                with objects.lock:
                    objects.want(list(map(sharing.entry_of, stored)))
            positional = list(positional)
            for dep in call.deps:
                if isinstance(dep.position, int):
                    positional[dep.position] = self._read(dep.value)
                else:
                    kwargs[dep.position] = self._read(dep.value)
        return positional, kwargs

    def _read(self, value: Value) -> Any:
        if isinstance(value, bytes):
            return serialization.deserialize(value)
        if isinstance(value, Pickled):
            return serialization.deserialize(value.pickle, value.buffers)
        session = self.session
        with session.objects.lock:
            entry = session.sharing.entry_of(value.id)
            session.objects.pin((entry,))
        try:
            self._wait_for_argument(entry)
            return session.reader.value_of(entry)
        finally:
            session.objects.unpin_argument(entry)

    def _wait_for_argument(self, entry: Entry) -> None:
        reader = self.session.reader
        try:
            self.interruption.allowed = True
            if reader.wait_for_copy(entry):
                return
            if not self.keeps_resources:
                raise ArgumentLost(entry.id)
            reader.wait_for([entry], None)
        finally:
            self.interruption.allowed = False

    # -- results ---------------------------------------------------------------------------------------

    def results(self, channel: Submitter, call: Call, task: Running) -> Results:
        return Results(self.session, channel, task, call.returns, self.inline_limit)

    def outcome(self, value: object, channel: Submitter, call: Call, task: Running) -> Outcome:
        """Pack what the function has returned. If it is a generator, run it."""
        results = self.results(channel, call, task)
        returns = call.returns
        is_generator = type(value) is GeneratorType
        if isinstance(returns, int) and not (is_generator and returns):
            return results.of_value(value)
        if isinstance(returns, Selected) and returns.is_single and not is_generator:
            value = [value]
        try:
            for item in self._iterate(value, results, task):
                self.check_not_cancelled(task)
                if results.add(item):
                    break
                del item
            return results.end()
        except BaseException as error:
            if not results.packed:
                raise
            return results.with_failure(self.pack_failure(error, task), {})

    def _iterate(self, values: Any, results: Results, task: Running) -> Iterator[object]:
        """Yield the values of a generator task. It can be interrupted in the user's code, and while it waits."""
        try:
            iterator = iter(values)
        except TypeError:
            iterator = None
        if iterator is None:
            raise TypeError(
                f'{task.name}() has num_returns="streaming" or "dynamic" but returned {type_text(values)}. '
                "Use `yield`, or return an iterable."
            )
        while True:
            try:
                self.interruption.allowed = True
                if results.must_wait():
                    self._wait_for_submitter(results, task)
                # The interrupt has come at a moment that allowed none.
                if self.interruption.cancelled is not None:
                    self.interruption.tick()
                value = _call(next, [iterator], {}) if task.clock is None else task.clock.run(next, iterator)
            except StopIteration:
                return
            finally:
                self.interruption.allowed = False
            yield value
            del value

    def _wait_for_submitter(self, results: Results, task: Running) -> None:
        """Wait until a generator may continue. Lend the slot, because the submitter may be waiting for other tasks."""
        lend = self.session.hooks.lend
        lends_at = time.monotonic() + KEEP_SLOT_S
        with contextlib.ExitStack() as lending:
            while results.must_wait():
                self.check_not_cancelled(task)
                if lend is not None and time.monotonic() > lends_at:
                    lending.enter_context(lend())
                    lend = None
                interrupts.sleep(CONGESTED_PAUSE_S)  # the background thread sends in the meantime

    def failure(self, error: BaseException, channel: Submitter, call: Call, task: Running) -> Outcome:
        """Return the outcome of a task that raised `error`. Raise `Exit` if the error ends this process."""
        if isinstance(error, ArgumentLost):
            return Unstarted(error.oid)
        if not isinstance(error, PartialFailure):
            return self.pack_failure(error, task)
        failure = self.pack_failure(error.error, task)
        return (
            self.results(channel, call, task).with_failure(failure, error.values) if error.values else failure
        )

    def pack_failure(self, error: BaseException, task: Running) -> TaskFailure:
        """Pack the exception of a task, with its frames. Raise `Exit` if it ends this process."""
        name = task.name
        number = task.number
        pid = self.session.link.pid
        if self.forked:
            _exit_child(error)
        if isinstance(error, Exit):
            raise error
        if isinstance(error, ActorExit):
            raise Exit(f"{name}() called exit_actor() (pid {pid})", 0)
        if isinstance(error, WorkerStopped):
            raise Exit("", 0)
        if isinstance(error, SystemExit):
            code = error.code if isinstance(error.code, int) else int(bool(error.code))
            if self.session.hooks.hosted_actor is not None:
                raise Exit(f"{name}() called sys.exit({error.code!r}) (pid {pid})", code)
            packed = error_packing.pack_system_error(
                WorkerExitedError(
                    f"{name}() called sys.exit({error.code!r}), which ends its worker process. Return from "
                    "the function, or raise an exception.",
                    exit_code=code,
                )
            )
            raise Exit("", code, TaskAnswer(number, TaskFailure(packed)))
        if is_cancellation(error, number):
            return cancellation(name)
        is_own_timeout = task.clock is not None and error is task.clock.error
        if is_own_timeout:
            self.session.tasks.cancel_children(task.channel.lease, number)
        if isinstance(error, RustRayError) and (is_own_timeout or not error.__traceback__):
            return TaskFailure(error_packing.pack_system_error(error))
        self.session.project.explain(error)
        self.session.hooks.on_error(error, task)
        task_id = ids.make_object_id(task.channel.client, number, 0)
        keep = partial(kept_failures.add, task)
        return TaskFailure(
            pack_error(error, name, pid=pid, task_id=task_id, arguments=task.arguments, keep=keep)
        )


def sampler() -> Sampler:
    from rustray._worker.sampler import sampler  # here, because few workers need it

    return sampler


def arguments_text(
    function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
) -> str:
    """Describe the arguments of a call, such as "path='a.csv', rate=0.1"."""
    if isinstance(function, LimitedCalls):
        function = function.function
    signature = signature_of(function)[0]
    parameters = signature.parameters.values() if signature else ()
    names = [
        parameter.name for parameter in parameters if parameter.kind <= parameter.POSITIONAL_OR_KEYWORD
    ] + [""] * len(args)
    pairs = [*zip(names, args, strict=False), *kwargs.items()]
    parts = named(pairs[:MAX_ARGUMENTS])
    if len(pairs) > MAX_ARGUMENTS:
        parts.append("…")
    return ", ".join(parts)


def check_generator(function: object, call: Call, task: Running) -> None:
    """Raise OptionError if the first value of a returned generator would silently become the only result."""
    if call.returns == 1 and not inspect.isgeneratorfunction(function):
        raise OptionError(
            f"{task.name}() has one result, but returned a generator. Return a list, or set "
            'num_returns="streaming" for a remote function.'
        )


def cancellation(name: str) -> TaskFailure:
    return TaskFailure(error_packing.pack_system_error(TaskCancelledError.of(name)))


def is_cancellation(error: BaseException, number: int) -> bool:
    """Return whether a task that raised `error` counts as cancelled. As in Ray, this includes any KeyboardInterrupt."""
    if isinstance(error, PartialFailure):
        error = error.error
    return isinstance(error, KeyboardInterrupt) or getattr(error, "of_task", None) == number


@interrupts.interruptible
def _call(function: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> object:
    """Do the same as `call_interruptibly`, but faster."""
    return function(*args, **kwargs) if kwargs else function(*args)


@interrupts.interruptible
def call_without_exit(function: Callable[..., object], *arguments: object) -> object:
    """Call the code of a cell or a workspace. Its `sys.exit` becomes an error, because the worker has its variables."""
    pid = os.getpid()
    try:
        return function(*arguments)
    except WorkerStopped, ActorExit:
        raise
    except SystemExit as error:
        if os.getpid() != pid:
            _exit_child(error)
        message = f"The code has called sys.exit({error.code!r})."
        raise RuntimeError(message).with_traceback(error.__traceback__) from None


def _exit_child(error: BaseException | None = None) -> NoReturn:
    """End a process that a task has forked, because the function of the task has ended in it."""
    code: object = 0
    if isinstance(error, SystemExit):
        code = error.code
    elif error is not None:
        code = 1
        traceback.print_exception(error, file=sys.__stderr__)
    os._exit(code if isinstance(code, int) else int(code is not None))
