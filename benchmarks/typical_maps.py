"""Measures the cells of `typical_cells.py` with `%%remote --map` and with joblib, in turns in one kernel.

    python -m benchmarks.typical_maps --pairs 5 [typical_files | typical_values | typical_scores ...]

A sample is the CPU time of all processes, in ms. Only RustRay's zygotes are left out: they import the libraries once,
in the background. joblib has its best setting, which is eight equal batches.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import tempfile
import textwrap
import time

import psutil
from jupyter_client.blocking.client import BlockingKernelClient
from jupyter_client.manager import start_new_kernel
from night import cpu_seconds
from remote_cell import run
from rows import ROWS
from systems import WORKERS, wait_until_idle
from typical_cells import CELLS, SETUP, Cell

JOBLIB = (
    f"theirs = joblib.Parallel({WORKERS}, batch_size=-(-len(inputs) // 8))(map(joblib.delayed(work), inputs))"
)
COMPARE = """
def is_same(ours, theirs):
    if isinstance(ours, np.ndarray):
        return np.array_equal(ours, theirs)
    return ours.equals(theirs) if isinstance(ours, pd.DataFrame) else repr(ours) == repr(theirs)
assert len(ours) == len(theirs) and all(map(is_same, ours, theirs)), "wrong result"
"""


def processes() -> set[int]:
    pids = set()
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            if not " ".join(process.cmdline()).startswith("rustray-zygote"):
                pids.add(process.pid)
    return pids


def cpu_ms(client: BlockingKernelClient, code: str) -> float:
    before = cpu_seconds(processes())
    run(client, code)
    time.sleep(0.1)  # what is saved afterwards counts too
    after = cpu_seconds(processes())
    return 1000 * sum(seconds - before.get(pid, 0) for pid, seconds in after.items())


def define(client: BlockingKernelClient, cell: Cell) -> dict[str, str]:
    """Create the inputs and the function for joblib. Return the code of each side, which has then run once."""
    *steps, value = cell.body.split("\n")
    function = textwrap.indent("\n".join([*steps, f"return {value}"]), "    ")
    run(client, f"inputs = {cell.inputs}\ndef work(x):\n{function}")
    body = textwrap.indent(cell.body, "    ")
    sides = {"rustray": f"%%remote --map -o ours\nfor x in inputs:\n{body}", "loky": JOBLIB}
    for code in sides.values():
        run(client, code)
    return sides


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="+", help="keys or groups from rows.py")
    parser.add_argument("--pairs", type=int, default=5)
    arguments = parser.parse_args()
    keys = [row.key for row in ROWS if row.key in arguments.names or row.group in arguments.names]
    manager, client = start_new_kernel()
    try:
        run(client, f"%load_ext rustray\nrustray.init('local', num_cpus={WORKERS})")
        run(client, SETUP)
        wait_until_idle()
        for key in keys:
            sides = define(client, CELLS[key.removeprefix("typical_")])
            if key == keys[0]:
                wait_until_idle()  # the first cell starts the cell server, and joblib imports further modules
            for _pair in range(arguments.pairs):
                for side, code in sides.items():
                    print(key, side, cpu_ms(client, code), flush=True)
            run(client, COMPARE)
    finally:
        client.stop_channels()
        manager.shutdown_kernel()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        os.environ["RUSTRAY_DATA_DIR"] = os.path.join(folder, "data")
        os.mkdir(project := os.path.join(folder, "project"))
        with contextlib.chdir(project):
            main()
