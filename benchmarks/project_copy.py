"""Measures tasks in a copy of the project, for projects of several sizes.

    python benchmarks/project_copy.py 20 1500

Two nodes with two workers each do not see the driver's folder, as with Slurm behind SSH. They share their data folder
through FUSE mounts without a cache, which stand for a network file system. The first task includes the first copy.
The first map includes the start of three workers. This needs Linux, root and bindfs.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import rustray
from rustray.testing import Cluster, Host

ELEMENTS = 24
NO_CACHE = "attr_timeout=0,entry_timeout=0,negative_timeout=0"


def write_result(name: str) -> None:
    time.sleep(0.1)
    Path(f"{name}.tmp").write_text(name)
    os.replace(f"{name}.tmp", name)


def seconds_of_map(function: Callable[[str], object], names: list[str]) -> float:
    began = time.perf_counter()
    rustray.map(function, names, progress=False)
    return time.perf_counter() - began


@contextlib.contextmanager
def other_machine(top: str, name: str) -> Iterator[Host]:
    mount = f"{top}/{name}"
    os.mkdir(mount)
    subprocess.run(["bindfs", "--multithreaded", "-o", NO_CACHE, f"{top}/data", mount], check=True)
    try:
        script = f'cd /; hostname {name}; mount -t tmpfs none {top}/work; mount --bind {mount} {top}/data; exec "$@"'
        yield Host(within=("unshare", "--mount", "--uts", "sh", "-c", script, "sh"))
    finally:
        subprocess.run(["umount", "--lazy", mount])


def measure(top: str, size: int) -> None:
    os.makedirs(f"{top}/work/out")
    os.mkdir(f"{top}/data")
    for number in range(size):
        path = Path(top, f"work/inputs/{number // 20}/{number}.csv")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(str(number))
    os.environ.update(RUSTRAY_RUNTIME_DIR=f"{top}/run", RUSTRAY_DATA_DIR=f"{top}/data")
    with (
        other_machine(top, "a") as first,
        other_machine(top, "b") as second,
        Cluster(nodes=1, num_cpus=0) as cluster,
        contextlib.chdir(f"{top}/work"),
        rustray.init(cluster.address),
    ):
        for host in (first, second):
            cluster.add_node(2, host=host)
        print(f"{size} files, first task: {seconds_of_map(os.path.getsize, ['inputs/0/0.csv']):.2f} s")
        for label in ("first", "second"):
            names = [f"out/{label}-{number}" for number in range(ELEMENTS)]
            print(f"{size} files, {label} map: {seconds_of_map(write_result, names):.2f} s")
            assert {str(path): path.read_text() for path in Path("out").glob(f"{label}-*")} == {
                name: name for name in names
            }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", type=int, nargs="+", help="numbers of files")
    for size in parser.parse_args().sizes:
        with tempfile.TemporaryDirectory() as top:
            measure(top, size)


if __name__ == "__main__":
    main()
