"""The metrics of a cluster with three heads and two nodes. A new leader has the metrics of the previous one."""

import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import rustray
from rustray._base.wire.messages import queries
from rustray._cli import main
from rustray._cluster.head.metrics import SEND_EVERY_S
from rustray._dashboard import prometheus
from rustray.testing import Cluster
from rustray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from tests.integration.metrics import work
from tests.integration.metrics.work import query
from tests.support import WAIT_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(heads=3, nodes=2, num_cpus=2) as cluster:
        rustray.init(cluster.address)
        eventually(lambda: len(query(queries.NodeSamples())) == 2)
        yield cluster
        rustray.shutdown()


@pytest.fixture(scope="module")
def kept(cluster: Cluster) -> list[Any]:
    return work.run_all()


@rustray.remote
def size(array: Any) -> int:
    return int(array.size)


def on(node: str) -> Any:
    return size.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False))


def test_metrics_of_functions_and_task_events(kept: list[Any]) -> None:
    work.check_functions(work.measured())
    nodes = set(query(queries.NodeSamples()))
    assert len(nodes) == 2 and {event[2] for event in work.events()} <= nodes


def test_every_node_has_samples(kept: list[Any]) -> None:
    eventually(lambda: all(len(samples) >= 2 for samples in query(queries.NodeSamples()).values()))
    eventually(lambda: query(queries.ClusterSamples())[-1]["leases"] >= 1)  # the lease of the actor
    assert len(query(queries.ClusterSamples())[-1]["levels"]) == 4
    for samples in query(queries.NodeSamples()).values():
        assert samples[-1]["workers"] >= 0 and samples[-1]["time"] > samples[0]["time"]


def test_metrics_of_heads(cluster: Cluster, kept: list[Any]) -> None:
    def rows() -> Any:
        heads = query(queries.ListHeads())
        return heads if sorted(row["state"] for row in heads) == ["follower", "follower", "leader"] else None

    heads = eventually(rows)
    assert {row["address"] for row in heads} == {head.address for head in cluster.heads}
    (leader,) = (row for row in heads if row["state"] == "leader")
    assert (
        leader["address"] == query(queries.ListHeads())[0]["address"]
        and leader["term"] >= 1
        and leader["epoch"] >= 1
    )
    eventually(lambda: all(row["lag"] == 0 and row["committed"] > 0 for row in query(queries.ListHeads())))


def test_round_trip_times_and_traffic_between_nodes(kept: list[Any]) -> None:
    nodes = sorted(query(queries.NodeSamples()))
    ref = rustray.put(np.ones(1 << 20))
    rustray.get([on(node).remote(ref) for node in nodes])
    eventually(
        lambda: work.functions().get("size", {}).get("finished") == len(nodes)
    )  # later tests compare these numbers
    leader = query(queries.ListHeads())[0]["address"]

    def links() -> Any:
        rows = {(row["from"], row["to"]): row for row in query(queries.ListLinks())}
        between = [pair for pair in rows if set(pair) <= set(nodes)]
        there = all((leader, node) in rows for node in nodes) and between
        return rows if there and any(row["bytes_per_s"] for row in rows.values()) else None

    rows = eventually(links)
    assert all(0 <= row["rtt_s"] < WAIT_S for row in rows.values())
    assert sum(row["from"] == leader and ":" in row["to"] for row in rows.values()) == 2, (
        "the leader has no connections to both other heads"
    )


def test_metrics_of_objects(kept: list[Any]) -> None:
    # The head leaves out a node that answers late.
    rows = eventually(lambda: len(rows := query(queries.ListObjects())) == 2 and rows)
    assert {row["node"] for row in rows} == set(query(queries.NodeSamples()))
    ids = {at["id"] for row in rows for at in row["objects"]}
    assert kept[1].hex() in ids


def test_prometheus_has_every_node_and_head(cluster: Cluster, kept: list[Any]) -> None:
    text = prometheus.render(query)
    for node in query(queries.NodeSamples()):
        assert f'rustray_node_cpu_ratio{{node="{node}"}}' in text
    for head in cluster.heads:
        assert f'rustray_head_term{{head="{head.address}"}}' in text


def test_the_commands_metrics_and_timeline(
    cluster: Cluster, kept: list[Any], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["metrics", "--address", cluster.address]) == 0
    text = capsys.readouterr().out
    assert text.startswith("# HELP rustray_") and 'rustray_task_finished_total{function="quick"}' in text
    work.events()
    path = tmp_path / "trace.json"
    assert main(["timeline", str(path), "--address", cluster.address]) == 0
    assert str(path) in capsys.readouterr().out
    assert "slow" in {event["name"] for event in json.loads(path.read_text())["traceEvents"]}
    assert main(["timeline", str(tmp_path / "no" / "file"), "--address", cluster.address]) == 1
    assert str(tmp_path / "no" / "file") in capsys.readouterr().err


def test_a_new_leader_has_the_metrics_of_the_previous_one(cluster: Cluster, kept: list[Any]) -> None:
    work.check_functions(work.measured())
    began = query(queries.ClusterSamples())[0]["time"]
    known = time.time()
    # Until then, the leader has sent all metrics to the other heads.
    eventually(lambda: query(queries.ClusterSamples())[-1]["time"] > known + 2 * SEND_EVERY_S)
    cursor = query(queries.ListTaskEvents(0))["next"]
    counts = ("finished", "failed", "retried")
    before = {row["name"]: [row[name] for name in counts] for row in query(queries.ListFunctionMetrics())}
    epoch = query(queries.ListHeads())[0]["epoch"]
    leader = query(queries.ListHeads())[0]["address"]
    next(head for head in cluster.heads if head.address == leader).kill()
    eventually(lambda: query(queries.ListHeads())[0]["epoch"] > epoch)
    rustray.get([work.slow.remote() for _ in range(2)])

    def new_events() -> Any:
        return [event for event in query(queries.ListTaskEvents(cursor))["events"] if event[4] == "slow"]

    eventually(lambda: len(new_events()) == 2)
    assert (
        len([event for event in query(queries.ListTaskEvents(0))["events"] if event[4] == "slow"])
        == work.SLOW + 2
    )
    before["slow"][0] += 2
    eventually(lambda: work.functions()["slow"]["finished"] == before["slow"][0])
    assert {name: [row[count] for count in counts] for name, row in work.functions().items()} == before
    assert query(queries.ClusterSamples())[0]["time"] == began
    assert all(samples[0]["time"] < known for samples in query(queries.NodeSamples()).values())
    eventually(lambda: len(query(queries.NodeSamples())) == 2)
    eventually(
        lambda: {row["state"] for row in query(queries.ListHeads())} == {"leader", "follower", "unreachable"}
    )
