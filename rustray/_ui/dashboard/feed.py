"""The list of panels, and the feed that queries a cluster and computes the panels' tables.

Each query requests only new samples and events. Readers add these to the earlier data.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from threading import Lock
from typing import Never, cast

from rustray._base.errors import OptionError, UnsupportedError
from rustray._base.model.option_checks import unknown_name
from rustray._base.text.colours import Colours
from rustray._base.text.names import Names
from rustray._base.wire.messages.queries import (
    ClusterSamples,
    GetResources,
    GetUsageHistory,
    ListActors,
    ListErrors,
    ListFunctionMetrics,
    ListGoneNodes,
    ListHeads,
    ListJobs,
    ListLevels,
    ListLinks,
    ListNodes,
    ListObjects,
    ListRuns,
    ListTaskEvents,
    ListWorkerLoads,
    NodeSamples,
    Querier,
    Query,
)
from rustray._ui.dashboard.cluster_tables import (
    cluster_table,
    gpus_table,
    nodes_table,
    store_table,
    summary_table,
)
from rustray._ui.dashboard.columns import SPAN_S, PanelTable
from rustray._ui.dashboard.diagnosis_tables import errors_table, workers_table
from rustray._ui.dashboard.overview_tables import health_table, runs_table
from rustray._ui.dashboard.readers import (
    AnswerReader,
    Answers,
    Latest,
    NodeHistory,
    Progress,
    SmoothedHistory,
    TaskTimeline,
)
from rustray._ui.dashboard.resource_tables import resources_table
from rustray._ui.dashboard.task_tables import progress_table, queues_table, tasks_table

QUERIES: dict[str, Callable[..., Query[object]]] = {
    "metrics": ClusterSamples,
    "node_metrics": NodeSamples,
    "task_events": ListTaskEvents,
    "function_metrics": ListFunctionMetrics,
    "levels": ListLevels,
    "nodes": ListNodes,
    "gone_nodes": ListGoneNodes,
    "objects": lambda: ListObjects(complete=False),
    "heads": ListHeads,
    "network": ListLinks,
    "resources": GetResources,
    "jobs": ListJobs,
    "history": GetUsageHistory,
    "actors": ListActors,
    "runs": ListRuns,
    "errors": ListErrors,
    "workers": ListWorkerLoads,
    "peaks": lambda: ListFunctionMetrics(histograms=False),
}
"""The queries by the names under which panels find their answers."""

EMPTY_ON_ENGINES = ("heads", "actors")
"""Ray and Dask cannot answer these queries, and the panels work without them."""
NODES = ("nodes", "gone_nodes")
"""The queries for the names of nodes."""

INTERVALS_S = {"history": 5.0, "objects": 2.0, "actors": 2.0} | dict.fromkeys(
    ("nodes", "gone_nodes", "network", "resources", "jobs", "errors", "workers", "peaks"), 1.0
)
"""Minimum time between two runs of a query whose answer is expensive or changes slowly. Others run at each update."""


def new_readers() -> dict[str, AnswerReader[Never]]:
    """Return the readers of the queries whose answers accumulate. `Latest` reads all other answers."""
    return {
        "metrics": SmoothedHistory(SPAN_S),
        "node_metrics": NodeHistory(SPAN_S),
        "task_events": TaskTimeline(),
        "function_metrics": Progress(),
    }


class Feed:
    """The data of one cluster's panels. Thread-safe. `clock` returns seconds since the epoch."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._lock = Lock()
        self._readers = new_readers()
        self._queried: dict[str, float] = {}
        self._colours = Colours()

    def fetch(self, query: Querier, panels: Iterable[str]) -> dict[str, PanelTable]:
        """Query the cluster and return the current tables: {panel: {source: columns}}. Errors of `query` propagate."""
        selected = {name: SUMMARY if name == SUMMARY.name else PANELS[name] for name in panels}
        with self._lock:
            names = dict.fromkeys(name for panel in selected.values() for name in panel.queries)
            answers = cast(Answers, {name: self._current(query, name) for name in names})
            answers["colours"] = self._colours
            nodes = [*answers.get("nodes", ()), *answers.get("gone_nodes", ())]
            answers["names"] = Names(nodes, answers.get("actors", ()))
            now = self._clock()
            return {name: panel.table(answers, now) for name, panel in selected.items()}

    def _current(self, query: Querier, name: str) -> object:
        reader = cast(AnswerReader[object], self._readers.setdefault(name, Latest()))
        now = self._clock()
        # The time since the last query is negative if the clock was set back.
        if not 0 <= now - self._queried.get(name, 0.0) < INTERVALS_S.get(name, 0.0):
            try:
                reader.add(query(QUERIES[name](*reader.arguments(now))), now)
            except UnsupportedError:
                if name not in EMPTY_ON_ENGINES:
                    raise
                reader.add([], now)
            self._queried[name] = now
        return reader.current(now)


def empty_table(panel: str) -> PanelTable:
    """Return the table of a panel before the first query."""
    readers = new_readers()
    empty = {name: readers[name].current(0.0) if name in readers else [] for name in PANELS[panel].queries}
    answers = cast(Answers, empty | {"colours": Colours(), "names": Names()})
    return PANELS[panel].table(answers, 0.0)


OVERVIEW = "overview"
"""The name of all panels together, and of their first tab."""


@dataclass(frozen=True)
class Panel:
    """One panel. `dashboard.plots` draws it.

    `table` returns the panel's table for the answers to `queries` and the time in seconds since the epoch.
    `tabs` are the tabs of the overview that show the panel. A panel without tabs is always visible.
    """

    name: str
    title: str
    queries: tuple[str, ...]
    table: Callable[[Answers, float], PanelTable]
    tabs: tuple[str, ...] = ()
    is_on_engines: bool = True


PANELS = {
    panel.name: panel
    for panel in (
        Panel("health", "Health", ("heads", "metrics", "node_metrics", *NODES), health_table),
        Panel("runs", "Runs", ("runs", "function_metrics", "errors"), runs_table, tabs=(OVERVIEW,)),
        Panel(
            "resources",
            "Resources",
            ("metrics", "node_metrics", "history", "heads", *NODES),
            resources_table,
            tabs=(OVERVIEW, "resources"),
        ),
        Panel(
            "tasks",
            "Tasks",
            ("task_events", "function_metrics", "actors", *NODES),
            tasks_table,
            tabs=(OVERVIEW,),
        ),
        Panel("progress", "Progress", ("function_metrics",), progress_table, tabs=("progress",)),
        Panel("errors", "Errors", ("errors", "runs"), errors_table, tabs=("errors",)),
        Panel(
            "workers",
            "Workers",
            ("workers", "peaks", "metrics", "actors", *NODES),
            workers_table,
            tabs=("workers",),
            is_on_engines=False,
        ),
        Panel("gpus", "GPUs", ("node_metrics", *NODES), gpus_table, tabs=("gpus",)),
        Panel("queues", "Queues", ("metrics", "levels"), queues_table, tabs=("queues",), is_on_engines=False),
        Panel("nodes", "Nodes", ("node_metrics", *NODES), nodes_table, tabs=("nodes",)),
        Panel(
            "store",
            "Object store",
            ("metrics", "objects", *NODES),
            store_table,
            tabs=("store",),
            is_on_engines=False,
        ),
        Panel(
            "cluster",
            "Cluster",
            ("heads", "network", *NODES),
            cluster_table,
            tabs=("cluster",),
            is_on_engines=False,
        ),
    )
}


SUMMARY = Panel("summary", "", ("metrics", "resources", "jobs"), summary_table)
"""The data of JupyterLab's sidebar. It has no plot."""


def check_panels(names: Sequence[str]) -> None:
    """Raise OptionError if a name is not in PANELS. The overview can only stand alone."""
    if list(names) == [OVERVIEW]:
        return
    for name in names:
        if not isinstance(name, str):
            raise OptionError(
                f"{name!r} is not the name of a panel. Pass names as strings: rustray.dashboard('tasks')"
            )
        if name not in PANELS:
            raise unknown_name("panel of the dashboard", name, PANELS)
