"""Measures a working day over `ssh://`, without and with the deduplication of the link.

    python -m benchmarks.ssh_day                 the bytes and the time of the day, at 20 Mbit/s up and 100 down
    python -m benchmarks.ssh_day --slurm         the same with Slurm behind a login node
    python -m benchmarks.ssh_day --fast-link     the time for 200 MB of new data on a link without a limit

It uses the hosts of tests/ssh, with a real sshd, so it needs root and the wheels of `./install.sh test all`. The
notebook runs three times: at first, after a restart of its kernel, and with a new cluster. All must print the same.
It prints a line `KEY SIDE VALUE` for each sample, for compare.py.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from rustray._base.wire.deduplication.protocol import FAST_S

test_hosts = importlib.import_module("tests.ssh.hosts")  # mypy does not check the tests

SIDES = "rustray", "whole"
"""The second side sends each value whole, as RustRay did before version 0.8."""
UP_MBIT = 20
DOWN_MBIT = 100
RUNS = "day_first", "day_restart", "day_new_cluster"
PACKAGES = "matplotlib", "pandas", "scikit-learn"
WRITE_TABLE = """
import numpy as np, pandas as pd
rng = np.random.default_rng(1)
pd.DataFrame({name: rng.random(1_000_000) for name in "abcdefgh"}).to_pickle("/mnt/table.pkl")
"""
SETUP_MAP = "%%remote --map -o sums\nfor k in range(4):\n    setup.field[k::4].sum() * setup.rate"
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
    "%%remote --map -o scores\nfor k in range(4):\n"
    "    rows = df.iloc[k::400]\n    model.score(rows[['a', 'b', 'c']], rows.d)",
    "%%remote\nprint('=', model.feature_importances_, list(scores))",
    # The 48 MB of a map are the input of the next cell.
    "%%remote --map -o frames\nfor k in range(16):\n    np.random.default_rng(100 + k).random((375, 1000))",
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
    "%%remote --map -o peaks\nfor s in spectra.values():\n    s.argmax()",
    "%%remote\nnp.save('mean.npy', cube[:4])",
    "print('=', sum(peaks), np.load('mean.npy').sum())",
]
NEW_DATA = {
    "new_data_up": ("data = os.urandom(200_000_000)", "%%remote\nlen(data)"),
    "new_data_down": (
        "made = rustray.remote(lambda: os.urandom(200_000_000)).remote()\nrustray.wait([made], fetch_local=False)",
        "len(rustray.get(made))",
    ),
}


@contextlib.contextmanager
def prepared_hosts() -> Iterator[Any]:
    """Start the hosts. Each of the `SIDES` has a copy of RustRay in /mnt."""
    hosts = test_hosts.Hosts(Path(tempfile.mkdtemp(prefix="rr-hosts-")))
    try:
        hosts.up()
        for side in SIDES:
            shutil.copytree(hosts.packages / "rustray", hosts.shared / side / "rustray")
        with (hosts.shared / "whole/rustray/_base/wire/deduplication/link.py").open("a") as file:
            file.write("DeduplicatingLink = lambda store: PlainLink()\n")
        yield hosts
    finally:
        hosts("down")
        shutil.rmtree(hosts.folder, ignore_errors=True)


def open_notebook(hosts: Any, side: str) -> contextlib.closing[Any]:
    notebook = test_hosts.LaptopNotebook(hosts, side, PYTHONPATH=f"/mnt/{side}")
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


def live_day(hosts: Any, side: str, server: str) -> set[str]:
    """Print the samples of one side. Return the different outputs of its runs."""
    outputs = set()
    day_s = 0.0
    with open_notebook(hosts, side) as notebook:
        notebook.ok(
            "import os, numpy as np\nos.makedirs('inputs', exist_ok=True)\nrng = np.random.default_rng(2)\n"
            "for k in range(10): np.save(f'inputs/{k}.npy', rng.random(100_000))"
        )
        before = hosts.laptop_bytes()
        for run in RUNS:
            if run == "day_new_cluster":
                notebook.run("%rustray stop")
            notebook.restart()
            notebook.ok(f"%load_ext rustray\n%rustray init {server}")
            started = time.monotonic()
            printed = "\n".join(notebook.ok(cell) for cell in DAY)
            run_s = time.monotonic() - started
            print(run, side, run_s, flush=True)
            day_s += run_s
            outputs.add("\n".join(re.findall("^= .*", printed, re.MULTILINE)))
        after = hosts.laptop_bytes()
        notebook.run("%rustray stop")
    print("day_seconds", side, day_s)
    print("day_up", side, (after.up - before.up) / 1e6)
    print("day_down", side, (after.down - before.down) / 1e6, flush=True)
    return outputs


def measure_day(hosts: Any, *, pairs: int, has_slurm: bool) -> None:
    install_packages(hosts)
    hosts("run", "laptop", shlex.join([test_hosts.PYTHON, "-c", WRITE_TABLE]))
    server = "ssh://srv1 --num-cpus 2"
    if has_slurm:
        hosts.start_slurm()
        server = "ssh://login --on slurm"
    outputs = set()
    with hosts.limited_laptop(UP_MBIT, DOWN_MBIT):
        for side in SIDES * pairs:
            for host in ("laptop", "srv1", "login"):
                hosts("run", host, "rm -rf /tmp/rustray-*/ssh-chunks")  # a day begins without stored data
            outputs |= live_day(hosts, side, server)
    assert len(outputs) == 1, outputs


def measure_fast_link(hosts: Any, *, pairs: int) -> None:
    with contextlib.ExitStack() as stack:
        notebooks = {side: stack.enter_context(open_notebook(hosts, side)) for side in SIDES}
        for notebook in notebooks.values():
            notebook.ok("%load_ext rustray\nimport os, rustray\n%rustray init ssh://srv1 --num-cpus 1")
            notebook.ok("%%remote\n1")
        for key, (prepare, transfer) in NEW_DATA.items():
            for side in SIDES * pairs:
                notebooks[side].ok(prepare)
                # The speed of the last round must have expired, so that each round pays for measuring it.
                time.sleep(FAST_S / len(SIDES))
                started = time.monotonic()
                assert notebooks[side].ok(transfer).endswith("200000000")
                print(key, side, time.monotonic() - started, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--slurm", action="store_true")
    parser.add_argument("--fast-link", action="store_true")
    parser.add_argument("--pairs", type=int, default=1)
    options = parser.parse_args()
    with prepared_hosts() as hosts:
        if options.fast_link:
            measure_fast_link(hosts, pairs=options.pairs)
        else:
            measure_day(hosts, pairs=options.pairs, has_slurm=options.slurm)


if __name__ == "__main__":
    main()
