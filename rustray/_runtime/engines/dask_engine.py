"""Runs tasks on Dask, with a `distributed.Client` in the program and in the workers."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import io
import itertools
import os
import pickle
import queue
import subprocess
import sys
import tempfile
import threading
import time
import types
import uuid
import warnings
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import distributed
from distributed import threadpoolexecutor
from distributed.worker_state_machine import SecedeEvent

from rustray._base import errors
from rustray._base.runtime_env.versions import PYTHON, differences, installed
from rustray._base.system.programs import kill_family
from rustray._base.wire.builds import BUILD, FOLDER
from rustray._base.wire.messages.specs import ActorSpec, ClassSpec, HandleSpec
from rustray._runtime.engines import package_files, unsupported
from rustray._runtime.engines.channel import EngineChannel
from rustray._runtime.engines.records import EngineJob, EngineNode, Events, Native, Request
from rustray._runtime.engines.worker import HostedActor, run_task, with_stored_values, worker_of_process

CONNECT_S = 30.0
START_S = 120.0
"""Time limit for the start of the workers on a busy machine."""
READ_AT_ONCE = 500
TURN_S = 10.0
"""Seconds for which a call of an actor waits for earlier calls that have not arrived."""


def connect(address: str, options: Mapping[str, Any]) -> DaskEngine:
    """Connect to "dask://HOST:PORT", or start a cluster on this machine for "dask"."""
    place = address.partition("://")[2]
    new = options["new"]
    for name in ("runtime_env", *(new.keys() - {"num_cpus"})):
        if options.get(name) or name in new:
            raise unsupported(DaskEngine, f"The option {name}")
    with contextlib.ExitStack() as started:
        try:
            if not place:
                place = started.enter_context(
                    _local_cluster(max(1, int(new.get("num_cpus") or os.cpu_count() or 1)))
                )
            with warnings.catch_warnings():  # `open_session` shows a table of versions
                warnings.simplefilter("ignore", distributed.versions.VersionMismatchWarning)
                client = distributed.Client(f"tcp://{place}", timeout=CONNECT_S)
            started.callback(client.close)
            # Workers with another version of Python cannot read our code, so this must be the first check.
            for report in client.get_versions()["workers"].values():
                version = ".".join(report["packages"]["python"].split(".")[:3])
                differences(installed(), {PYTHON: version}, DaskEngine.name)
            _send_package(client)
        except OSError as error:  # this includes TimeoutError
            raise errors.ClusterStartError(f"Cannot connect to Dask at {address!r}: {error}") from error
        return DaskEngine(client, started.pop_all().close)


@contextlib.contextmanager
def _local_cluster(workers: int) -> Iterator[str]:
    """Start a cluster on this machine. Yield its "HOST:PORT", and stop it afterwards.

    The workers of `distributed.LocalCluster` would import the program's main file, and start clusters themselves.
    """
    command = [sys.executable, "-m", "distributed.cli.dask_worker", "--no-dashboard", "--nthreads=1"]
    with (
        tempfile.TemporaryDirectory(prefix="rustray-dask-", ignore_cleanup_errors=True) as folder,
        distributed.LocalCluster(n_workers=0, host="127.0.0.1", dashboard_address="127.0.0.1:0") as cluster,
        subprocess.Popen(
            [*command, f"--nworkers={workers}", f"--local-directory={folder}", cluster.scheduler_address],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # the stop button of a notebook interrupts the whole session of the kernel
        ) as process,
    ):
        try:
            with distributed.Client(cluster) as client:
                client.wait_for_workers(workers, timeout=START_S)
            yield cluster.scheduler_address.partition("://")[2]
        finally:
            kill_family(process.pid)


def _send_package(client: distributed.Client) -> None:
    """Send RustRay to all present and future workers, so that it need not be installed there."""
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as files:
        for file, content in package_files(FOLDER):
            files.writestr(zipfile.ZipInfo(file), content, zipfile.ZIP_DEFLATED, 1)
    data = archive.getvalue()
    name = f"rustray-{hashlib.sha1(data, usedforsecurity=False).hexdigest()}"

    class Package(distributed.WorkerPlugin):  # type: ignore[misc]  # defined here, so that its code is sent
        def setup(self, worker: distributed.Worker) -> None:
            path = os.path.join(worker.local_directory, name)
            if path in sys.path:
                return
            with zipfile.ZipFile(io.BytesIO(data)) as files:
                files.extractall(path)
            # The worker may have loaded another version of RustRay.
            sys.path[:] = [path, *(other for other in sys.path if "rustray-" not in os.path.basename(other))]
            for module in [module for module in sys.modules.copy() if module.partition(".")[0] == "rustray"]:
                del sys.modules[module]

    client.register_plugin(Package(), name="rustray")  # replaces the plugin of an earlier program


class _Ref:
    """A future of Dask that can be sent to other processes inside of values.

    Dask replaces the futures in lists and dicts by their values, but not the futures in other objects.
    """

    def __init__(self, future: distributed.Future) -> None:
        self.future = future

    def __reduce__(self) -> tuple[object, ...]:
        return _received, (self.future.key,)


_client: distributed.Client | None = None
"""The client of the engine in this process."""


def _received(key: str) -> _Ref:
    client = _client or distributed.get_client()
    future = distributed.Future(key, client)
    # Without this message, the scheduler does not report the state of a future that was created from a key.
    client._send_to_scheduler({"op": "client-desires-keys", "keys": [key], "client": client.id})
    return _Ref(future)


class _CallResult:
    """The answer to a call of an actor. Only the process that has made the call can use it."""

    def __init__(self, reply: Future[Native]) -> None:
        self.reply = reply

    def __reduce__(self) -> tuple[object, ...]:
        raise errors.UnsupportedError(
            "On Dask, a ref of an actor's unfinished call cannot be inside a value. Pass the ref itself as an "
            "argument, or wait for it first with rustray.wait()."
        )


class _CallResultItem:
    """One large result of a call of an actor. It is sent together with the values that contain it."""

    def __init__(self, reply: Future[Native], index: int) -> None:
        self.reply = reply
        self.index = index

    def __reduce__(self) -> tuple[object, ...]:
        return _Value, (self.reply.result()[self.index],)


class _Value:
    def __init__(self, value: object) -> None:
        self.value = value


class DaskEngine:
    name = "Dask"
    can = frozenset[str]()
    runs_one_task = False

    def __init__(
        self, client: distributed.Client | None = None, disconnect: Callable[[], object] = lambda: None
    ) -> None:
        self.event_address: str | None = None
        self._disconnect = disconnect
        global _client
        self._client = _client = client or distributed.get_client()
        self._turns = defaultdict[str, Callable[[], int]](lambda: itertools.count().__next__)
        """For each actor, the number of the next call of this process."""
        self._worker: Native = None if client else distributed.get_worker()
        self._id = uuid.uuid4().hex
        self._done: queue.SimpleQueue[tuple[distributed.Future, Callable[[object], object]]] = (
            queue.SimpleQueue()
        )
        threading.Thread(target=self._deliver, name="rustray-results", daemon=True).start()
        self._registered: list[str] = []
        """The names of actors that end with this program."""

    # -- tasks -----------------------------------------------------------------------------------------

    def function(self, name: str, code: bytes, spec: ClassSpec) -> Native:
        return name, code, self._options(spec)

    def _options(self, spec: ClassSpec) -> dict[str, Any]:
        """Return Dask's options. A task or actor uses one thread of a worker."""
        resources = dict(spec["resources"])
        refused = {
            "num_cpus, if it is more than 1,": resources.pop("CPU", 0) > 1,
            "memory": resources.pop("memory", 0),
            "runtime_env": spec.get("runtime_env"),
            "max_restarts": spec.get("max_restarts"),
        }
        for option, given in refused.items():
            if given:
                raise unsupported(self, f"The option {option}")
        return {"resources": resources} if resources else {}

    def submit(
        self,
        function: Native,
        payload: Request | list[Request],
        needs: Sequence[Native],
        returns: int,
        retries: int,
    ) -> EngineJob:
        name, code, options = function
        packed = pickle.dumps((code, payload))
        key = f"{name}-{uuid.uuid4().hex}"
        futures = [need.future for need in needs if isinstance(need, _Ref)]
        # Dask runs the task of a lost worker again by itself. Its option `retries` is for errors of the user's code.
        whole = self._client.submit(_RUN, packed, *futures, key=key, pure=False, **options)
        return EngineJob(_Ref(whole))

    def cancel(self, job: EngineJob, force: bool, recursive: bool) -> None:
        if isinstance(job.status, _Ref):
            self._client.cancel([job.status.future], force=True)

    def this_node(self) -> str:
        return ""

    def run_on(self, node: str, function: Callable[..., object], *args: object) -> Native:
        raise unsupported(self, "Killing a worker")

    # -- actors ----------------------------------------------------------------------------------------

    def create(self, actor: bytes, spec: ActorSpec, payload: Request) -> tuple[Native, Native]:
        packed = pickle.dumps((actor, spec, payload))
        key = f"{spec['name']}-{uuid.uuid4().hex}"
        options = self._options(spec)
        future = self._client.submit(_CREATE_ACTOR, packed, key=key, actor=True, pure=False, **options)
        if spec["registered"]:
            name = _registered(spec["registered"], spec["namespace"])
            try:
                self._client.publish_dataset(future, name=name)
            except KeyError:
                raise errors.ActorAlreadyExistsError(
                    f"An actor named {spec['registered']!r} is already running."
                ) from None
            if not spec["detached"]:
                self._registered.append(name)
        native = _Ref(future)
        return native, self._call_method(native, "failure")

    def call(self, actor: Native, payload: Request, returns: int) -> EngineJob:
        turn = self._turns[actor.future.key]()
        reply = self._call_method(actor, "call", self._id, turn, pickle.dumps(payload), returns).reply
        return EngineJob(
            _CallResult(reply), tuple(_CallResultItem(reply, 1 + index) for index in range(returns))
        )

    def _call_method(self, actor: Native, method: str, *args: object) -> _CallResult:
        """Call a method of `_DaskActor` without blocking."""
        reply: Future[Native] = Future()

        async def run() -> None:
            try:
                native = await actor.future
                reply.set_result(await getattr(native, method)(*args))
            except (Exception, asyncio.CancelledError) as error:
                reply.set_exception(_ActorLost(f"the actor was killed or its process has ended ({error!r})"))

        self._client.loop.add_callback(run)
        return _CallResult(reply)

    def kill(self, actor: Native, no_restart: bool) -> None:
        self._client.cancel([actor.future], force=True)

    def find(self, name: str, namespace: str) -> tuple[Native, bytes, HandleSpec] | None:
        future = self._client.get_dataset(_registered(name, namespace), default=None)
        if future is None or future.status in ("cancelled", "lost", "error"):
            return None
        native = _Ref(future)
        return native, *self._call_method(native, "description").reply.result()

    # -- objects ---------------------------------------------------------------------------------------

    def put(self, value: object) -> Native:
        # Dask would store each element of a list separately.
        return _Ref(self._client.scatter([value], hash=False)[0])

    def get(self, ref: Native) -> object:
        if isinstance(ref, _CallResultItem):
            return ref.reply.result()[ref.index]
        return ref.value if isinstance(ref, _Value) else ref.future.result()

    def when_done(self, ref: Native, call: Callable[[object], object]) -> None:
        if isinstance(ref, _CallResult):
            ref.reply.add_done_callback(lambda reply: call(_outcome_of_call(reply)))
        else:
            ref.future.add_done_callback(lambda future: self._done.put((future, call)))

    def _deliver(self) -> None:
        """Read the values of finished futures. One request reads all futures that are finished at this time."""
        while True:
            finished = [self._done.get()]
            with contextlib.suppress(queue.Empty):
                while len(finished) < READ_AT_ONCE:
                    finished.append(self._done.get_nowait())
            readable = [future for future, _call in finished if future.status == "finished"]
            try:
                values = dict(zip(readable, self._client.gather(readable), strict=True))
            except Exception:  # one of them was lost or cancelled in the meantime
                values = {}
            for future, call in finished:
                call(values[future] if future in values else _outcome(future))
            del finished, readable, values, future, call

    def error(self, error: BaseException, name: str) -> errors.RustRayError:
        """Return RustRay's error for an error of Dask."""
        if isinstance(error, errors.RustRayError):
            return error
        text = f"{name} failed on Dask: {error}"
        if isinstance(error, distributed.CancelledError | asyncio.CancelledError):
            return errors.TaskCancelledError.of(name)
        if isinstance(error, distributed.scheduler.KilledWorker):
            return errors.WorkerCrashedError(text)
        if isinstance(error, _ActorLost):
            return errors.ActorDiedError(text)
        return errors.RustRayError(f"{name} failed on Dask: {type(error).__name__}: {error}")

    def wait(self, refs: Sequence[Native], timeout: float) -> None:
        """Not used, because `lend` lets other tasks run."""

    @contextlib.contextmanager
    def lend(self) -> Iterator[None]:
        """Let another task use the thread's place in the worker while this task waits."""
        try:
            distributed.secede()
        except (ValueError, KeyError, AttributeError):  # this thread runs no task
            yield
            return
        try:
            yield
        finally:
            distributed.rejoin()

    def release(self, thread: int, refs: Sequence[Native]) -> None:
        """Do the same as `distributed.secede`, which works only in the thread of the task itself."""
        worker = self._worker
        pool = worker.executor
        key = worker.active_threads.get(thread)
        if not isinstance(pool, threadpoolexecutor.ThreadPoolExecutor):
            return  # `distributed.secede` does not work either
        with threadpoolexecutor.threads_lock:
            found = next((one for one in pool._threads if one.ident == thread), None)
            if found is None or key is None:  # the task has ended, or it has left the pool in `lend`
                return
            pool._threads.remove(found)
            pool._adjust_thread_count()
        event = SecedeEvent(key=key, compute_duration=None, stimulus_id=f"secede-{time.time()}")
        worker.loop.add_callback(worker.handle_stimulus, event)

    def is_abandoned(self, thread: int) -> bool:
        """Dask cancels the tasks of a program that has ended, but their threads continue.

        The scheduler of distributed 2026.8 then regards the worker as idle. It sends new tasks there, and does not move
        them to other workers. Source: https://github.com/dask/distributed/issues/3681
        """
        task = self._worker.state.tasks.get(self._worker.active_threads.get(thread))
        return task is not None and task.state == "cancelled"

    # -- events ----------------------------------------------------------------------------------------

    def send_events(self, address: str, events: Events) -> None:
        self._worker.log_event(address, pickle.dumps(events))

    def listen(self, take: Callable[[Events], object]) -> None:
        self.event_address = f"rustray-{uuid.uuid4().hex}"
        self._client.subscribe_topic(self.event_address, lambda event: take(pickle.loads(event[1])))

    # -- the cluster -----------------------------------------------------------------------------------

    def nodes(self) -> list[EngineNode]:
        """Return the workers. Each of them counts as a node."""
        rows: list[EngineNode] = []
        for address, worker in self._client.scheduler_info(n_workers=-1)["workers"].items():
            measured = worker["metrics"]
            threads = float(worker["nthreads"])
            memory = float(worker["memory_limit"])
            busy = min(threads, float(measured.get("executing", 0)))
            usage = {
                "cpu": measured.get("cpu", 0.0) / max(1.0, threads),
                "cpus": threads,
                "busy": round(busy),
                "workers": round(threads),
                "memory": measured.get("memory", 0),
                "memory_total": memory,
            }
            rows.append(
                {
                    "name": str(worker["name"]),
                    "alive": True,
                    "hostname": worker["host"],
                    "address": address.partition("://")[2],
                    "resources": {"CPU": threads, "memory": memory},
                    "available": {"CPU": threads - busy, "memory": memory},
                    "labels": {},
                    "usage": usage,
                }
            )
        return rows

    def versions(self) -> dict[str, str]:
        return next(iter(self._client.run(installed).values()), installed())  # no worker may have joined yet

    def close(self) -> None:
        for name in self._registered:
            with contextlib.suppress(Exception):  # the scheduler has ended
                self._client.unpublish_dataset(name)
        self._disconnect()


def _registered(name: str, namespace: str) -> str:
    return f"rustray-actor-{namespace}-{name}"


def _outcome(future: distributed.Future) -> object:
    try:
        return future.result()
    except BaseException as error:  # CancelledError is not a subclass of Exception
        return error


class _ActorLost(Exception):
    """The worker of an actor has ended, or the actor was killed."""


def _outcome_of_call(reply: Future[Native]) -> object:
    result = reply.exception() or reply.result()
    return result[0] if isinstance(result, list) else result


# -- in the workers ----------------------------------------------------------------------------------------


def execute(packed: bytes, *ready: object) -> object:
    code, payload = pickle.loads(packed)
    try:
        status = run_task(DaskEngine, code, payload, *ready)
    finally:
        pool = getattr(threadpoolexecutor.thread_state, "executor", None)
        if pool is not None and threading.current_thread() not in pool._threads:
            # `release` has started another thread in place of this one, which therefore ends after its task.
            threadpoolexecutor.thread_state.proceed = False
    if isinstance(status, list):
        return status
    return with_stored_values(worker_of_process(DaskEngine, "").engine, status)


def create_actor(packed: bytes) -> _DaskActor:
    return _DaskActor(*pickle.loads(packed))


class _DaskActor:
    """An Dask actor that contains an actor of RustRay. Its methods run in the event loop of the worker."""

    def __init__(self, actor: bytes, spec: ActorSpec, payload: Request) -> None:
        self._hosted = HostedActor(DaskEngine, actor, spec, payload)
        self._thread = ThreadPoolExecutor(1, "rustray-actor")
        self._next = defaultdict[str, int](int)
        """For each process, the number of its next call. Dask does not keep the order of calls."""
        self._moved = asyncio.Condition()

    async def failure(self) -> bytes | None:
        return self._hosted.failure

    async def description(self) -> tuple[bytes, HandleSpec]:
        return self._hosted.id, self._hosted.spec["handle"]

    async def call(self, caller: str, turn: int, packed: bytes, returns: int) -> list[object]:
        async with self._moved:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._moved.wait_for(lambda: self._next[caller] >= turn), TURN_S)
            answer = self._start(pickle.loads(packed))
            self._next[caller] = turn + 1
            self._moved.notify_all()
        return self._hosted.finish(await asyncio.wrap_future(answer), returns)

    def _start(self, payload: Request) -> Future[EngineChannel]:
        if not self._hosted.is_concurrent:
            return self._thread.submit(self._hosted.submit, payload)
        channel = self._hosted.submit(payload)
        started: Future[EngineChannel] = Future()
        channel.status.add_done_callback(lambda _status: started.set_result(channel))
        return started


def _by_value(function: str) -> Callable[..., object]:
    """Return a function that calls a function of this module.

    The returned function is pickled with its code, so that the scheduler can read it without RustRay.
    """
    build = BUILD

    def call(*args: object) -> object:
        import importlib

        module = importlib.import_module("rustray._runtime.engines.dask_engine")
        if getattr(module, "BUILD", None) != build:
            raise module.errors.VersionMismatchError(
                "Another program has sent another build of RustRay to the Dask workers. Use one build for all "
                "programs of this cluster, and restart this program or kernel."
            )
        return getattr(module, function)(*args)

    copied = types.FunctionType(call.__code__, {"__name__": "__main__"}, function, None, call.__closure__)
    copied.__module__ = "__main__"
    return copied


_RUN = _by_value("execute")
_CREATE_ACTOR = _by_value("create_actor")
