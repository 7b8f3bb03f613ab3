"""A worker process. It runs the tasks of its leases in the main thread, or hosts an actor.

The main thread polls the sockets itself while it has no task (`_client.reactor`). While it runs a task, the background
thread polls them, to receive cancellations and to send results and output.
"""

from __future__ import annotations

import contextlib
import faulthandler
import functools
import gc
import importlib
import os
import pickle
import socket
import sys
import threading
import time
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import TYPE_CHECKING, Any, NoReturn

from rustray._base import logs, patches
from rustray._base.errors import OptionError, RuntimeEnvSetupError
from rustray._base.model.ids import RANK_CLASS, LeaseNumber, is_internal_code, node_client, node_of
from rustray._base.model.inspection import ThreadStack
from rustray._base.model.resources import GPU
from rustray._base.runtime_env import Filter, set_warning_filters
from rustray._base.system.files import open_files
from rustray._base.system.memory import keep_big_buffers, return_free_memory, return_spare_memory
from rustray._base.system.modules import imported
from rustray._base.system.processes import peak_memory, signal_receiver
from rustray._base.wire.clock_file import STACK_SIGNAL, ClockFile, clock_path, wait_path
from rustray._base.wire.frames import Connection
from rustray._base.wire.messages import FieldError, Invalid, client_node
from rustray._base.wire.messages.node_zygote import NO_THREAD
from rustray._base.wire.messages.queries import Debug, EditActor, ListReceivedClasses, StillThere
from rustray._base.wire.messages.specs import ActorSpec
from rustray._base.wire.messages.tasks import (
    WARM_UP,
    Call,
    CallRetried,
    CancelTask,
    FromSubmitter,
    ItemsTaken,
    Notice,
    ReturnTasks,
    RunTasks,
    TaskAnswer,
    TasksReturned,
    TaskWaits,
    UseFunction,
)
from rustray._base.wire.page import LeasePage
from rustray._client import snapshots
from rustray._client.actor_target import call_name
from rustray._client.cancellation import awaits_results
from rustray._client.delivery import deliver_calls
from rustray._client.node_backend import NodeBackend
from rustray._client.objects import ObjectRef
from rustray._client.process_context import Changes, ProcessContext
from rustray._client.records import OwnActor, Running, WorkerHooks
from rustray._client.session import Session, set_current
from rustray._console import wait_warnings
from rustray._console.output import Output
from rustray._fingerprints.files.events import note_interrupt, unobserved
from rustray._integrations import host
from rustray._integrations.multiprocessing import name_process
from rustray._integrations.settings.cell_settings import release_settings
from rustray._integrations.settings.task_settings import task_settings
from rustray._integrations.subprocess import mark_timed_waits
from rustray._pickling import copies
from rustray._pickling.classes import received_classes
from rustray._pickling.compiled_libraries import LoadedLibraries
from rustray._worker import main_module
from rustray._worker.actor import ActorHost, retried_error
from rustray._worker.channel import FLUSH_S, Inbox, OwnerChannel, ResultSender, SlotLending, running
from rustray._worker.executor import Exit, Find, TaskExecutor, cancellation
from rustray._worker.failures import kept_failures
from rustray._worker.function_cache import FUNCTIONS_KEPT, LoadedFunctions
from rustray._worker.gpus import WorkerGpus
from rustray._worker.idle import IdleSleep
from rustray._worker.inspection import read_stacks
from rustray._worker.interruption import Interruption
from rustray._worker.metrics import RunMetrics
from rustray._worker.open_files import OpenFiles
from rustray._worker.output import TaskOutput
from rustray._worker.peek import pause
from rustray._worker.peek.answers import Peeks
from rustray._worker.process_exit import clean_up, exit_process, flush_files
from rustray._worker.process_state import ProcessState
from rustray._worker.time_limits import Clocks

if TYPE_CHECKING:
    from rustray._file_sync.worker import NodeFiles

LAST_SEND_S = 2.0
"""Seconds within which the sockets must take the last messages of a worker that ends."""
COLLECT_BYTES = 16 << 20
"""The garbage collector runs at the end of a lease if the peak memory has grown by this much since its last run."""
COLLECT_SHARE = 0.05
"""A busy worker spends at most this share of its time on freeing old functions, whatever it has imported."""
PAUSE_S = 1.0
"""Seconds after a lease in which a worker still counts as busy. Its ticks must continue longer: see `idle.QUIET_S`."""
SHORT_QUEUE = 16
"""If fewer calls than this wait for an actor, each result is sent immediately. Otherwise, results are sent together."""


class Worker:
    """Creates the parts of one worker process, receives its tasks, and runs them in the main thread."""

    def __init__(self, sock: socket.socket) -> None:
        self._channels: dict[int, ResultSender] = {}
        self._actor: ActorHost | None = None
        self._functions = LoadedFunctions()
        self._has_unchecked_task = False
        self._durations: dict[str | bytes, float] = {}
        """How long each function ran the last time, in seconds."""
        self._lease_has_ended = False
        self._gpus: WorkerGpus | None = None
        self._gpu_orders: dict[int, str] = {}
        """See `Serve.gpu_order`, by lease."""
        self._is_spent = False
        """Whether this process takes no further task. It ends when no other process needs it."""
        self._checks_libraries = False
        """Whether tasks have arrived since the last check of this process's compiled libraries."""
        self._collected_at = peak_memory()
        self._next_collection = 0.0
        self._busy_until = 0.0
        self._files: NodeFiles | None = None
        self._own_files: set[tuple[int, int]] = set()
        self._find: Find = self._find_function
        self._found: Any = None
        """The function of the last task."""
        self._function = b""
        """The key of the function of the lease whose task ran last."""
        self._process_context: Changes | None = None
        """The process context of the lease whose task ran last."""
        self._inbox = Inbox()
        self._output = TaskOutput(self._main_task, self._channels)
        hooks = self._hooks = WorkerHooks(
            running=running.get,
            interrupted=lambda: self._interruption.interrupted,
            function_name=self._function_name,
            clock=lambda task: self._clocks.of(task),
            lend=lambda: self._lending.lend(),
            publish=self._output.publish,
            pass_ordered_line=self._output.pass_ordered_line,
            on_background=self._flush,
        )
        on = hooks.handlers.on
        on(client_node.Serve, self._on_serve)
        on(client_node.HostActor, lambda message: self._on_host(message.actor, message.spec))
        on(client_node.Terminate, lambda _message: self._on_terminate())
        on(client_node.ClassesUnused, lambda message: self._functions.forget(message.keys))
        on(client_node.EndLease, self._on_end_lease)
        on(client_node.RetireWorker, lambda _message: self._on_retire())
        on(client_node.ShowStacks, self._on_show_stacks)
        on(client_node.ExitWhenIdle, lambda _message: self._on_exit_when_idle())
        self._node = NodeBackend(sock)
        output = Output(self._output.forward)
        session = self._session = Session(self._node, output, hooks)
        output.on_written = session.project.on_written
        session.objects.unread_errors.forward = session.requests.notify_driver
        self._interruption = Interruption(self._inbox.lock, note_interrupt)
        self._lending = SlotLending(
            session.send,
            self._inbox,
            self._channels,
            hooks,
            lambda: threading.main_thread() not in session.waits.keeping and awaits_results(session),
        )
        self._metrics = RunMetrics(session.send)
        self._clocks: Clocks = Clocks(self._interruption, self._open_clock_file)
        self._executor = TaskExecutor(
            session, self._interruption, self._output, self._metrics, clocks=self._clocks
        )
        self._idle_sleep = IdleSleep(
            session.reactor,
            session.send,
            lambda: bool(self._running_tasks()) or awaits_results(session) or kept_failures.is_large,
        )
        session.questions.on(Debug, lambda query, answer: answer(kept_failures.debug(query, self._output)))
        Peeks(session, self._running_tasks, self._users_actor)
        session.questions.on(EditActor, self._on_edit)
        session.questions.on(
            ListReceivedClasses,
            lambda _query, answer: answer([cls.__qualname__ for cls in received_classes()]),
        )
        session.questions.on(StillThere, lambda _query, _answer: None)
        # Separate functions, so that an exception in one of them does not stop the others.
        session.on_tick += [
            self._interruption.tick,
            self._clocks.tick,
            lambda: kept_failures.tick(time.monotonic()),
            self._collect_garbage,
            self._tick_gpus,
            self._check_sockets,
            self._tick,
        ]
        self._libraries = LoadedLibraries(lambda: session.send(client_node.LibraryLoaded()), unobserved)
        self._libraries.install()
        mark_timed_waits(lambda: wait_path(clock_path(session.info["folder"], session.client)))
        session.reactor.needs_tick = lambda: bool(self._clocks.running) or self._output.has_new_log
        session.on_end.append(lambda: os._exit(1))  # no process can receive the results
        wait_warnings.attach(session, self._waits_for_tasks, self._interruption.place)

    def _open_clock_file(self) -> ClockFile:
        path = clock_path(self._session.info["folder"], self._session.client)
        return ClockFile(os.open(path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_APPEND, 0o600), path)

    def _prepare_inspection(self) -> None:
        with contextlib.suppress(OSError):  # tasks must also run if the disk is full
            self._clocks.file  # noqa: B018  # it installs the handler of the signal
        self._session.send(
            client_node.Inspectable(signal_receiver(self._session.reactor.thread, STACK_SIGNAL))
        )

    def _on_show_stacks(self, _message: client_node.ShowStacks) -> None:
        try:
            stacks = read_stacks(() if self._actor is None else self._actor.coroutines())
        except Exception as error:  # the task changes its values meanwhile, and looking at it must not end it
            stacks = client_node.Stacks(
                [], [ThreadStack(f"Cannot read the stacks: {error!r}. Try again.", [])]
            )
        self._session.send(stacks)

    def _users_actor(self) -> object:
        return None if self._actor is None or self._actor.name == RANK_CLASS else self._actor.instance

    def _waits_for_tasks(self) -> bool:
        """Return whether to warn about long waits. The cell server has its own warnings."""
        return bool(self._lending.waits) and not (
            self._actor is not None and is_internal_code(self._actor.name)
        )

    def _main_task(self) -> Running | None:
        """Return the task that receives the output of threads without a task."""
        return self._interruption.current or (self._actor.background if self._actor is not None else None)

    def _function_name(self) -> str | None:
        task = running.get()
        if task is None:
            return None
        if self._actor is not None:
            return f"{type(self._actor.instance).__module__}.{task.name}"
        return f"{self._found.__module__}.{getattr(self._found, '__qualname__', task.name)}"

    # -- the main loop ---------------------------------------------------------------------------------

    def run(self) -> NoReturn:
        self._interruption.install()
        pause.install()
        set_current(self._session)
        try:
            self._session.reactor.reserve_thread()
        except RuntimeError:
            # The user has reached the limit of processes and threads. Nothing was read from the socket, so the node can
            # pass it to another worker.
            os._exit(NO_THREAD)
        self._session.send(client_node.WorkerStarted())
        self._session.start(timeout=60.0)
        logs.start_in_worker(self._session.info["folder"])
        logs.debug("worker %d: started", self._session.client)
        node = node_of(self._session.client)
        name_process(f"RustRayNode{node}Worker", number=self._session.client - node_client(node))
        self._prepare_inspection()
        self._own_files = open_files()
        kept_failures.worker = self._session.client
        os.register_at_fork(after_in_child=self._abandon)
        self._output.install()
        self._output.pipe_programs()
        host.import_joblib_backend = lambda: importlib.import_module("rustray.util.joblib")
        host.replaced_libraries = self._libraries.replaced
        self._session.process_context = ProcessContext()
        info = self._session.info
        if info["is_output_data"]:
            self._output.remove_limits()
        self._state = ProcessState(
            self._session.process_context, info.get("runtime_env") or {}, info["has_own_gpus"]
        )
        if info["node_resources"].get(GPU):
            self._gpus = WorkerGpus(self._session, self._state.use_gpu_order)
            self._hooks.on_error = self._gpus.on_error
            host.check_code = self._gpus.check_code
        if info["is_elsewhere"]:
            from rustray._file_sync.worker import NodeFiles

            self._executor.files = self._files = NodeFiles(self._session, self._notify)
        # Only now are the worker's own files open. Otherwise the first task would cause a search through all its data.
        self._open_files = OpenFiles()
        while True:
            try:
                self._serve()
            except KeyboardInterrupt:
                continue  # the interrupt was meant for a task that has just ended

    def _notify(self, notice: Notice) -> None:
        if (task := running.get() or self._main_task()) is not None:
            task.notify(notice)

    def _enter(self, changes: Changes) -> None:
        release_settings()
        if self._actor is not None and is_internal_code(self._actor.name):
            self._executor.files = self._files = self._session.project.before_submit = None
            changes = changes if not self._session.info["is_elsewhere"] else Changes()
        self._state.enter(changes if self._files is None else self._files.enter(changes))

    def _abandon(self) -> None:
        """Release the sockets in a child process that a task has forked. The child must not write to them."""
        self._executor.forked = True
        self._output.after_fork()
        for channel in self._channels.values():
            if not channel.connection.closed:
                channel.abandon()

    def _serve(self) -> NoReturn:
        inbox = self._inbox
        interruption = self._interruption
        queue = inbox.queue
        while True:
            if not queue and not inbox.creates_actor:
                self._flush()
                if self._has_unchecked_task:  # the tasks behind it were withdrawn
                    self._release_files(after_short_task=True)
                self._node.leases.offer_idle()
                while inbox.ending:
                    self._end_lease(inbox.ending.pop())
                if inbox.exit_when_idle:
                    self._leave(0)
                self._session.reactor.wait(inbox)
            if inbox.exit_code is not None:
                self._leave(inbox.exit_code)
            with inbox.lock:
                actor = self._actor
                task = None
                if queue and not inbox.creates_actor:
                    channel, call = queue.popleft()
                    name = channel.name if actor is None else call_name(actor.name, call.method)
                    if actor is not None:
                        # Its existing programs are part of its state. A mark at the end of each call would miss
                        # the programs that its threads start between two calls.
                        interruption.programs.renew_mark()
                    interruption.current = task = Running(channel, call.number, name)
            if task is not None:
                self._run_task(channel, call, task)
            elif actor is not None and inbox.creates_actor:
                inbox.creates_actor = False
                interruption.current = actor.background
                actor.construct()

    def _end_lease(self, lease: int) -> None:
        has_backlog = False
        if (channel := self._channels.get(lease)) is not None:
            channel.page.withdraw()
            has_backlog = not channel.connection.flush()
        self._session.send(client_node.LeaseIdle(LeaseNumber(lease), has_backlog))

    def _release(self) -> None:
        self._found = None
        snapshots.release()

    def _release_files(self, *, after_short_task: bool) -> None:
        self._has_unchecked_task = False
        if after_short_task and not self._open_files.has_other_count():
            return  # the search would take longer than the task
        self._state.restore()  # a signal handler of the task may refer to its variables
        self._found = None
        self._open_files.release(copies.active_copies())

    def _switch_to(self, channel: ResultSender) -> None:
        """Prepare for the tasks of another lease."""
        return_spare_memory()
        self._hooks.placement_group = channel.group
        self._function = channel.function
        try:
            self._enter(channel.process_context)
            if self._gpus is not None:
                self._gpus.begin_lease(
                    self._gpu_orders.get(channel.lease, ""), channel.process_context.settings
                )
            self._process_context = channel.process_context
            self._find = self._find_function
        except RuntimeEnvSetupError as error:
            self._process_context = None
            self._find = functools.partial(_refuse, str(error))

    def _find_function(self, call: Call) -> Callable[..., object]:
        if self._gpus is not None and self._gpus.is_spreading:
            self._gpus.check_call(call, self._functions.code_of(self._function))
        function = self._functions.load(self._function, self._process_context)
        self._found = function
        if self._gpus is not None:
            self._gpus.on_loaded(function)
        count, mark, seen = task_settings.watch
        if count != len(sys.modules) or mark() != seen:
            release_settings()  # otherwise the settings of a map could count as those of an import
            task_settings.restore()  # only now, because loading the function may have imported a module
        if call.method == WARM_UP:
            from rustray._worker.loaded_values import warm_up

            return warm_up
        return function

    def _run_task(self, channel: ResultSender, call: Call, task: Running) -> None:
        is_task = self._actor is None
        function = call.method or channel.function
        if self._durations.get(function, 1.0) > FLUSH_S:
            self._flush()  # this task may take long, and must not delay the results of earlier tasks
        # False if the node has withdrawn the tasks.
        may_start = channel.begin(call.number) if is_task else channel.page.begin(call.number)
        if self._files is not None:
            self._files.scope = call.scope
        if may_start and is_task and channel.process_context is not self._process_context:
            self._switch_to(channel)
        if self._checks_libraries and may_start and is_task and self._has_old_library():
            self._refuse_tasks(channel)
            may_start = False
        if not may_start:
            with self._inbox.lock:
                self._interruption.current = self._interruption.cancelled = None
            channel.send(TasksReturned([call.number]))
            self._inbox.return_tasks(channel)
            return
        end: Exit | None = None
        try:
            answer, spent = self._executor.run(channel, call, task, self._find)
        except Exit as requested:
            end = requested.without_traceback()
        if end is not None:
            self._exit_after(end, channel, task)
        if self._lending.waits and is_task:
            self._lending.end_all()
        self._has_unchecked_task = is_task
        # Before the answer, because the program may write to the files as soon as it has the last result.
        if is_task and (spent > FLUSH_S or not self._inbox.queue):
            self._release_files(after_short_task=spent <= FLUSH_S)
        self._durations[function] = spent
        if is_task and self._gpus is not None:
            self._executor.retiring |= not self._gpus.after_task(
                spent, is_last=not self._inbox.queue, was_stopped=self._interruption.has_raised
            )
        if is_task and (self._interruption.has_raised or self._executor.retiring):
            self._refuse_tasks(channel)
        if call.retries and (error := retried_error(call, task, answer)):
            call.retries -= call.retries > 0
            call.returns = task.rest or call.returns
            channel.send(CallRetried(call.number, error, answer.borrowed))
            self._inbox.retry(channel, call, has_other_callers=len(self._channels) > 1)
            return
        channel.answer(answer, spent)
        if call.once if is_task else len(self._inbox.queue) < SHORT_QUEUE:
            # Send the result now. If this process died first, a task that may run only once would fail.
            channel.flush()
        if is_task:
            self._state.restore()

    def _has_old_library(self) -> bool:
        self._checks_libraries = False
        # On another machine, a new build arrives with the program's files.
        if self._executor.files is not None:
            with contextlib.suppress(RuntimeEnvSetupError):  # the task tries again, and reports it
                self._executor.files.before_task()
        return bool(self._libraries.replaced())

    def _refuse_tasks(self, channel: ResultSender) -> None:
        """Give up the lease. This precedes the last answer, which may make the submitter send another task."""
        self._session.send(client_node.WorkerSpent())
        with self._inbox.lock:
            self._is_spent = True
            channel.send(TaskWaits(waits=True))
            self._inbox.return_tasks(None)

    def _exit_after(self, end: Exit, channel: ResultSender, task: Running) -> NoReturn:
        self._output.end_of(task)
        if self._actor is not None:
            self._actor.leave(end)
        self._inbox.return_tasks(None)
        if end.answer is not None:
            channel.answer(end.answer, 0.0)
        self._leave(end.code)

    def _flush(self) -> None:
        for channel in list(self._channels.values()):
            channel.flush()

    # -- messages from submitters ----------------------------------------------------------------------

    def _on_serve(self, serve: client_node.Serve) -> None:
        node = self._node
        connection = Connection(socket.socket(fileno=node.take_fd()), FromSubmitter)
        page = LeasePage.received(node.take_fd(), writable=True)
        channel = ResultSender(
            serve.lease,
            serve.client,
            connection,
            page,
            serve.resources,
            serve.group,
            to_node=node.send,
            before_results=node.blocks.flush,
            deposit=serve.calls,
        )
        self._channels[serve.lease] = channel
        if serve.gpu_order:
            self._gpu_orders[serve.lease] = serve.gpu_order
        self._session.reactor.add(
            connection,
            lambda messages: self._on_messages(channel, messages),
            lambda: self._on_closed(channel),
        )

    def _on_messages(self, channel: ResultSender, messages: Sequence[object]) -> None:
        if channel.deposit is not None:  # the caller sends these calls itself
            objects = self._session.objects
            objects.unpin([objects.take_hold(oid) for oid in channel.deposit.held])
            channel.deposit = None
        for message in messages:
            match message:
                case RunTasks():
                    if message.project is not None:
                        self._session.project.receive(message.project)
                    self._receive(channel, message.calls)
                case UseFunction():
                    self._add_function(channel, message)
                case CancelTask():
                    self._cancel(channel, message.number, message.recursive, message.force)
                case ItemsTaken():
                    channel.taken[message.number] = message.count
                case ReturnTasks():
                    self._inbox.return_tasks(channel)
                case Invalid():
                    raise FieldError(message.problem)

    def _add_function(self, channel: ResultSender, function: UseFunction) -> None:
        channel.function = function.key
        channel.name = function.name
        channel.process_context = pickle.loads(function.process_context)
        with self._inbox.lock:
            self._functions.add(function.key, function.code, function.name, function.class_key, channel.lease)
            if len(self._durations) > 2 * FUNCTIONS_KEPT:
                self._durations.clear()

    def _receive(self, channel: ResultSender, tasks: list[Call]) -> None:
        if self._actor is not None:
            objects = self._session.objects
            for call in tasks:
                if call.held:
                    objects.settle_drops()  # the arguments of earlier calls
                    channel.arguments[call.number] = [
                        ObjectRef(objects, objects.take_hold(oid)) for oid in call.held
                    ]
            if self._actor.take(channel, tasks):
                return
        with self._inbox.lock:
            # The lease may have been granted after the wait had begun, or before the node knew of the interrupt.
            if self._actor is None and (self._lending.waits or self._is_spent):
                channel.send(TaskWaits(waits=True), TasksReturned([task.number for task in tasks]))
                return
            self._checks_libraries = bool(self._libraries.versions)
            self._inbox.queue.extend(zip(repeat(channel), tasks))
        self._inbox.wake()

    def _on_closed(self, channel: ResultSender) -> None:
        self._channels.pop(channel.lease, None)
        self._gpu_orders.pop(channel.lease, None)
        calls = self._hooks.cancelled_calls
        self._hooks.cancelled_calls = {call for call in calls if call[0] != channel.client}
        if self._actor is None:
            self._inbox.remove(channel)
        else:  # its calls still run
            deposit, channel.deposit = channel.deposit, None
            self._on_messages(channel, [deposit])
            self._actor.cancel_abandoned()
        self._functions.end_lease(channel.lease)
        if self._is_spent and self._interruption.current is None:
            # The variables of functions may hold objects, which would keep this process.
            self._functions = LoadedFunctions()
            _free_loaded_values()
            self._release()
            gc.collect()
        self._lease_has_ended = self._actor is None

    def _cancel(self, channel: ResultSender, number: int, recursive: bool, force: bool) -> None:
        if recursive:
            self._session.tasks.cancel_children(channel.lease, number)
        if self._actor is not None and self._actor.cancel(channel, number):
            return
        waiting = self._inbox.take_out(channel, number)
        if waiting is not None:
            channel.answer(TaskAnswer(number, cancellation(waiting.method or channel.name)), 0.0)
            channel.flush()
        elif self._actor is not None and (self._actor.is_concurrent or not force):
            # As in Ray, `rustray.cancel` does not interrupt an actor, because that could leave its state inconsistent.
            # The stop button takes this risk, as it does in a kernel. But no interrupt can reach a thread.
            self._hooks.cancelled_calls.add((channel.client, number))
        else:
            self._interruption.cancel(channel, number)

    def _tick(self) -> None:
        now = time.monotonic()
        # After an interrupt, the user may still debug a failure. But the purpose of `max_calls` is to free memory.
        if self._is_spent and not self._is_needed() and (self._executor.retiring or not kept_failures):
            self._on_exit_when_idle()
        self._lending.tick(next(iter(self._running_tasks()), None), time.monotonic(), time.process_time())
        self._metrics.tick(now, self._running_tasks)
        if self._interruption.current is not None or self._actor is not None:
            self._output.tick(now)
            self._flush()
        if self._actor is not None:
            self._actor.cancel_abandoned()  # a call may have begun after the end of its caller
        self._idle_sleep.tick(now)

    def _tick_gpus(self) -> None:
        if (gpus := self._gpus) is None:
            return
        if (task := self._main_task()) is not None or self._channels:
            gpus.tick(task)
        elif gpus.must_rest:
            with self._inbox.lock:  # with this lock, the main thread cannot start a task
                if self._interruption.current is None:
                    gpus.rest()

    def _check_sockets(self) -> None:
        """Let the node end this process if it cannot send results. Otherwise, the submitter would wait forever."""
        if any(channel.connection.has_lost_socket for channel in list(self._channels.values())):
            self._session.send(client_node.SocketLost())

    def _collect_garbage(self) -> None:
        """Free old definitions. Classes, and functions with their global variables, are parts of reference cycles.

        Python counts objects and not bytes, so it would collect a few large ones very late.
        """
        has_grown = self._lease_has_ended and peak_memory() > self._collected_at + COLLECT_BYTES
        if self._lease_has_ended:
            self._busy_until = time.monotonic() + PAUSE_S
            # With this lock, the main thread cannot start a task.
            with self._inbox.lock:
                if self._interruption.current is None:
                    self._release()
        self._lease_has_ended = False
        if not has_grown and self._postpones_collection():
            return
        began = time.thread_time()
        has_removed = self._functions.remove_unused()
        if has_removed and self._interruption.current is None:  # a running task may be writing
            flush_files()
        if has_removed or has_grown:
            self._collected_at = peak_memory()
            gc.collect()
            return_free_memory()
            if self._gpus is not None:
                self._gpus.on_collected()
            self._next_collection = time.monotonic() + (time.thread_time() - began) / COLLECT_SHARE

    def _postpones_collection(self) -> bool:
        """Each cell or map in a row leaves old code, and a collection visits each library that the worker imported."""
        now = time.monotonic()
        if now >= self._next_collection:
            return False
        if self._channels:
            return True
        # The next task may need the memory of the GPU. Files cannot be flushed while it runs.
        has_gpu = self._session.info.get("gpus") or (self._gpus is not None and self._gpus.has_context)
        return now < self._busy_until and not has_gpu and open_files() <= self._own_files

    def _running_tasks(self) -> list[Running]:
        current = self._interruption.current
        concurrent = [] if self._actor is None else self._actor.concurrent()
        return concurrent if current is None else [current, *concurrent]

    # -- messages from the node ------------------------------------------------------------------------

    def _on_host(self, actor: bytes, spec: ActorSpec) -> None:
        self._session.project.receive(spec.get("project"))
        host = ActorHost(
            actor,
            spec,
            self._session.send,
            self._executor,
            self._output,
            owner=OwnerChannel(self._session.send, actor, spec["name"]),
            leave=self._leave,
            exit_soon=self._exit_soon,
            enter=lambda: self._enter(spec["process_context"]),
        )
        if is_internal_code(spec["name"]):  # it runs no code that prints or has a time limit
            self._session.reactor.needs_tick = None
            self._metrics.is_internal = True
        self._metrics.idle_title = spec["name"]
        self._hooks.hosted_actor = OwnActor(actor, spec)
        self._hooks.on_exit_actor = host.on_exit_actor
        self._hooks.placement_group = spec.get("group")
        with self._inbox.lock:
            self._actor = host
            self._find = host.find
            self._inbox.creates_actor = True
        self._inbox.wake()

    def _on_edit(self, edit: EditActor, answer: Callable[[None], None]) -> None:
        actor = self._actor
        assert actor is not None
        assert actor.edits is not None
        if edit.asynchronous != actor.spec["asynchronous"]:
            raise OptionError("it cannot gain its first async method, or lose its last one")
        if self._files is not None:
            self._session.project.receive(edit.project)
            self._files.before_task()
        actor.edits.load(edit)
        answer(None)

    def _on_terminate(self) -> None:
        """The job has ended, or the node is about to end."""
        self._send_counters()  # now, because the main thread may be in a long call
        self._exit_soon(0)
        self._interruption.stop()

    def _on_end_lease(self, message: client_node.EndLease) -> None:
        self._inbox.ending.append(message.lease)
        self._inbox.wake()

    def _on_retire(self) -> None:
        """The node no longer needs this idle worker. Continue if objects or tasks would be lost."""
        _free_loaded_values()
        if self._is_needed():
            self._session.send(client_node.StillBusy())
        else:
            self._on_exit_when_idle()

    def _is_needed(self) -> bool:
        self._session.objects.settle_drops()
        return kept_failures.is_in_use or bool(
            len(self._session.objects) or self._session.tasks.children or self._channels or self._inbox.queue
        )

    def _on_exit_when_idle(self) -> None:
        if self._actor is not None and self._actor.exit_when_idle():
            return
        self._inbox.exit_when_idle = True
        self._inbox.wake()

    def _exit_soon(self, code: int) -> None:
        """Let the main thread end this process after the running call. Can be called from any thread."""
        self._inbox.exit_code = code
        self._inbox.wake()
        self._session.reactor.wake()
        if self._actor is not None:
            self._actor.stop_serving()

    def _leave(self, code: int) -> NoReturn:
        """End this process in the same way as a Python program ends. Only the main thread calls this."""
        self._send_counters()
        self._session.send(client_node.Terminating())
        self._send_rest()
        # This must come before the lines that drop the user's values. Their destructors may hang, and then the node
        # kills this process with its unwritten buffers. Also, the garbage collector can close a file without writing
        # its buffer: see `flush_files`.
        flush_files()
        self._functions = LoadedFunctions()  # functions may keep files open
        _free_loaded_values()
        self._release()
        kept_failures.actor = None
        kept_failures.clear()
        finished = clean_up(self._actor)
        deliver_calls(self._session, LAST_SEND_S)
        if self._actor is not None:
            self._output.end_of(self._actor.background)
        self._send_rest()
        exit_process(code, finished)

    def _send_counters(self) -> None:
        self._metrics.report(busy=True)
        self._node.send_rest()

    def _send_rest(self) -> None:
        """Wait until the sockets have taken all results and output."""
        self._flush()
        deadline = time.monotonic() + LAST_SEND_S
        connections = [channel.connection for channel in list(self._channels.values())]
        while not all([*map(Connection.flush, connections), self._node.connection.flush()]):
            if time.monotonic() > deadline:
                break
            time.sleep(0.001)


def _free_loaded_values() -> None:
    """The values of `rustray.per_worker` may hold objects and files. Most workers never import their module."""
    if loaded_values := imported("rustray._worker.loaded_values"):
        loaded_values.free_values()


def _refuse(reason: str, *_call: object) -> NoReturn:
    raise RuntimeEnvSetupError(reason)


def main(fd: int, sys_path: Sequence[str], filters: Sequence[Filter] | None) -> NoReturn:
    """Run a worker. The environment variables and the working directory are already set.

    `fd` is its socket to the node. `filters` are the warning filters of the program, None to keep the present ones.
    """
    sys.path[:] = sys_path
    keep_big_buffers()
    prepare(filters)
    Worker(socket.socket(fileno=fd)).run()


def prepare(filters: Sequence[Filter] | None) -> None:
    """Let this process look like a worker to the libraries that it will import."""
    faulthandler.enable()
    patches.replace(sys, "argv", ["rustray-worker"])
    if hasattr(time, "tzset"):
        time.tzset()  # the variable TZ may differ from the node's
    if filters is not None:
        set_warning_filters(filters)
    main_module.install()
