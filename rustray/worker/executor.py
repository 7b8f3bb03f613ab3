"""Runs one task: reads its arguments, calls its function, and packs its result."""

from __future__ import annotations

import contextlib
import os
import pickle
import sys
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from types import GeneratorType
from typing import Any, NoReturn

from rustray import serialization
from rustray.actor import ActorExit
from rustray.client.borrowing import Sharing
from rustray.client.functions import LastCall
from rustray.client.node_link import NodeLink, Requests
from rustray.client.objects import ObjectTable
from rustray.client.records import (
    BLOCK,
    ERROR,
    INLINE_LIMIT,
    LIMIT,
    NUMBERS,
    VALUE,
    Entry,
    WorkerHooks,
    inline,
    packed_size,
)
from rustray.client.tasks import FINISHED, MULTIPLE, UNSTARTED
from rustray.client.values import Blocks, Reader
from rustray.errors import (
    GetTimeoutError,
    ObjectLostError,
    OptionError,
    RustRayError,
    TaskCancelledError,
    WorkerExitedError,
    error_packing,
)
from rustray.errors.error_packing import pack_error
from rustray.model import ids
from rustray.model.ids import ClientNumber
from rustray.model.option_checks import type_text
from rustray.text import counted
from rustray.wire.messages.client_node import Abandon, HoldFor
from rustray.wire.messages.queries import IsMissing
from rustray.wire.messages.specs import Location
from rustray.worker.channel import Channel, Running
from rustray.worker.interruption import Interruption, WorkerStopped
from rustray.worker.metrics import RunMetrics

Answer = tuple[Any, ...]
"""(number, kind, payload[, contains[, borrowed]]): see `Tasks.take_result` and `Sharing.borrowed`."""
PackedResult = tuple[int, Any, list[bytes]]
"""State, payload, and the ids of the references in the value."""
Outputs = tuple[bool, Sequence[tuple[int, bytes]]]
Returns = int | Outputs
"""What a task returns: see `Task.message`."""
Invoke = Callable[[Running, Any, Sequence[Any], dict[str, Any]], Any]
"""Calls the user's code. Receives the task, the key of its function, and the positional and keyword arguments."""


KEEP_SLOT_S = 0.1
"""Seconds for which a task keeps its slot while an existing argument is copied to its node."""
CHECK_ARGUMENT_S = 0.5
"""Seconds until the first check of whether the argument was lost. The time doubles with each check."""
CONGESTED_PAUSE_S = 0.001
"""Seconds between two checks of whether the submitter of a stream has received enough."""


class ArgumentLost(BaseException):
    """An argument must be created again. The task that does this may need the resources of the present task."""

    def __init__(self, oid: bytes) -> None:
        self.oid = oid


class PartialFailure(BaseException):
    """Ends a failed task that can still return some of its results.

    Parameters
    ----------
    error: the error of all other results.
    values: the results by index.
    """

    def __init__(self, error: BaseException, values: dict[int, Any]) -> None:
        self.error = error
        self.values = values


class Exit(BaseException):
    """Ends this worker process after the running task.

    Parameters
    ----------
    text: why an actor is dead, such as "f() called exit_actor()". "" if the node ends the process.
    code: the exit status.
    answer: the result of the task. Without a result, a task is lost with the worker, and an actor's call fails.
    """

    def __init__(self, text: str, code: int, answer: Answer | None = None) -> None:
        self.text = text
        self.code = code
        self.answer = answer

    def without_traceback(self) -> Exit:
        """Return a copy without traceback and context. Their frames would keep the user's objects."""
        return Exit(self.text, self.code, self.answer)


class Executor:
    """Runs the tasks of one worker process.

    Attributes
    ----------
    forked: True in a child process that a task has forked. It must not send results.
    keeps_resources: True after an actor's constructor. Calls keep their resources while they wait for lost arguments.
    retiring: True after the last call that `max_calls` allows. The process ends when its objects are no longer needed.
    actor_ahead: how many values an actor's generators may yield in total before callers take them. 0 means no limit.
    """

    def __init__(
        self,
        link: NodeLink,
        objects: ObjectTable,
        sharing: Sharing,
        blocks: Blocks,
        reader: Reader,
        hooks: WorkerHooks,
        interruption: Interruption,
        requests: Requests,
    ) -> None:
        self._link = link
        self._objects = objects
        self._sharing = sharing
        self._blocks = blocks
        self._reader = reader
        self.hooks = hooks
        self._interruption = interruption
        self._requests = requests
        self.metrics = RunMetrics(link.send)
        self.forked = False
        self.keeps_resources = False
        self.retiring = False
        self.actor_ahead = 0
        self._yielded: dict[tuple[Channel, int], int] = {}

    def run(
        self, channel: Channel, message: tuple[Any, ...], task: Running, invoke: Invoke
    ) -> tuple[Answer, float]:
        """Run a task. Return its answer, and its run time in seconds."""
        lent: list[Entry] = []
        metrics, name = self.metrics, task.name
        cancelled, partial = False, None
        if name != metrics.name:
            metrics.begin(name)
        start = time.perf_counter()
        try:
            answer = self._attempt(channel, message, task, invoke, lent)
        except BaseException as error:
            if self.forked:
                _exit_child(error)
            if isinstance(error, PartialFailure):
                partial = error.values
                error = error.error
            cancelled = is_cancellation(error, message[0])
            answer = self.failure(error, channel, message[0], name)
        if self.forked:
            _exit_child()
        spent = time.perf_counter() - start
        metrics.end(name, spent, answer[1] == ERROR, cancelled, channel.client, task.number)
        if partial:
            answer = self._with_values(answer, partial, channel.client, message[4], name)
        if lent:
            answer = self.with_borrowed(answer, lent)
        return answer, spent

    def _attempt(
        self, channel: Channel, message: tuple[Any, ...], task: Running, invoke: Invoke, lent: list[Entry]
    ) -> Answer:
        # This is a separate function, so that arguments and result are released before `run` checks the refs in use.
        number, name, returns = task.number, task.name, message[4]
        positional, kwargs = self.arguments(message[2], message[3], lent)
        try:
            value = invoke(task, message[1], positional, kwargs)
        except LastCall as last:
            if last.error is not None:
                answer = self.failure(last.error, channel, number, name)
            else:
                answer = self.results(last.value, channel, number, returns, name)
            if self._objects.owns_any():
                self.retiring = True  # other processes need the objects of this worker
                return answer
            raise Exit("", 0, answer) from None
        del positional, kwargs
        if self.forked:
            _exit_child()
        if returns == 1 and type(value) in NUMBERS:
            return message[0], VALUE, pickle.dumps(value, 5)
        return self.results(value, channel, number, returns, name)

    def check_not_cancelled(self, client: ClientNumber, number: int, name: str) -> None:
        """Raise TaskCancelledError if this call of the hosted actor was cancelled."""
        cancelled = self.hooks.cancelled_calls
        if cancelled and (client, number) in cancelled:
            cancelled.discard((client, number))
            error = TaskCancelledError.of(name)
            error.of_task = number  # type: ignore[attr-defined]
            raise error

    def arguments(self, args: Any, deps: Any, lent: list[Entry]) -> tuple[Sequence[Any], dict[str, Any]]:
        """Read the arguments. Add the references in them to `lent`. The submitter holds these references."""
        if not deps and (not args or type(args) is list):
            return args or (), {}
        renamed = {place: oid for place, _state, oid in deps if type(place) is bytes} if deps else None
        if renamed:
            deps = [dep for dep in deps if dep[0] not in renamed]
        with self._sharing.lending(lent, renamed):
            positional, kwargs = self._read(args, lent) if args else ((), {})
            if deps:
                if len(deps) > 1:
                    self._request(deps)
                values = list(positional)
                for place, state, payload in deps:
                    value = self._read(payload if state != BLOCK else (BLOCK, payload), lent)
                    if isinstance(place, int):
                        values[place] = value
                    else:
                        kwargs[place] = value
                positional = tuple(values)
        return positional, kwargs

    def _request(self, deps: Sequence[tuple[Any, int, Any]]) -> None:
        """Request all large arguments in one message, so that the task waits for only one answer of the node."""
        with self._objects.lock:
            self._objects.want([self._sharing.entry_of(oid) for _place, state, oid in deps if state == BLOCK])

    def _read(self, packed: Any, lent: list[Entry]) -> Any:
        if type(packed) is bytes:
            return serialization.deserialize(packed)
        if packed[0] == BLOCK:
            with self._objects.lock:
                entry = self._sharing.entry_of(packed[1])
                self._objects.pin((entry,))
            try:
                self._wait_for_argument(entry)
                return self._reader.value_of(entry)
            finally:
                self._objects.unpin_argument(entry)
        return serialization.deserialize(packed[0], packed[1])

    def _wait_for_argument(self, entry: Entry) -> None:
        timeout, keep_slot_s = CHECK_ARGUMENT_S, KEEP_SLOT_S
        while True:
            try:
                self._interruption.allowed = True
                self._reader.wait_for([entry], timeout, keep_slot_s)
                return
            except GetTimeoutError:
                timeout, keep_slot_s = 2 * timeout, 0.0
            finally:
                self._interruption.allowed = False
            if not self.keeps_resources and self._requests.query(IsMissing(entry.id)):
                raise ArgumentLost(entry.id)

    def with_borrowed(self, answer: Answer, lent: list[Entry]) -> Answer:
        """Add to an answer the references that this process still uses. See `Sharing.borrowed`."""
        borrowed = self._sharing.borrowed(lent)
        if not borrowed:
            return answer
        number, kind, payload, *contains = answer
        return number, kind, payload, contains[0] if contains else [], borrowed

    def results(self, value: Any, channel: Channel, number: int, returns: Returns, name: str) -> Answer:
        if not isinstance(returns, int):
            return self._repeated_results(value, Selection(self, channel, number, returns, name), returns[0])
        if type(value) is GeneratorType and returns > 0:
            return self._generated_results(value, channel, number, returns, name)
        if returns == 1:
            state, payload, contains = self._pack(value, channel.client, number, None, name)
            return (number, state, payload, contains) if contains else (number, state, payload)
        if returns == 0:
            return number, MULTIPLE, []
        if returns < 0:
            count = 0
            ahead, sent_before = divmod(-1 - returns, LIMIT)
            if ahead:
                channel.taken.setdefault(number, sent_before)
            for count, item in enumerate(self._iterate(value, channel, number, name, ahead), 1):
                if count > sent_before:
                    self.send_item(channel, number, count - 1, item, name)
            channel.taken.pop(number, None)
            return number, FINISHED, count
        values = list(value) if hasattr(value, "__len__") else None
        if values is None or len(values) != returns:
            got = f"{len(values)} values" if values is not None else type_text(value)
            raise OptionError(
                f"{name}() has num_returns={returns} but returned {got}. Return exactly {returns} values."
            )
        return number, MULTIPLE, self._pack_all(values, channel.client, number, name)

    def _generated_results(
        self, values: Iterator[Any], channel: Channel, number: int, returns: int, name: str
    ) -> Answer:
        """Return the answer of a generator with a fixed number of results. Each value is stored at once.

        If the generator raises an exception, the missing results have this exception. Values after the last result are
        ignored.
        """
        results: list[tuple[int, Any, list[bytes]]] = []
        try:
            for value in self._iterate(values, channel, number, name):
                if len(results) == returns:
                    break
                results += self._pack_all([value], channel.client, number, name, len(results))
                del value
            if len(results) < returns:
                raise OptionError(f"{name}() has num_returns={returns} but yielded {len(results)} values.")
        except BaseException as error:
            if not results:
                raise
            _number, _kind, packed = self.failure(error, channel, number, name)
            results += [(ERROR, packed, [])] * (returns - len(results))
        return number, MULTIPLE, results

    def _repeated_results(self, value: Any, selection: Selection, is_single: bool) -> Answer:
        values = [value] if is_single and type(value) is not GeneratorType else value
        try:
            for item in self._iterate(values, selection.channel, selection.number, selection.name):
                if selection.add(item):
                    break
                del item
        except BaseException as error:
            return selection.answer(error)
        return selection.answer()

    def _with_values(
        self, answer: Answer, values: dict[int, Any], client: ClientNumber, returns: Returns, name: str
    ) -> Answer:
        """Return an answer with `values` at their indexes. All other results have the error of `answer`."""
        number, _kind, error = answer
        if isinstance(returns, int):
            returns = False, [(index, ids.make_object_id(client, number, index)) for index in range(returns)]
        results = []
        for index, oid in returns[1]:
            result: PackedResult = ERROR, error, []
            if index in values:
                with contextlib.suppress(RustRayError):
                    result = self.pack_as(oid, values[index], client, f"result {index} of {name}()", name)
            results.append(result)
        return number, MULTIPLE, results

    def _iterate(
        self, values: Any, channel: Channel, number: int, name: str, ahead: int = 0
    ) -> Iterator[Any]:
        """Yield the values of a generator task. It can be interrupted in the user's code, and while it waits.

        `ahead` is the maximum number of values that the submitter has not taken yet, 0 for no limit.
        """
        try:
            iterator = iter(values)
        except TypeError:
            iterator = None
        if iterator is None:
            raise TypeError(
                f'{name}() has num_returns="streaming" or "dynamic" but returned {type_text(values)}. Use `yield`, or '
                "return an iterable."
            )
        interruption, count = self._interruption, 0
        while True:
            try:
                interruption.allowed = True
                while channel.must_wait(number, count, ahead) or self.too_far_ahead(channel, number, count):
                    self.check_not_cancelled(channel.client, number, name)
                    time.sleep(CONGESTED_PAUSE_S)
                value = next(iterator)
                count += 1
            except StopIteration:
                return
            finally:
                interruption.allowed = False
            yield value
            del value

    def too_far_ahead(self, channel: Channel, number: int, count: int) -> bool:
        """Return whether a generator must wait after `count` values, because of the limit `actor_ahead`."""
        if not self.actor_ahead:
            return False
        self._yielded[channel, number] = count
        untaken = 0
        for (other, task), yielded in list(self._yielded.items()):
            if task in other.taken and not other.connection.closed:
                untaken += yielded - other.taken[task]
            else:
                self._yielded.pop((other, task), None)  # the generator has ended
        return untaken >= self.actor_ahead

    def _pack(
        self, value: Any, client: ClientNumber, number: int, index: int | None, name: str
    ) -> tuple[int, Any, list[bytes]]:
        """Return (state, payload, contains) of a result for its owner `client`. A large value is stored as a block.

        `index` is the position in a stream, None for a single result.
        """
        packed = serialization.serialize(value, f"the result of {name}()")
        if not (packed.buffers or packed.refs) and len(packed.pickle) < INLINE_LIMIT:
            return VALUE, packed.pickle, []  # the most frequent case
        if packed_size(packed) < INLINE_LIMIT:
            return self._publish(packed, None, client, b"", name)
        oid = (
            ids.make_object_id(client, number, 0)
            if index is None
            else ids.make_stream_id(client, number, index)
        )
        return self._publish(packed, self._blocks.write(packed), client, oid, name, index is None)

    def pack_as(self, oid: bytes, value: Any, client: ClientNumber, what: str, name: str) -> PackedResult:
        """Pack a result with the id `oid`. `what` describes it in errors."""
        packed = serialization.serialize(value, what)
        location = self._blocks.write(packed) if packed_size(packed) >= INLINE_LIMIT else None
        return self._publish(packed, location, client, oid, name)

    def _pack_all(
        self, values: list[Any], client: ClientNumber, number: int, name: str, first: int = 0
    ) -> list[tuple[int, Any, list[bytes]]]:
        """Pack results from the index `first`. If one of them fails, abandon the blocks of the other results."""
        packed = [
            serialization.serialize(value, f"result {index} of {name}()")
            for index, value in enumerate(values, first)
        ]
        locations: list[Location | None] = []
        self._blocks.request(one for one in packed if packed_size(one) >= INLINE_LIMIT)
        try:
            for one in packed:
                locations.append(self._blocks.write(one) if packed_size(one) >= INLINE_LIMIT else None)
        except BaseException:
            for location in filter(None, locations):
                self._link.send(Abandon(location.segment, location.offset))
            raise
        return [
            self._publish(one, location, client, ids.make_object_id(client, number, index), name)
            for index, (one, location) in enumerate(zip(packed, locations, strict=True), first)
        ]

    def _publish(
        self,
        packed: serialization.Packed,
        location: Location | None,
        client: ClientNumber,
        oid: bytes,
        name: str,
        is_result: bool = False,
    ) -> tuple[int, Any, list[bytes]]:
        """Return (state, payload, contains) of a packed result. `location` is the block of a large result.

        `is_result` is described at `Blocks.seal`.
        """
        contains = [entry.id for entry in self._sharing.share(packed.refs)] if packed.refs else []
        if location is None:
            if contains:
                # "Sender holds for receiver", see docs/object-references.md
                self._link.send(HoldFor(client, contains))
            return VALUE, inline(packed), contains
        self._blocks.seal(oid, location, contains, client, f"{name}()", is_result)
        # A client on another node asks its own node for a copy.
        is_here = ids.node_of(client) == ids.node_of(self._link.client)
        return BLOCK, tuple(location) if is_here else self._blocks.size_of(location), []

    def send_item(self, channel: Channel, number: int, index: int, item: Any, name: str) -> None:
        """Send one value of a stream immediately. Wait while the submitter is slow."""
        self.check_not_cancelled(channel.client, number, name)
        while channel.connection.congested:
            time.sleep(CONGESTED_PAUSE_S)  # the background thread sends in the meantime
            self.check_not_cancelled(channel.client, number, name)
        channel.send(("yield", number, index, *self._pack(item, channel.client, number, index, name)))

    def failure(self, error: BaseException, channel: Channel, number: int, name: str) -> Answer:
        """Return the answer of a task that raised `error`. Raise `Exit` if the error ends this process."""
        if isinstance(error, Exit):
            raise error
        if isinstance(error, ActorExit):
            raise Exit(f"{name}() called exit_actor() (pid {self._link.pid})", 0)
        if isinstance(error, ArgumentLost):
            return number, UNSTARTED, error.oid
        if isinstance(error, WorkerStopped):
            raise Exit("", 0)
        if isinstance(error, SystemExit):
            code = error.code if isinstance(error.code, int) else 1 if error.code else 0
            if self.hooks.hosted_actor is not None:
                raise Exit(f"{name}() called sys.exit({error.code!r}) (pid {self._link.pid})", code)
            packed = error_packing.pack_system_error(
                WorkerExitedError(
                    f"Task {name}() called sys.exit({error.code!r}), which ends its worker process. Return from "
                    "the function, or raise an exception.",
                    exit_code=code,
                )
            )
            raise Exit("", code, (number, ERROR, packed))
        if is_cancellation(error, number):
            return number, ERROR, error_packing.pack_system_error(TaskCancelledError.of(name))
        if isinstance(error, RustRayError) and not error.__traceback__:
            return number, ERROR, error_packing.pack_system_error(error)
        task_id = ids.make_object_id(channel.client, number, 0)
        return number, ERROR, pack_error(error, name, pid=self._link.pid, task_id=task_id)


class Selection:
    """Stores the needed values of a task that runs again because results were lost. See `client.lineage`."""

    def __init__(
        self, executor: Executor, channel: Channel, number: int, outputs: Outputs, name: str
    ) -> None:
        self._executor = executor
        self.channel = channel
        self.number = number
        self.name = name
        self._needed = outputs[1]
        self._count = 0
        self._results: list[PackedResult] = []

    def add(self, value: Any) -> bool:
        """Take the next value of the task. Return whether it was the last one that is needed."""
        position, needed, results = self._count, self._needed, self._results
        self._count += 1
        while len(results) < len(needed) and needed[len(results)][0] == position:  # it can have two ids
            oid, what = needed[len(results)][1], f"result {position} of {self.name}()"
            results.append(self._executor.pack_as(oid, value, self.channel.client, what, self.name))
        return len(results) == len(needed)

    def answer(self, error: BaseException | None = None) -> Answer:
        """Return the answer of the task. The missing results have `error`, if the task has raised one."""
        if missing := len(self._needed) - len(self._results):
            error = error or ObjectLostError(
                f"A value of {self.name}() is lost. The task ran again to compute it, but this time it ended after "
                f"{counted(self._count, 'value')}. Let it yield the same values in each run."
            )
            _number, _kind, packed = self._executor.failure(error, self.channel, self.number, self.name)
            self._results += [(ERROR, packed, [])] * missing
        return self.number, MULTIPLE, self._results


def is_cancellation(error: BaseException, number: int) -> bool:
    """Return whether a task that raised `error` counts as cancelled. As in Ray, this includes any KeyboardInterrupt."""
    return isinstance(error, KeyboardInterrupt) or getattr(error, "of_task", None) == number


def _exit_child(error: BaseException | None = None) -> NoReturn:
    """End a process that a task has forked, because the function of the task has ended in it."""
    code: Any = 0
    if isinstance(error, SystemExit):
        code = error.code
    elif error is not None:
        code = 1
        traceback.print_exception(error, file=sys.__stderr__)
    os._exit(code if isinstance(code, int) else 0 if code is None else 1)
