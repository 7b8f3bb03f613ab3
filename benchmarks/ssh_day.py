"""Measures a working day over `ssh://`, without and with the deduplication of the link.

    python -m benchmarks.ssh_day                 the bytes and the time of the day, at 20 Mbit/s up and 100 down
    python -m benchmarks.ssh_day --slurm         the same with Slurm behind a login node
    python -m benchmarks.ssh_day --fast-link     the time for 200 MB of new data on a link without a limit

It uses the hosts of tests/ssh, with a real sshd, so it needs root and the wheels of `./install.sh test all`. The
notebook runs three times: at first, after a restart of its kernel, and with a new cluster. All must print the same.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import re
import shlex
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rustray._base.wire.deduplication.protocol import FAST_S

test_hosts = importlib.import_module("tests.ssh.hosts")  # mypy does not check the tests

VERSIONS = "without", "with"
UP_MBIT = 20
DOWN_MBIT = 100
RUNS = "the first run", "after a restart", "with a new cluster"
PACKAGES = "matplotlib", "pandas", "scikit-learn"
WRITE_TABLE = """
import numpy as np, pandas as pd
rng = np.random.default_rng(1)
pd.DataFrame({name: rng.random(1_000_000) for name in "abcdefgh"}).to_pickle("/mnt/table.pkl")
"""
SETUP_MAP = "%%remote --map 'k in range(4)' -o sums\nsetup.field[k::4].sum() * setup.rate"
DAY = [
    "import dataclasses, glob, numpy as np, pandas as pd, matplotlib.pyplot as plt\n"
    "from sklearn.ensemble import ExtraTreesRegressor\nrng = np.random.default_rng(0)",
    "%%remote\nprint('=', len(glob.glob('inputs/*.npy')))",
    # A table of 64 MB is on the server, and a forest has 29 MB.
    "%%remote\ndf = pd.read_pickle('/mnt/table.pkl')\nprint('=', df.shape)",
    "%%remote\ndf['ratio'] = df.a / (1 + df.b)",
    "%%remote\ndf = df[df.a > 0.1]",
    "%%remote\nprint('=', df.describe().to_numpy().sum())",
    "%%remote\nfig, ax = plt.subplots()\nax.plot(df.a, df.b, ',')\nplt.show()",
    "%%remote\ntrain = df.sample(len(df) // 45, random_state=0)\n"
    "model = ExtraTreesRegressor(10, random_state=0).fit(train[['a', 'b', 'c']], train.d)",
    "%%remote --map 'k in range(4)' -o scores\nrows = df.iloc[k::400]\nmodel.score(rows[['a', 'b', 'c']], rows.d)",
    "%%remote\nprint('=', model.feature_importances_, list(scores))",
    # The 48 MB of a map are the input of the next cell.
    "%%remote --map 'k in range(16)' -o frames\nnp.random.default_rng(100 + k).random((375, 1000))",
    "%%remote\ncube = np.stack(frames)\nprint('=', cube.std())",
    # The laptop has an array of 24 MB, and 16 MB in small arrays.
    "@dataclasses.dataclass\nclass Setup:\n    rate: float\n    field: np.ndarray\n"
    "setup = Setup(0.1, rng.random(3_000_000))\nspectra = {f's{k}': rng.random(10_000) for k in range(200)}",
    SETUP_MAP,
    "setup.rate = 0.2",
    SETUP_MAP,
    "setup.field[1234] = 0",
    SETUP_MAP,
    "%%remote\nprint('=', max(s.max() for s in spectra.values()), list(sums))",
    "%%remote\nprint('=', min(s.min() for s in spectra.values()))",
    "%%remote --map 's in spectra.values()' -o peaks\ns.argmax()",
    "%%remote\nnp.save('mean.npy', cube[:4])",
    "print('=', sum(peaks), np.load('mean.npy').sum())",
]
NEW_DATA = {
    "up": ("data = os.urandom(200_000_000)", "%%remote\nlen(data)"),
    "down": (
        "made = rustray.remote(lambda: os.urandom(200_000_000)).remote()\nrustray.wait([made], fetch_local=False)",
        "len(rustray.get(made))",
    ),
}


@contextlib.contextmanager
def prepared_hosts() -> Iterator[Any]:
    """Start the hosts. Each of the `VERSIONS` is a copy of RustRay in /mnt."""
    hosts = test_hosts.Hosts(Path(tempfile.mkdtemp(prefix="rr-hosts-")))
    try:
        hosts.up()
        for version in VERSIONS:
            shutil.copytree(hosts.packages / "rustray", hosts.shared / version / "rustray")
        with (hosts.shared / "without/rustray/_base/wire/deduplication/link.py").open("a") as file:
            file.write("DeduplicatingLink = lambda store: PlainLink()\n")
        yield hosts
    finally:
        hosts("down")
        shutil.rmtree(hosts.folder, ignore_errors=True)


def open_notebook(hosts: Any, version: str) -> contextlib.closing[Any]:
    notebook = test_hosts.LaptopNotebook(hosts, version, PYTHONPATH=f"/mnt/{version}")
    notebook.cell_s = 600
    return contextlib.closing(notebook)


def install_packages(hosts: Any) -> None:
    wheels = hosts.shared / "wheels"
    present = set(wheels.iterdir())
    constraints = Path(__file__).parents[1] / "constraints.txt"
    download = [sys.executable, "-m", "pip", "wheel", "-qq", "-c", str(constraints), "-w", str(wheels)]
    subprocess.run([*download, *PACKAGES], check=True)
    for wheel in set(wheels.iterdir()) - present:
        hosts.publish(wheel)
    hosts("run", "laptop", f"{test_hosts.PIP_INSTALL} {' '.join(PACKAGES)}")


def live_day(hosts: Any, version: str, server: str, runs: int) -> set[str]:
    """Print a row for each run of the notebook. Return the different outputs of the runs."""
    outputs = set()
    with open_notebook(hosts, version) as notebook:
        notebook.ok(
            "import os, numpy as np\nos.makedirs('inputs', exist_ok=True)\nrng = np.random.default_rng(2)\n"
            "for k in range(10): np.save(f'inputs/{k}.npy', rng.random(100_000))"
        )
        for run in RUNS[:runs]:
            if run == RUNS[2]:
                notebook.run("%rustray stop")
            notebook.restart()
            before = hosts.laptop_bytes()
            notebook.ok(f"%load_ext rustray\n%rustray init {server}")
            started = time.monotonic()
            printed = "\n".join(notebook.ok(cell) for cell in DAY)
            wall_s = time.monotonic() - started
            outputs.add("\n".join(re.findall("^= .*", printed, re.MULTILINE)))
            up, down = (
                (now - earlier) / 1e6 for now, earlier in zip(hosts.laptop_bytes(), before, strict=True)
            )
            link_s = 8 * (up / UP_MBIT + down / DOWN_MBIT)
            print(
                f"| {version} | {run} | {up:.0f} MB | {down:.0f} MB | {link_s:.0f} s | {wall_s:.0f} s |",
                flush=True,
            )
        notebook.run("%rustray stop")
    return outputs


def measure_day(hosts: Any, options: argparse.Namespace) -> None:
    install_packages(hosts)
    hosts("run", "laptop", shlex.join([test_hosts.PYTHON, "-c", WRITE_TABLE]))
    server = "ssh://srv1 --num-cpus 2"
    if options.slurm:
        hosts.start_slurm()
        server = "ssh://login --on slurm"
    print("| deduplication | run | up | down | on the link | in all |")
    outputs = set()
    with hosts.limited_laptop(UP_MBIT, DOWN_MBIT):
        for version in options.versions:
            outputs |= live_day(hosts, version, server, options.runs)
    assert len(outputs) == 1, outputs
    print(*outputs)


def measure_fast_link(hosts: Any, rounds: int = 5) -> None:
    with open_notebook(hosts, "without") as without, open_notebook(hosts, "with") as deduplicating:
        notebooks = without, deduplicating
        for notebook in notebooks:
            notebook.ok("%load_ext rustray\nimport os, rustray\n%rustray init ssh://srv1 --num-cpus 1")
            notebook.ok("%%remote\n1")
        for direction, (prepare, transfer) in NEW_DATA.items():
            seconds: dict[object, list[float]] = {notebook: [] for notebook in notebooks}
            for notebook in notebooks * rounds:
                notebook.ok(prepare)
                # The speed of the last round must have expired, so that each round pays for measuring it.
                time.sleep(FAST_S / len(notebooks))
                started = time.monotonic()
                assert notebook.ok(transfer).endswith("200000000")
                seconds[notebook].append(time.monotonic() - started)
            ratios = [new / old for old, new in zip(*seconds.values(), strict=True)]
            medians = " | ".join(f"{statistics.median(times):.2f} s" for times in seconds.values())
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            print(f"| {direction} | {medians} | {statistics.median(ratios):.2f} | {spread} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--slurm", action="store_true")
    parser.add_argument("--fast-link", action="store_true")
    parser.add_argument("--runs", type=int, default=len(RUNS), help="how often the notebook runs")
    parser.add_argument("--versions", nargs="+", choices=VERSIONS, default=VERSIONS)
    options = parser.parse_args()
    with prepared_hosts() as hosts:
        if options.fast_link:
            measure_fast_link(hosts)
        else:
            measure_day(hosts, options)


if __name__ == "__main__":
    main()
