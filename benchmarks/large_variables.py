"""Measures the CPU time of a remote cell that only reads a variable with many Python objects.

    python benchmarks/large_variables.py --pairs 3

The rival is `pickle.loads(pickle.dumps(large))` in the kernel, which any worker process costs. RustRay's side counts
all processes, also during the next two seconds, in which the worker cleans up.
"""

from __future__ import annotations

import argparse
import time

from jupyter_client.manager import start_new_kernel
from table_day import SETTLE_S, run, usage

PREPARE = """%load_ext rustray
import dataclasses, gc, pickle, pandas as pd
rustray.init("local")
@dataclasses.dataclass
class Star:
    number: int
    fluxes: list
"""
VARIABLES = {
    "cell_strings": "pd.DataFrame({'name': [f'sample {i}' for i in range(300_000)]}, dtype=object)",
    "cell_dicts": "[{'id': i, 'name': f'n{i}', 'tags': ['a', f't{i}'], 'x': i / 3} for i in range(100_000)]",
    "cell_instances": "[Star(i, [i / 3]) for i in range(50_000)]",
}
REMOTE = "%%remote\ncount = len(large)"
PICKLE = "gc.disable(); pickle.loads(pickle.dumps(large, 5)); gc.enable()"
CLEANUP_S = 2.2


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pairs", type=int, default=3)
    arguments = parser.parse_args()
    manager, client = start_new_kernel()
    try:
        run(client, PREPARE)
        for row, source in VARIABLES.items():
            run(client, f"large = {source}")
            run(client, REMOTE)
            time.sleep(SETTLE_S)
            for _pair in range(arguments.pairs):
                for side, cell, pause_s in (("pickle", PICKLE, 0), ("rustray", REMOTE, CLEANUP_S)):
                    before, _memory = usage()
                    run(client, cell)
                    time.sleep(pause_s)
                    after, _memory = usage()
                    print(row, side, after - before, flush=True)
    finally:
        client.stop_channels()
        manager.shutdown_kernel()


if __name__ == "__main__":
    main()
