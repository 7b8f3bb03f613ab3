"""Measures how long 100 MB take from one machine to another, with and without compression.

    python -m benchmarks.slow_link --pairs 3

It uses the hosts of tests/ssh, so it needs root and the wheels of `./install.sh test all`. `tc` limits a link. For
"without", a copy of RustRay behaves as on a Python that has no Zstandard. The two versions run in turns.
"""

from __future__ import annotations

import argparse
import importlib
import json
import pickle
import shutil
import statistics
import subprocess
import tempfile
from pathlib import Path

import numpy as np
import pandas as pd

test_hosts = importlib.import_module("tests.ssh.hosts")  # mypy does not check the tests

PROGRAM = """
import json, sys, time, zlib
import rustray
from rustray.testing import Cluster
from rustray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

if sys.argv[1] == "one machine":
    cluster = Cluster(nodes=2)
    rustray.init(cluster.address)
else:
    rustray.init(sys.argv[1] or None)
on = [NodeAffinitySchedulingStrategy(node["NodeID"], soft=False) for node in rustray.nodes()]
read = rustray.remote(lambda name: open(f"/mnt/{name}", "rb").read()).options(scheduling_strategy=on[0])
check = rustray.remote(lambda data: zlib.crc32(data)).options(scheduling_strategy=on[-1])
rustray.get(check.remote(b""))
seconds = {}
for name in ("table", "random"):
    ref = read.remote(name)
    rustray.wait([ref], fetch_local=False)
    started = time.monotonic()
    checksum = rustray.get(check.remote(ref)) if len(on) > 1 else zlib.crc32(rustray.get(ref))
    seconds[name] = time.monotonic() - started
    assert checksum == zlib.crc32(open(f"/mnt/{name}", "rb").read())
rustray.shutdown()
if sys.argv[1] == "one machine":
    cluster.stop()
print(json.dumps(seconds))
"""
LINKS = {  # the host of the program, its command, and the host whose link is limited
    "SSH, 100 Mbit/s": ("laptop", "{} ssh://srv1", "laptop"),
    "two nodes, 100 Mbit/s": ("login", "salloc -Q --nodes=2 {} ''", "c1"),
    "two nodes, no limit": ("login", "salloc -Q --nodes=2 {} ''", "srv2"),
    "two nodes on one machine": ("laptop", "{} 'one machine'", "srv2"),
}


def table(random: np.random.Generator, rows: int = 2_500_000) -> bytes:
    """Return a pickled table of measurements, with five columns of 8 bytes."""
    columns = {
        "day": np.arange(rows) // 1000,
        "station": random.integers(0, 200, rows),
        "kind": random.integers(0, 5, rows),
        "price": random.choice(random.random(500).round(2) * 100, rows),
        "temperature": random.normal(15, 8, rows).round(1),
    }
    return pickle.dumps(pd.DataFrame(columns))


def limit(prefix: str, host: str, action: str) -> None:
    """Add or delete the limit of a host's link, in both directions."""
    for namespace, device in ((host, "eth0"), ("switch", f"{host}-eth0")):
        command = f"tc -n {prefix}-{namespace} qdisc {action} dev {device} root"
        subprocess.run(f"{command} tbf rate 100mbit burst 128k latency 50ms".split(), check=True)


def comparison(before: list[float], after: list[float]) -> str:
    """Return the columns of a row: the pair with the median ratio, this ratio, and the range of all ratios."""
    ratios = [old / new for old, new in zip(before, after, strict=True)]
    median = statistics.median_low(ratios)
    index = ratios.index(median)
    times = f"{before[index]:.3g} s | {after[index]:.3g} s"
    return f"{times} | {median:.2f}x | {min(ratios):.2f}x to {max(ratios):.2f}x"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--only", default="", help="a part of the name of a link")
    options = parser.parse_args()
    hosts = test_hosts.Hosts(Path(tempfile.mkdtemp(prefix="rr-hosts-")))
    try:
        hosts.up()
        hosts.start_slurm()
        subprocess.run(["cp", "-a", hosts.home("laptop") / "env", hosts.home("login")], check=True)
        random = np.random.default_rng(0)
        (hosts.shared / "table").write_bytes(table(random))
        (hosts.shared / "random").write_bytes(random.bytes(100_000_000))
        hosts.write(hosts.shared / "work/program.py", PROGRAM)
        for version in ("with", "without"):
            shutil.copytree(hosts.packages / "rustray", hosts.shared / version / "rustray")
        with (hosts.shared / "without/rustray/_base/wire/compression.py").open("a") as file:
            file.write("IS_AVAILABLE = False\n")
        for link, (host, command, limited) in LINKS.items():
            if options.only not in link:
                continue
            limit(hosts.variables["HOSTS_PREFIX"], limited, "add")
            runs: dict[str, list[dict[str, float]]] = {"without": [], "with": []}
            for version in list(runs) * options.pairs:
                # An SSH link would not send the data of the last run again.
                for end in ("laptop", "srv1"):
                    hosts("run", end, "rm -rf /tmp/rustray-*/ssh-chunks")
                program = command.format(f"{test_hosts.PYTHON} program.py")
                output = hosts("run", host, f"cd /mnt/work && PYTHONPATH=/mnt/{version} {program}")
                runs[version].append(json.loads(output.splitlines()[-1]))
            limit(hosts.variables["HOSTS_PREFIX"], limited, "del")
            for name in ("table", "random"):
                before, after = ([run[name] for run in runs[version]] for version in runs)
                print(f"| {link} | {name} | {comparison(before, after)} |", flush=True)
    finally:
        hosts("down")
        shutil.rmtree(hosts.folder, ignore_errors=True)


if __name__ == "__main__":
    main()
