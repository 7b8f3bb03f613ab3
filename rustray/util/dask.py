"""A scheduler for Dask: dask.array, dask.dataframe, dask.bag, delayed functions and xarray run on the cluster.

    import dask
    from rustray.util.dask import get

    dask.config.set(scheduler=get)
    dask.dataframe.read_parquet("trips").groupby("hour").fare.mean().compute()

Each task of Dask is a task of RustRay. Intermediate results stay in the object store. Dask's progress bars work.
The program itself writes the blocks of `dask.array.store`, except to Zarr arrays in files without a lock.

The import changes a default of Dask: `dataframe.shuffle.method` is "tasks". A value that the user has set stays.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import dask.config
from dask._task_spec import Alias, DataNode, convert_legacy_graph, fuse_linear_task_spec
from dask.callbacks import local_callbacks, unpack_callbacks
from dask.core import flatten
from dask.local import nested_get
from dask.order import order
from dask.utils import key_split

from rustray.api import core
from rustray.api.functions import RemoteFunction
from rustray.client.objects import ObjectRef
from rustray.client.records import ERROR
from rustray.integrations.dask import separate_writes

PROGRESS_S = 0.1  # seconds between two updates of Dask's progress bars

# Dask's own default is "disk", which writes to a folder of one machine. Tasks on other machines would lose these rows
# without an error.
dask.config.update_defaults({"dataframe": {"shuffle": {"method": "tasks"}}})


def get(dsk: Any, keys: Any, **_options: Any) -> Any:
    """Compute some keys of a Dask graph. Dask calls this function, which has the interface of `dask.threaded.get`.

    If a task fails or the caller is interrupted, the other tasks are cancelled.
    """
    wanted = set(flatten(keys)) if isinstance(keys, list) else {keys}
    graph = convert_legacy_graph(dsk if isinstance(dsk, Mapping) else dsk.__dask_graph__())
    graph, writes = separate_writes(graph)
    graph = fuse_linear_task_spec(graph, wanted.union(writes, *(graph[key].dependencies for key in writes)))
    with local_callbacks() as callbacks:
        starts, state_starts, before_task, after_task, ends = unpack_callbacks(callbacks)
        # The part of Dask's own state that its callbacks read.
        state: dict[str, Any] = {"waiting": {}, "ready": [], "running": set(), "finished": set()}
        failed = True
        for call in starts:
            call(graph)
        try:
            for call in state_starts:
                call(graph, state)
            run = _Run(graph, wanted, writes)
            state["running"].update(
                key for key, node in graph.items() if not isinstance(node, Alias | DataNode)
            )
            for key in state["running"]:
                for call in before_task:
                    call(key, graph, state)
            try:
                for key, result in run.finished_tasks():
                    state["running"].discard(key)
                    state["finished"].add(key)
                    for call in after_task:
                        call(key, result, graph, state, None)
                results = run.values_of(list(wanted))
            except BaseException:
                run.cancel()
                raise
            failed = False
        finally:
            for call in ends:
                call(graph, state, failed)
    return nested_get(keys, results)


class _Run:
    """One computation of a graph. The tasks in `in_program` run in this process, and all others on the cluster."""

    def __init__(self, graph: dict[Any, Any], wanted: set[Any], in_program: set[Any]) -> None:
        self._graph = graph
        self._wanted = wanted
        self._in_program = in_program
        self._uses = Counter(name for node in graph.values() for name in node.dependencies)
        self._functions: dict[str, RemoteFunction] = {}
        self._refs: dict[Any, ObjectRef] = {}
        self._values: dict[Any, Any] = {}
        """The values in this process. A value is stored when a task on the cluster needs it."""
        self._running: dict[ObjectRef, Any] = {}

    def finished_tasks(self) -> Iterator[tuple[Any, Any]]:
        """Run the graph. Yield the key of each finished task, with its value or its reference."""
        waiting = sorted(self._graph, key=order(self._graph).__getitem__)
        while waiting or self._running:
            keys, waiting = waiting, []
            for key in keys:
                if not self._can_start(key):
                    waiting.append(key)
                    continue
                self._start(key)
                if key in self._in_program:
                    yield key, self._values[key]
            running = list(self._running)
            for ref in core.wait(running, num_returns=len(running), timeout=PROGRESS_S)[0] if running else ():
                yield self._running.pop(ref), ref
                if ref._entry.state == ERROR:
                    core.get(ref)  # raises the error

    def _can_start(self, key: Any) -> bool:
        names = self._graph[key].dependencies
        if not all(name in self._refs or name in self._values for name in names):
            return False
        return key not in self._in_program or not any(self._refs.get(name) in self._running for name in names)

    def _start(self, key: Any) -> None:
        node = self._graph[key]
        names = list(node.dependencies)
        if isinstance(node, Alias):
            for results in (self._refs, self._values):
                if node.target in results:
                    results[key] = results[node.target]
        elif isinstance(node, DataNode) or key in self._in_program:
            self._values[key] = node(self.values_of(names))
        else:
            name = key_split(key)
            if name not in self._functions:
                self._functions[name] = core.remote(name=name)(_run)
            ref = self._refs[key] = self._functions[name].remote(node, names, *map(self._ref_of, names))
            self._running[ref] = key
        for name in names:
            self._uses[name] -= 1
            if not self._uses[name] and name not in self._wanted:
                self._refs.pop(name, None)  # the store may free the value once it was used
                self._values.pop(name, None)

    def _ref_of(self, key: Any) -> ObjectRef:
        if key not in self._refs:
            self._refs[key] = core.put(self._values[key])
        return self._refs[key]

    def values_of(self, keys: list[Any]) -> dict[Any, Any]:
        """Return the values of finished tasks. Each is fetched once, so that all writes go to the same target."""
        if missing := [key for key in keys if key not in self._values]:
            self._values.update(zip(missing, core.get([self._refs[key] for key in missing]), strict=True))
        return {key: self._values[key] for key in keys}

    def cancel(self) -> None:
        for ref in self._running:
            core.cancel(ref)


def _run(node: Any, names: list[Any], *values: Any) -> Any:
    return node(dict(zip(names, values, strict=True)))
