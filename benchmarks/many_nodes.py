"""Prints the CPU time of one update of the Nodes tab for 100 busy nodes.

Simulated nodes send their samples to a real head. The time includes the head's answers, their encoding and decoding,
the tables, and their compression for a notebook. It does not include the browser.

    python benchmarks/many_nodes.py
"""

from __future__ import annotations

import gzip
import math
import statistics
import time
from types import SimpleNamespace
from typing import Any

import msgspec

from rustray._base.model.ids import NO_CLIENT, NO_NODE
from rustray._base.model.rows import GpuRow
from rustray._base.wire.codec import from_plain
from rustray._base.wire.messages.node_head import SAMPLED, UsageSample
from rustray._base.wire.messages.specs import NodeSpec
from rustray._cluster.head.commits import LocalLog, Responder
from rustray._cluster.head.control_plane import Head
from rustray._dashboard.feed import Feed

NODES = 100
GIB = 2**30
UPDATE_S = 0.5
FULL_PLOTS = 240
"""After this many samples, the plots have their whole length."""


class SimulatedCluster:
    def __init__(self, nodes: int) -> None:
        self.now = time.time() - FULL_PLOTS * UPDATE_S
        self.head = Head(self.clock, self.clock, LocalLog())
        self.hosts = [f"gpu{number:03}" for number in range(nodes)]
        for number, host in enumerate(self.hosts):
            spec = NodeSpec(
                name=host,
                number=NO_NODE,
                resources={"CPU": 64, "GPU": 4},
                labels={},
                address="",
                hostname=host,
                pid=0,
                gateway=False,
                slurm_job=str(48200 + number),
                job_end=int(self.now) + 9000 + 60 * number,
            )
            self.head.members.on_node_up(spec, lambda _message: None)
        for _ in range(FULL_PLOTS):
            self.send_samples()

    def clock(self) -> float:
        return self.now

    def send_samples(self) -> None:
        self.now += UPDATE_S
        for number, host in enumerate(self.hosts):
            load = 0.6 + 0.25 * math.sin(self.now / 9 + number)
            values = dict.fromkeys(SAMPLED, 0.0) | {
                "time": self.now,
                "cpu": 100 * load,
                "cpus": 64,
                "memory": load * 256 * GIB,
                "memory_total": 256 * GIB,
                "busy": round(64 * load),
                "workers": 64,
                "finished": 137 * number,
                "disk_free": 800 * GIB,
            }
            gpu = GpuRow(index=0, utilisation=100 * load, memory=30 * GIB, memory_total=80 * GIB)
            self.head.receive(host, UsageSample(host, values, [gpu] * 4, []))

    def query(self, query: Any) -> Any:
        answers: list[Any] = []
        links: Any = SimpleNamespace(to_client=lambda _client, answer: answers.append(answer.value))
        self.head.queries.handlers(query, Responder(links, NO_CLIENT, 1))
        return from_plain(msgspec.msgpack.decode(msgspec.msgpack.encode(answers[0])), query.result_type)


def main() -> None:
    cluster = SimulatedCluster(NODES)
    feed = Feed(cluster.clock)
    milliseconds = []
    for _ in range(41):
        cluster.send_samples()
        start = time.process_time()
        tables = feed.fetch(cluster.query, ["health", "nodes", "events"])
        gzip.compress(msgspec.json.encode(tables), compresslevel=6)
        milliseconds.append(1000 * (time.process_time() - start))
    first, *later = milliseconds
    print(
        f"First view: {first:.0f} ms. Updates: median {statistics.median(later):.0f} ms, at most {max(later):.0f} ms."
    )


if __name__ == "__main__":
    main()
