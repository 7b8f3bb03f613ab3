"""Compares the object stores of RustRay and Ray, in memory and on disk.

    python benchmarks/objects.py
    python benchmarks/objects.py --only put,stream --rounds 1 --ray-python ~/ray/bin/python

Each round runs each group of measurements with RustRay and then with Ray, in new processes. The program prints the
medians of all rounds. Ray can be installed in another environment.
"""

from __future__ import annotations

import argparse
import importlib
import json
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

MB = 10**6
Results = Iterator[tuple[str, float]]
"""Names and values. A higher value is better."""


def timed(call: Callable[[], Any]) -> float:
    began = time.perf_counter()
    call()
    return time.perf_counter() - began


def put_rate(api: Any, size: int, count: int) -> float:
    """Put an array `count` times, and return the median in GB/s. Each put releases the previous object."""
    array = np.ones(size, np.uint8)
    seconds = []
    ref = None
    for _ in range(count):
        began = time.perf_counter()
        ref = api.put(array)
        seconds.append(time.perf_counter() - began)
    del ref
    return size / 1e9 / statistics.median(seconds)


def measure_put(api: Any) -> Results:
    api.init("local", num_cpus=2, object_store_memory=3000 * MB)
    yield "first put of 1 MB, 1/s", 1 / timed(lambda: api.put(np.ones(MB, np.uint8)))
    put_rate(api, 100 * MB, 100)
    yield "put of 1 MB, GB/s", put_rate(api, MB, 1000)
    yield "put of 100 MB, GB/s", put_rate(api, 100 * MB, 40)
    put_rate(api, 1000 * MB, 100)
    yield "put of 1 GB, GB/s", put_rate(api, 1000 * MB, 9)


def total(array: np.ndarray[Any, Any]) -> int:
    return int(array[0]) + int(array[-1])


def make_megabyte() -> np.ndarray[Any, Any]:
    return np.ones(MB, np.uint8)


def measure_task(api: Any) -> Results:
    api.init("local", num_cpus=2, object_store_memory=3000 * MB)
    read, make = api.remote(total), api.remote(make_megabyte)
    api.get([make.remote() for _ in range(500)])
    seconds = statistics.median(
        timed(lambda: api.get([make.remote() for _ in range(200)])) for _ in range(10)
    )
    yield "tasks that return 1 MB, 1/s", 200 / seconds
    ref = api.put(np.ones(100 * MB, np.uint8))
    api.get([read.remote(ref) for _ in range(100)])
    seconds = statistics.median(
        timed(lambda: api.get([read.remote(ref) for _ in range(100)])) for _ in range(10)
    )
    yield "tasks with an argument of 100 MB, 1/s", 100 / seconds
    seconds = statistics.median(timed(lambda: api.get(ref)) for _ in range(1000))
    yield "get of 100 MB, 1/s", 1 / seconds
    seconds = statistics.median(timed(lambda: int(api.get(ref).sum())) for _ in range(10))
    yield "get and sum of 100 MB, 1/s", 1 / seconds


def measure_stream(api: Any) -> Results:
    """Write 1.6 GB to a store of 0.5 GB, and read it."""
    api.init("local", num_cpus=2, object_store_memory=500 * MB)
    size, count = 16 * MB, 100
    array = np.ones(size, np.uint8)
    refs: list[Any] = []

    def read(order: Any) -> None:
        for index in order:
            assert api.get(refs[index])[:: 1 << 12].all()

    rates = size * count / 1e9
    yield "stream: write, GB/s", rates / timed(lambda: refs.extend(api.put(array) for _ in range(count)))
    yield "stream: read, GB/s", rates / timed(lambda: read(range(count)))
    yield "stream: read again, GB/s", rates / timed(lambda: read(range(count)))
    order = np.random.default_rng(0).permutation(count)
    yield "stream: read in any order, GB/s", rates / timed(lambda: read(order))


def split(parts: int, size: int, seed: int) -> list[np.ndarray[Any, Any]]:
    values = np.random.default_rng(seed).integers(0, 2**62, size // 8)
    return np.array_split(values, parts)


def merge(*parts: np.ndarray[Any, Any]) -> int:
    return sum(int(part[::512].max() > 0) for part in parts)


def shuffle(api: Any, size: int, parts: int) -> None:
    """Move `size` bytes from `parts` tasks to as many other tasks."""
    map_task = api.remote(split).options(num_returns=parts)
    made = [map_task.remote(parts, size // parts, seed) for seed in range(parts)]
    merged = api.remote(merge)
    done = api.get([merged.remote(*(row[index] for row in made)) for index in range(parts)])
    assert done == [parts] * parts


def measure_shuffle(api: Any) -> Results:
    api.init("local", num_cpus=2, object_store_memory=400 * MB)
    yield "shuffle of 1 GB through 0.4 GB, first, GB/s", 1 / timed(lambda: shuffle(api, 1000 * MB, 20))
    yield "shuffle of 1 GB through 0.4 GB, again, GB/s", 1 / timed(lambda: shuffle(api, 1000 * MB, 20))


def measure_big_shuffle(api: Any) -> Results:
    api.init("local", num_cpus=2, object_store_memory=1000 * MB)
    yield "shuffle of 4 GB through 1 GB, GB/s", 4 / timed(lambda: shuffle(api, 4000 * MB, 40))


def measure_broadcast(api: Any) -> Results:
    """Send an array of 256 MB from one node to four others. All nodes run on this machine."""
    memory = 1000 * MB
    if api.__name__ == "rustray":
        from rustray.testing import Cluster

        cluster: Any = Cluster(nodes=5, object_store_memory=memory)
        api.init(cluster.nodes[0].address)
    else:
        cluster = importlib.import_module("ray.cluster_utils").Cluster()
        for _ in range(5):
            cluster.add_node(num_cpus=1, object_store_memory=memory)
        api.init(cluster.address)
    affinity = importlib.import_module(
        f"{api.__name__}.util.scheduling_strategies"
    ).NodeAffinitySchedulingStrategy
    own = api.get_runtime_context().get_node_id()
    nodes = [node["NodeID"] for node in api.nodes() if node["Alive"] and node["NodeID"] != own]
    read = api.remote(total)
    readers = [read.options(scheduling_strategy=affinity(node, soft=False)) for node in nodes]
    assert len(readers) == 4

    def broadcast(size: int) -> float:
        ref = api.put(np.ones(size, np.uint8))
        return timed(lambda: api.get([reader.remote(ref) for reader in readers]))

    broadcast(256 * MB)
    yield "256 MB to 4 nodes, GB/s", 4 * 0.256 / statistics.median(broadcast(256 * MB) for _ in range(5))
    api.shutdown()
    (cluster.stop if api.__name__ == "rustray" else cluster.shutdown)()


WRITER = """
import sys, rustray
rustray.init(sys.argv[1])
for number in range(10**9):
    rustray.put(number, name=f"written/{number % 10}", keep=2)
    if number == 10:
        print("ready", flush=True)
"""


FORGET_S = 0.25
"""Seconds after which a client no longer keeps the values that it has read in shared memory."""


def measure_snapshots(api: Any) -> Results:
    """Read named values from new snapshots while another program commits new values all the time.

    That program uses either the same cluster, or another one on this machine. Both cost the same processor time.
    """
    if api.__name__ != "rustray":
        return
    from rustray.testing import Cluster

    with Cluster(object_store_memory=100 * MB) as cluster, Cluster(object_store_memory=100 * MB) as other:
        api.init(cluster.address)
        writers = {
            "no writer": None,
            "a writer in another cluster": other,
            "a writer in the same cluster": cluster,
        }
        for number in range(10):
            api.put(np.full(100_000, number) if number % 2 else number, name=f"read/{number}")
        for count in (10, 1000):  # with few names, a client receives all of them when it opens the snapshot
            api.transact(lambda values: values.update({f"other/{n}": n for n in range(count - 10)}))  # noqa: B023
            for title, written in writers.items():
                if written is not None:
                    command = [sys.executable, "-c", WRITER, written.address]
                    writer = subprocess.Popen(command, stdout=subprocess.PIPE)
                    assert writer.stdout is not None and writer.stdout.readline() == b"ready\n"
                opened, read = [], []
                for _snapshot in range(10):
                    time.sleep(FORGET_S)
                    began = time.perf_counter()
                    with api.snapshot() as values:
                        opened.append(time.perf_counter() - began)
                        read.append(timed(lambda: [values[f"read/{number}"] for number in range(10)]))
                yield f"{count} names, {title}: reads/s", 10 / statistics.median(read)
                yield f"{count} names, {title}: opened snapshots/s", 1 / statistics.median(opened)
                if written is not None:
                    writer.kill()
                    writer.wait()
        api.shutdown()


GROUPS: dict[str, Callable[[Any], Results]] = {
    "put": measure_put,
    "task": measure_task,
    "stream": measure_stream,
    "shuffle": measure_shuffle,
    "big_shuffle": measure_big_shuffle,
    "broadcast": measure_broadcast,
    "snapshots": measure_snapshots,
}


def run_group(python: str, library: str, group: str) -> dict[str, float]:
    done = subprocess.run([python, __file__, "--library", library, "--only", group], stdout=subprocess.PIPE)
    lines = [line for line in done.stdout.decode().splitlines() if line.startswith("{")]
    return {name: value for line in lines for name, value in json.loads(line).items()}


def main() -> None:
    parser = argparse.ArgumentParser(description="Compare the object stores of RustRay and Ray.")
    parser.add_argument(
        "--only", default=",".join(GROUPS), help="groups of measurements, separated by commas"
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--ray-python", default=sys.executable, help="the Python in which Ray is installed")
    parser.add_argument("--library", help=argparse.SUPPRESS)  # measure one library in this process
    options = parser.parse_args()
    if options.library:
        api = importlib.import_module(options.library)
        for name, value in GROUPS[options.only](api):
            print(json.dumps({name: value}), flush=True)
        api.shutdown()
        return

    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for number in range(1, options.rounds + 1):
        for group in options.only.split(","):
            for library, python in (("rustray", sys.executable), ("ray", options.ray_python)):
                print(f"round {number} of {options.rounds}: {group}, {library}", file=sys.stderr, flush=True)
                for name, value in run_group(python, library, group).items():
                    samples[name][library].append(value)
    print("| | RustRay | Ray | ratio |\n|---|---:|---:|---:|")
    for name, by_library in samples.items():
        ours, theirs = (statistics.median(by_library[library] or [0]) for library in ("rustray", "ray"))
        ratio = f"{ours / theirs:.2f}" if theirs else ""
        print(f"| {name} | {ours:,.2f} | {f'{theirs:,.2f}' if theirs else ''} | {ratio} |")


if __name__ == "__main__":
    main()
