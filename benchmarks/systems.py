"""One interface for the systems that the benchmarks compare. Each has two workers, and is used as it recommends."""

from __future__ import annotations

import importlib
import logging
import multiprocessing
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from typing import Any

import psutil

WORKERS = 2
Function = Callable[..., Any]


class System:
    """Creating a system imports its library and starts it. A system implements what its rows need."""

    api: Any
    """The module or the client."""

    def submitter(self, function: Function) -> Function:
        """Return a function that submits one call, and returns its ref."""
        raise NotImplementedError

    def get(self, ref: Any) -> Any:
        return ref.result()

    def tasks(self, function: Function, items: Sequence[Any]) -> list[Any]:
        """Run one task for each item, and return the values."""
        submit = self.submitter(function)
        return [self.get(ref) for ref in [submit(item) for item in items]]

    def map(self, function: Function, items: Sequence[Any]) -> list[Any]:
        """Like `tasks`, but the system may form batches."""
        return self.tasks(function, items)

    def joblib(self) -> AbstractContextManager[object]:
        """Let joblib use this system."""
        raise NotImplementedError

    def stop(self) -> None:
        self.api.shutdown()


def _backend(name: str) -> AbstractContextManager[object]:
    config: AbstractContextManager[object] = importlib.import_module("joblib").parallel_config(name)
    return config


class RayApi(System):
    """RustRay or Ray."""

    def __init__(self, library: str, workers: int = WORKERS, **options: object) -> None:
        self.api = importlib.import_module(library)
        self.api.init("local", num_cpus=workers, include_dashboard=False, **options)

    def submitter(self, function: Function) -> Function:
        submit: Function = self.api.remote(function).remote
        return submit

    def get(self, ref: Any) -> Any:
        return self.api.get(ref)

    def tasks(self, function: Function, items: Sequence[Any]) -> list[Any]:
        submit = self.submitter(function)
        return list(self.api.get([submit(item) for item in items]))

    def map(self, function: Function, items: Sequence[Any]) -> list[Any]:
        return list(self.api.map(function, items))

    def joblib(self) -> AbstractContextManager[object]:
        module = importlib.import_module(f"{self.api.__name__}.util.joblib")
        if self.api.__name__ == "ray":
            module.register_ray()
        return _backend("ray")


class DaskApi(System):
    """Dask's distributed scheduler or Frisky, with one thread in each worker process."""

    def __init__(self, library: str, **options: object) -> None:
        module = importlib.import_module(library)
        self._cluster = module.LocalCluster(
            n_workers=WORKERS, threads_per_worker=1, processes=True, **options
        )
        self.api = self._cluster.get_client()
        self._new = (
            {"pure": False} if library == "distributed" else {}
        )  # Dask would run equal calls only once

    def submitter(self, function: Function) -> Function:
        return partial(self.api.submit, function, **self._new)

    def tasks(self, function: Function, items: Sequence[Any]) -> list[Any]:
        return list(self.api.gather(self.api.map(function, items, **self._new)))

    def joblib(self) -> AbstractContextManager[object]:
        return _backend("dask")

    def stop(self) -> None:
        self.api.close()
        self._cluster.close()


class Pool(System):
    """`multiprocessing.Pool` with forks, which is its fastest start. Its workers are copies of the program."""

    def __init__(self, workers: int = WORKERS) -> None:
        self.api = multiprocessing.get_context("fork").Pool(workers)

    def submitter(self, function: Function) -> Function:
        return lambda *arguments: self.api.apply_async(function, arguments)

    def get(self, ref: Any) -> Any:
        return ref.get()

    def map(self, function: Function, items: Sequence[Any]) -> list[Any]:
        return list(self.api.map(function, items))

    def stop(self) -> None:
        self.api.terminate()


class Loky(System):
    """joblib with its default backend."""

    def __init__(self) -> None:
        self.api = importlib.import_module("joblib")

    def tasks(self, function: Function, items: Sequence[Any], **options: object) -> list[Any]:
        return list(self.api.Parallel(WORKERS, **options)(map(self.api.delayed(function), items)))

    def joblib(self) -> AbstractContextManager[object]:
        return _backend("loky")

    def stop(self) -> None:
        """joblib ends its workers when the program ends."""


class Notebook(System):
    """RustRay in an IPython shell."""

    def __init__(self) -> None:
        self.api = importlib.import_module("IPython.core.interactiveshell").InteractiveShell.instance()
        self.run(f"%load_ext rustray\n%rustray init --num-cpus {WORKERS}")

    def run(self, source: str, **variables: object) -> None:
        self.api.user_ns.update(variables)
        self.api.run_cell(source).raise_error()

    def map_cell(self, body: str, items: Sequence[Any], **variables: object) -> list[Any]:
        self.run(f"%%remote --map -o values\nfor x in xs:\n    {body}", xs=items, **variables)
        return list(self.api.user_ns["values"])

    def stop(self) -> None:
        self.run("%rustray shutdown")


class Kernel:
    """RustRay in a real Jupyter kernel, where a cell server owns the tasks of maps."""

    def __init__(self) -> None:
        self._manager, self._client = importlib.import_module("jupyter_client.manager").start_new_kernel()
        self.run(f"%load_ext rustray\n%rustray init --num-cpus {WORKERS}\nimport rustray")

    def run(self, source: str) -> None:
        reply = self._client.execute_interactive(source, output_hook=lambda _message: None)
        assert reply["content"]["status"] == "ok", reply["content"]

    def close(self) -> None:
        self.run("%rustray shutdown")
        self._client.stop_channels()
        self._manager.shutdown_kernel()


class OtherNode(RayApi):
    """RustRay with a head and two nodes on this machine. Tasks run on the node that is not the driver's."""

    def __init__(self) -> None:
        self.api = importlib.import_module("rustray")
        self._cluster = importlib.import_module("rustray.testing").Cluster(nodes=2, num_cpus=WORKERS)
        self.api.init(self._cluster.nodes[0].address)

    def submitter(self, function: Function) -> Function:
        affinity = importlib.import_module(
            "rustray.util.scheduling_strategies"
        ).NodeAffinitySchedulingStrategy
        strategy = affinity(self._cluster.nodes[1].name, soft=False)
        submit: Function = self.api.remote(scheduling_strategy=strategy)(function).remote
        return submit

    def stop(self) -> None:
        self.api.shutdown()
        self._cluster.stop()


def wait_until_idle() -> None:
    """Let RustRay prepare its warm workers, as it does while a user writes the next cell. This takes at most 6 s."""
    time.sleep(1.2)  # it begins one second after the last import
    before = -1.0
    for _ in range(12):
        used = 0.0
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                used += times.user + times.system
        if abs(used - before) < 0.05:
            return
        before = used
        time.sleep(0.4)


def start(side: str, group: str) -> System:
    """Start a system for the rows of a group: see `rows.Row`."""
    options = {"object_store_memory": 500_000_000} if group == "store" else {}
    match side, group:
        case "rustray", "cells":
            return Notebook()
        case "rustray", "nodes":
            return OtherNode()
        case "rustray" | "ray", _:
            return RayApi(side, WORKERS, **options)
        case "dask", _:
            return DaskApi("distributed", dashboard_address=None, silence_logs=logging.ERROR)
        case "frisky", _:
            return DaskApi("frisky", silence_summary=True)
    return Pool() if side == "pool" else Loky()
