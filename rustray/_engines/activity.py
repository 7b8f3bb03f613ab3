"""Answers the queries of the dashboard and of `rustray.status` on another engine, where there is no head.

An engine reports its nodes and their use. Only this process knows its own tasks.
"""

from __future__ import annotations

import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, cast

from rustray._base.metrics.errors import ErrorLog
from rustray._base.metrics.functions import FunctionMetrics, OwnerMetrics
from rustray._base.metrics.task_events import FAILED, FinishedTask, RunningTask, TaskEvents
from rustray._base.metrics.usage_history import UsageHistory
from rustray._base.model.health import HealthReport
from rustray._base.model.ids import NodeNumber
from rustray._base.model.rows import FunctionRow, NodeRow, NodeSample, Sample
from rustray._base.wire.messages import queries
from rustray._client import clock

if TYPE_CHECKING:
    from rustray._engines.calls import EngineFunction
    from rustray._engines.messages import EngineNode

TASKS_S = 5.0
"""The number of tasks per second is an average over this time."""
MAX_SAMPLES = 600

NodeUsages = dict[str, dict[str, float]]


def usages_of(nodes: Iterable[EngineNode]) -> NodeUsages:
    return {node["name"]: node["usage"] for node in nodes if node["alive"]}


def node_rows(nodes: Iterable[EngineNode]) -> list[NodeRow]:
    unknown = {"leases": 0, "draining": False, "silent_s": 0.0, "joined": 0.0}
    return [cast(NodeRow, {**unknown, **node, "number": number}) for number, node in enumerate(nodes, 1)]


@dataclass
class SessionActivity:
    """The tasks of one session, and the load of the nodes.

    Attributes
    ----------
    usage
        Returns {node: usage}. Each value is the entry "usage" of a row of `Engine.nodes`.
    functions
        Returns the functions of the session.
    """

    usage: Callable[[], NodeUsages]
    functions: Callable[[], Iterable[EngineFunction]]
    clock: Callable[[], float] = time.time
    _events: TaskEvents = field(default_factory=TaskEvents)
    _runs: defaultdict[str, FunctionMetrics] = field(default_factory=lambda: defaultdict(FunctionMetrics))
    _errors: ErrorLog = field(default_factory=ErrorLog)
    _ended: Counter[int] = field(default_factory=Counter)
    """The number of finished tasks in each second."""
    _failed: Counter[int] = field(default_factory=Counter)
    _finished: int = 0
    _maps: list[OwnerMetrics] = field(default_factory=list)
    _samples: deque[Sample] = field(default_factory=lambda: deque(maxlen=MAX_SAMPLES))
    _history: UsageHistory = field(default_factory=UsageHistory)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    """Guards the counters of each second, the samples and the history."""

    @property
    def is_working(self) -> bool:
        """Whether tasks are running, or have ended too recently for the samples to show it."""
        return bool(self._ended) or any(function.begun for function in self.functions())

    def add_sample(self, usages: NodeUsages) -> None:
        """Record the present usage of the cluster."""
        nodes = self._nodes(usages).values()
        total = {name: sum(node[name] for node in nodes) for name in ZEROS}
        total["cpu"] = sum(node["cpu"] * node["cpus"] for node in nodes) / max(1, total["cpus"])
        with self._lock:
            now = total["time"] = self.clock()
            total["finished"] = self._finished
            for name, counts in (("tasks_per_s", self._ended), ("failed_per_s", self._failed)):
                for second in [second for second in counts if second < now - TASKS_S]:
                    del counts[second]
                total[name] = counts.total() / TASKS_S
            self._samples.append(cast(Sample, total))
            self._history.add(self._samples[-1])

    def add(self, event: FinishedTask, is_counted: bool) -> None:
        """Record a finished task. A batch appears only in the task stream."""
        self._events.add([event])
        if is_counted:
            failed = event.outcome == FAILED
            runs = self._count(OwnerMetrics(event.function, finished=not failed, failed=failed))
            runs.run.add(event.seconds)
            runs.longest = max(runs.longest, event.seconds)

    def add_maps(self, rows: list[OwnerMetrics]) -> None:
        """Record the result of `Tasks.take_maps`."""
        self._maps = rows
        for row in rows:
            self._count(row)

    def _count(self, row: OwnerMetrics) -> FunctionMetrics:
        runs = self._runs[row.name]
        runs.add_owned(row)
        runs.last = self.clock()
        with self._lock:
            self._ended[int(runs.last)] += row.finished
            self._finished += row.finished
            self._failed[int(runs.last)] += row.failed
        return runs

    def answer(self, query: queries.Query[object]) -> object:
        """Return the result of a query of the panels, or None for another query."""
        match query:
            case queries.ClusterSamples():
                self.add_sample(self.usage())
                with self._lock:
                    return [sample for sample in self._samples if sample["time"] > query.since]
            case queries.GetUsageHistory():
                with self._lock:
                    return self._history.buckets()
            case queries.NodeSamples():
                return {name: [sample] for name, sample in self._node_samples(self.usage()).items()}
            case queries.ListTaskEvents():
                return self._task_events(query.cursor)
            case queries.ListFunctionMetrics():
                return self._function_metrics(query.histograms)
            case queries.ListEstimates() | queries.ListWorkers() | queries.ListGoneNodes():
                return []
            case queries.ReportErrors():
                self._errors.add(query.groups, self.clock())
                return True
            case queries.ListErrors():
                return self._errors.groups(self.clock())
            case queries.StoreStats():
                return {"used": 0, "capacity": 0}
        return None

    def health_report(self, nodes: list[EngineNode], engine: str) -> HealthReport:
        """Ended nodes are left out, because an autoscaler may have ended them on purpose."""
        rows = [row for row in node_rows(nodes) if row["alive"]]
        return HealthReport(nodes=rows, samples=self._node_samples(usages_of(nodes)), engine=engine)

    def _node_samples(self, usages: NodeUsages) -> dict[str, NodeSample]:
        return {name: cast(NodeSample, {**usage, "gpus": []}) for name, usage in self._nodes(usages).items()}

    def _nodes(self, usages: NodeUsages) -> NodeUsages:
        zeros = dict.fromkeys(ZEROS, 0.0)
        now = self.clock()
        return {name: {**zeros, "time": now, **sample} for name, sample in usages.items()}

    def _task_events(self, cursor: int) -> dict[str, object]:
        running = [
            RunningTask(self.clock() - (clock.now() - since), "", 0, function.name, "")
            for function in self.functions()
            for since in list(function.begun.values())
        ]
        return {**self._events.since(cursor), "running": running}

    def _function_metrics(self, histograms: bool) -> list[FunctionRow]:
        present = [row for row in self._maps if row.has_tasks]
        for function in self.functions():
            if function.is_counted and (function.waiting or function.begun):
                present.append(
                    OwnerMetrics(function.name, function.waiting, {NodeNumber(0): len(function.begun)})
                )
                self._runs[function.name].last = self.clock()
        return [
            runs.row(name, [row for row in present if row.name == name], histograms)
            for name, runs in list(self._runs.items())
        ]


ZEROS = NodeSample.__annotations__.keys() - {"gpus"}
"""The fields of a sample. A field that an engine does not report is 0."""
