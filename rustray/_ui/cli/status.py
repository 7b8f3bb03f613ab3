"""The commands that show the state of a cluster.

`rustray status` shows nodes, heads, the resources in use, and waiting tasks. `explain` shows why a task waits.
`memory`, `metrics` and `timeline` show or export measurements. `cache` needs no cluster.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Collection, Sequence
from typing import TypedDict, cast

from rustray._base.errors import OptionError
from rustray._base.metrics.task_events import chrome_trace
from rustray._base.model import ids
from rustray._base.model.descriptions import DemandFacts
from rustray._base.model.ids import is_internal_code
from rustray._base.model.option_checks import suggestion
from rustray._base.model.resources import NODE_ID, is_shown
from rustray._base.model.rows import GoneNodeRow, NodeRow, TaskCountRow, WaitingRow, numbers
from rustray._base.text import byte_size, counted, demand_text, infeasible_text, launch_lines, short_duration
from rustray._base.text.command_line import Parser
from rustray._base.text.table import Column, Table
from rustray._base.wire.messages import queries
from rustray._cluster.deploy import registry
from rustray._cluster.deploy.registry import CONNECTION_FILE, Process
from rustray._cluster.head.commands import NODE_LEFT
from rustray._runtime.api.explain import Explainer
from rustray._runtime.api.status import TIMELINE_FILE, task_events, write
from rustray._runtime.cache import results
from rustray._ui.cli.common import add_address, connected, reachable
from rustray._ui.dashboard import prometheus
from rustray.util.state import MAX_SUMMED, sum_objects

SHOW_DEAD_S = 900.0  # how long dead nodes are shown, in seconds
SHOW_LEFT_S = 60.0  # the same for stopped nodes
NODE_FIELDS = (
    "name",
    "number",
    "hostname",
    "pid",
    "address",
    "gateway",
    "disconnected",
    "labels",
    "resources",
    "available",
    "draining",
    "alive",
)
WAITING_FIELDS = ("job", "class", "wanted", "held", "infeasible")


class HeadStatus(TypedDict):
    address: str
    state: str
    pid: int | None  # None if the head runs on another machine


class Status(TypedDict):
    """The content for --json, which shows only `NODE_FIELDS` and `WAITING_FIELDS` of these rows."""

    name: str
    heads: list[HeadStatus]
    epoch: int
    nodes: list[NodeRow]
    gone_nodes: list[GoneNodeRow]
    waiting: list[WaitingRow]
    tasks_per_s: float
    memory: dict[str, float]
    stops: str
    launches: Sequence[str]
    token_file: str


class WaitingClass(DemandFacts, total=False):
    """The waiting tasks of one function in one job."""

    key: bytes
    job: int
    tasks: int


def add_commands(parser: Parser) -> None:
    status = parser.add_command(
        "status", run, "Show the nodes and heads of a cluster, the resources in use, and waiting tasks."
    )
    status.add_argument(
        "name", nargs="?", metavar="NAME", help="the cluster's name (default: the newest cluster)"
    )
    add_address(status)
    status.add_argument("--json", action="store_true", help="print JSON")

    explain = parser.add_command(
        "explain", run_explain, "Show what tasks or an actor are doing, or why they are waiting."
    )
    explain.add_argument(
        "task",
        nargs="?",
        default="",
        metavar="TASK",
        help="the name of a function or cell, or the id of a task, object or actor (default: the longest tasks)",
    )
    explain.add_argument("--json", action="store_true", help="print JSON")
    add_address(explain)

    results.add_command(parser, run_cache)

    memory = parser.add_command(
        "memory",
        run_memory,
        "Show which code and which processes use the memory of the object stores.",
        "Each row adds up the objects that one line of code or one function has created. The largest row is first.",
    )
    memory.add_argument("--json", action="store_true", help="print JSON")
    add_address(memory)

    metrics = parser.add_command(
        "metrics",
        run_metrics,
        "Print the cluster's metrics in the format of Prometheus.",
        "To collect them regularly, write them to a file for the textfile collector of node_exporter.",
    )
    add_address(metrics)

    timeline = parser.add_command(
        "timeline",
        run_timeline,
        "Write a trace of recent tasks.",
        "Open the file in ui.perfetto.dev or chrome://tracing.",
    )
    timeline.add_argument(
        "file",
        nargs="?",
        default=TIMELINE_FILE,
        metavar="FILE",
        help=f"the file to write (default: {TIMELINE_FILE})",
    )
    add_address(timeline)


def run(options: argparse.Namespace) -> int:
    with connected(options.name or options.address) as (query, node):
        status = _status(query, node)
        tasks = query(queries.CountTasks())
    if options.json:
        nodes = [{field: row.get(field) for field in NODE_FIELDS} for row in status["nodes"]]
        waiting = [{field: row.get(field) for field in WAITING_FIELDS} for row in status["waiting"]]
        print(json.dumps({**status, "nodes": nodes, "waiting": waiting}, indent=2))
    else:
        _print(status, tasks)
    return 0


def _status(query: queries.Querier, node: Process) -> Status:
    title = registry.cluster_of(node.folder)
    leader = query(queries.ListHeads())[0]
    samples = query(queries.ClusterSamples())  # empty before the first measurement
    sample = numbers(samples[-1]) if samples else {}
    token_file = registry.token_file(registry.clusters().get(title, ()))
    return {
        "name": title if registry.is_name(title) else "",
        "heads": _heads(node.heads, leader["address"]),
        "epoch": leader["epoch"],
        "nodes": query(queries.ListNodes(gateways=True)),
        "gone_nodes": recently_gone(query(queries.ListGoneNodes()), time.time()),
        "waiting": query(queries.ListWaiting()),
        "tasks_per_s": sample.get("tasks_per_s", 0.0),
        "memory": {"used_bytes": sample.get("memory", 0), "total_bytes": sample.get("memory_total", 0)},
        "stops": str(query(queries.GetIdleState())),
        "launches": launch_lines(query(queries.ListLaunches())),
        "token_file": token_file or os.path.join(node.folder, CONNECTION_FILE),
    }


def recently_gone(rows: list[GoneNodeRow], now: float) -> list[GoneNodeRow]:
    """Return the removed nodes that are still shown. Stopped nodes are shown for a shorter time than dead ones."""
    return [
        row
        for row in rows
        if now - row["removed"] < (SHOW_LEFT_S if row["cause"] == NODE_LEFT else SHOW_DEAD_S)
    ]


def _heads(addresses: Sequence[str], leader: str) -> list[HeadStatus]:
    pids = {process.address: process.pid for process in registry.processes() if process.role == "head"}
    states = {one: "follower" if is_up else "unreachable" for one, is_up in reachable(addresses).items()}
    return [
        {"address": address, "state": "leader" if address == leader else state, "pid": pids.get(address)}
        for address, state in states.items()
    ]


def _print(status: Status, tasks: list[TaskCountRow]) -> None:
    if status["name"]:
        print(f"Cluster: {status['name']}")
    resources = dict.fromkeys(
        name for node in status["nodes"] for name in node["resources"] if is_shown(name)
    )
    columns = {name: Column(name) for name in ("node", "no.", "host", "state")}
    columns |= {name: Column(f"{name} in use") for name in resources} | {"labels": Column("labels")}
    print(
        Table([_node_row(node, resources) for node in status["nodes"]], columns, "The cluster has no nodes.")
    )
    for row in status["gone_nodes"]:
        where = f" on {row['hostname']}" if row["hostname"] else ""
        age = short_duration(time.time() - row["removed"])
        print(f"Removed {age} ago: {row['name']}, no. {row['number']}{where}: {row['cause']}")
    if status["heads"]:  # an embedded cluster has none
        print(f"Heads: {', '.join(map(_head, status['heads']))}")
    if total := status["memory"]["total_bytes"]:
        print(
            f"Memory in use on all machines: {byte_size(status['memory']['used_bytes'])} of {byte_size(total)}"
        )
    if status["stops"]:
        print(f"Stops {status['stops']}")
    print(f"Token file: {status['token_file']}")
    for line in status["launches"]:
        print(f"Starting on {line}")
    for line in waiting_lines(status["waiting"], tasks):
        print(line)


def _node_row(node: NodeRow, resources: dict[str, None]) -> dict[str, object]:
    total = node["resources"]
    free = node["available"]
    return {
        "node": node["name"],
        "no.": node["number"],
        "host": node["hostname"] or "",
        "state": _state(node),
        **{
            name: f"{total[name] - free.get(name, 0.0):g} of {total[name]:g}" if name in total else ""
            for name in resources
        },
        "labels": ", ".join(f"{key}={value}" for key, value in node["labels"].items() if key != NODE_ID),
    }


def _state(node: NodeRow) -> str:
    if node.get("gateway"):
        return "gateway, disconnected" if node.get("disconnected") else "gateway"
    if not node["alive"]:
        return "lost"
    return "draining" if node["draining"] else "alive"


def waiting_lines(slots: list[WaitingRow], tasks: list[TaskCountRow]) -> list[str]:
    """Return a line for each waiting function, from the answers to the queries "waiting" and "tasks"."""
    counts = {row["function"]: row["count"] for row in tasks if row["state"] == "waiting"}
    all_started = {row["function"] for row in tasks} - counts.keys()
    requests: dict[str, list[str]] = {}
    for row in slots:
        if row["class"] not in all_started:
            if row["infeasible"]:
                state = "no node has the resources"
            else:
                state = f"{row['held']} of {row['wanted']} slots"
            requests.setdefault(row["class"], []).append(f"job {row['job']}: {state}")
    lines = []
    for name in dict.fromkeys((*requests, *counts)):
        if not is_internal_code(name):
            what = f"{counted(counts[name], 'task')} of {name}" if name in counts else name
            lines.append("; ".join((f"Waiting: {what}", *requests.get(name, ()))))
    return lines


def _head(head: HeadStatus) -> str:
    pid = f", pid {head['pid']}" if head["pid"] else ""
    return f"{head['address']} ({head['state']}{pid})"


# -- explain, memory, metrics and timeline ---------------------------------------------------------------------


def run_explain(options: argparse.Namespace) -> int:
    """Explain one task by its id, or the tasks of a function. Return 1 if it has no unfinished task."""
    with connected(options.address) as (query, _process):
        explainer = Explainer(query)
        if ids.is_id(options.task) or not options.task:
            explanation = explainer.of_id(options.task) if options.task else explainer.of_name("")
            print(json.dumps(explanation.plain(), indent=2) if options.json else explanation)
            return 0
        counts = {
            row["function"]: row["count"] for row in query(queries.CountTasks()) if row["state"] == "waiting"
        }
        rows = [
            cast(
                WaitingClass,
                {
                    "tasks": counts.get(row["class"], 0),
                    **row,
                    **query(queries.ExplainClass(row["key"], row["client"])),
                },
            )
            for row in query(queries.ListWaiting())
            if row["class"] == options.task
        ]
        names = query(queries.ListCodeNames())
        running = explainer.of_name(options.task).related if options.task in names else []
    running = [task for task in running if task.state != "failed"]
    for row in rows:
        del row["key"]
    if options.json:
        print(json.dumps([*rows, *(task.plain() for task in running)], indent=2))
    else:
        print("\n".join([*map(describe, rows), *map(repr, running)]) or not_waiting(options.task, names))
    return 0 if rows or running else 1


def not_waiting(name: str, names: Collection[str]) -> str:
    if name in names:
        return f"No task of {name!r} is waiting or running."
    return f"No running job has a function or an actor named {name!r}.{suggestion(name, names)}"


def describe(row: WaitingClass) -> str:
    """Describe the waiting tasks of one function in one job."""
    text = f"{row['class']} (job {row['job']}) has "
    if row.get("tasks"):
        text += f"{counted(row['tasks'], 'waiting task')} and "
    text += f"{row['held']} of {counted(row['wanted'], 'requested worker')}"
    if row["state"] == "infeasible":
        return f"{text}, because {infeasible_text(row)}."
    text += f". It is waiting for {demand_text(row)}."
    if row.get("ahead"):
        first = ", ".join(sorted({str(other["class"]) for other in row["first_ahead"]}))
        text += f" Requests ahead of it: {row['ahead']} ({first})."
    return text


def run_cache(options: argparse.Namespace) -> int:
    print(results.command(options.action, options.names))
    return 0


def run_memory(options: argparse.Namespace) -> int:
    with connected(options.address) as (query, _process):
        nodes = query(queries.ListObjects(MAX_SUMMED))
    rows = sum_objects(nodes)
    if options.json:
        print(json.dumps(rows, indent=2))
        return 0
    for node in nodes:
        spilled = f", {byte_size(node['spilled'])} on disk" if node["spilled"] else ""
        print(
            f"{node['node']}: {byte_size(node['used'])} of {byte_size(node['capacity'])} in memory{spilled}"
        )
    print(f"\n{rows}")
    return 0


def run_metrics(options: argparse.Namespace) -> int:
    with connected(options.address) as (query, _process):
        sys.stdout.write(prometheus.render(query))
    return 0


def run_timeline(options: argparse.Namespace) -> int:
    with connected(options.address) as (query, _process):
        events = task_events(query)
    try:
        write(chrome_trace(events), options.file)
    except OSError as error:
        raise OptionError(f"Cannot write {options.file}: {error}") from error
    print(f"Wrote {len(events)} tasks to {options.file}. Open it in ui.perfetto.dev or chrome://tracing.")
    return 0
