"""Measures a cell that multiplies large matrices, in the kernel and with `%%remote`.

    python -m benchmarks.remote_cell --pairs 3

The cell creates its matrices, and returns a sum for each row. A small cell first starts the cluster's processes.
"""

from __future__ import annotations

import argparse
import time

from jupyter_client.blocking.client import BlockingKernelClient
from jupyter_client.manager import start_new_kernel

SIDES = {"kernel": "", "rustray": "%%remote\n"}
CELL = "sums = (np.full((size, size), 2.0) @ np.full((size, size), 3.0)).sum(axis=1)"


def run(client: BlockingKernelClient, cell: str) -> float:
    """Run a cell, and return its seconds."""
    began = time.perf_counter()
    reply = client.execute_interactive(cell, output_hook=lambda _message: None)["content"]
    assert reply["status"] == "ok", reply
    return time.perf_counter() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=list(SIDES))
    arguments = parser.parse_args()
    manager, client = start_new_kernel()
    try:
        run(client, "%load_ext rustray\nimport numpy as np\nrustray.init('local')\nsize = 100")
        for side in arguments.sides:
            run(client, SIDES[side] + CELL)
        run(client, "size = 5000")
        for _pair in range(arguments.pairs):
            for side in arguments.sides:
                print("cell_matrices", side, run(client, SIDES[side] + CELL), flush=True)
                run(client, "assert sums[0] == 6 * size**2\ndel sums")
    finally:
        client.stop_channels()
        manager.shutdown_kernel()


if __name__ == "__main__":
    main()
