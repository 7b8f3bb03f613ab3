"""Measures what `%%remote --map NAME` gains on 8 workers, and what one execution of a named loop costs.

    python benchmarks/nest_gain.py

The iterations sleep, so 8 workers fit on two cores. The plain time of a cell is the sum of its sleeps.
"""

from __future__ import annotations

import json
import os
import tempfile
from typing import Any, NamedTuple

from jupyter_client.blocking.client import BlockingKernelClient
from jupyter_client.manager import start_new_kernel
from remote_cell import run

WORKERS = 8
EXECUTIONS = 400
SETUP = f"""
%load_ext rustray
import time
rustray.init('local', num_cpus={WORKERS})
def work(seconds, x):
    time.sleep(seconds)
    return seconds * x
"""
NEST = """out = []
for size in {sizes}:
    rows = []
    for trial in range({trials}):
        rows.append(work(size, trial))
    out.append(sum(rows))
"""
TWO_LOOPS = """out = []
for x in range(16):
    out.append(work(0.25, x))
best = max(out)
for x in range(32):
    out.append(work(0.5, x + best))
"""


class Cell(NamedTuple):
    source: str
    name: str
    plain_s: float


CELLS = {
    "3 x 24, slow last input": Cell(NEST.format(sizes=[0.1, 0.2, 0.8], trials=24), "trial", 24 * 1.1),
    "1 x 32": Cell(NEST.format(sizes=[0.4], trials=32), "trial", 32 * 0.4),
    "32 x 3, the wrong name": Cell(NEST.format(sizes=[0.2] * 32, trials=3), "trial", 96 * 0.2),
    "two loops": Cell(TWO_LOOPS, "x", 16 * 0.25 + 32 * 0.5),
}


def messages_of(client: BlockingKernelClient, cell: str) -> list[Any]:
    """Run a cell, and return the contents that a browser would get."""
    messages: list[Any] = []
    reply = client.execute_interactive(cell, output_hook=lambda message: messages.append(message["content"]))
    assert reply["content"]["status"] == "ok", reply
    return messages


def kernel_cpu_s(client: BlockingKernelClient) -> float:
    return float("".join(part.get("text", "") for part in messages_of(client, "print(time.process_time())")))


def print_gains(client: BlockingKernelClient) -> None:
    print(f"{'cell':26} {'plain s':>8} {'--map':>8} {'--map NAME':>11}")
    for title, cell in CELLS.items():
        without_s = run(client, f"%%remote --map\n{cell.source}")
        run(client, "expected = out")
        named_s = run(client, f"%%remote --map {cell.name}\n{cell.source}")
        run(client, "assert out == expected")
        print(
            f"{title:26} {cell.plain_s:8.1f} {cell.plain_s / without_s:8.1f} {cell.plain_s / named_s:11.1f}"
        )


def print_costs(client: BlockingKernelClient) -> None:
    before_s = kernel_cpu_s(client)
    nest = NEST.format(sizes=f"[0] * {EXECUTIONS}", trials=3)
    sent = len(json.dumps(messages_of(client, f"%%remote --map trial\n{nest}")))
    each_ms = 1000 * (kernel_cpu_s(client) - before_s) / EXECUTIONS
    print(
        f"{EXECUTIONS} executions: {each_ms:.1f} ms of the kernel's CPU time each, {sent / 1e6:.2f} MB of output"
    )


def main() -> None:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        manager, client = start_new_kernel(env={**os.environ, "RUSTRAY_DATA_DIR": folder})
        try:
            run(client, SETUP)
            for _round in range(2):  # start all workers
                run(client, f"%%remote --map\nfor x in range({2 * WORKERS}):\n    work(1, x)")
            print_gains(client)
            print_costs(client)
        finally:
            client.stop_channels()
            manager.shutdown_kernel()


if __name__ == "__main__":
    main()
