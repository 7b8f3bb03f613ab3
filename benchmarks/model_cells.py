"""Measures cells and maps that use a small model of transformers, beside the same code in local cells.

    python benchmarks/model_cells.py rustray

The notebook loads MiniLM (90 MB), which the first run downloads. The user then pauses until the warm workers are ready.
"""

from __future__ import annotations

import os
import sys
import time

from jupyter_client.manager import start_new_kernel
from table_day import run, usage

LOAD = """import torch
from transformers import AutoModel, AutoTokenizer
name = "sentence-transformers/all-MiniLM-L6-v2"
tokenizer, model = AutoTokenizer.from_pretrained(name), AutoModel.from_pretrained(name)
def embed(number):
    texts = [f"Film {number} was good, and I would see it {count} times." for count in range(8)]
    with torch.no_grad():
        return model(**tokenizer(texts, return_tensors="pt")).last_hidden_state[0, 0, 0].item()
expected = [embed(number) for number in (0, 0, 1, 2, 3)]
"""
CELL = {"kernel": "value = embed(0)", "rustray": "%%remote\nvalue = embed(0)"}
MAP = {
    "kernel": "values = [embed(n) for n in range(4)]",
    "rustray": "%%remote --map -o values\nfor n in range(4):\n    embed(n)",
}
CHECK = "torch.testing.assert_close([value, *values], expected, atol=0.001, rtol=0)"
PAUSE_S = 2.0


def cpu_when_idle() -> float:
    """Wait until the processes have imported their packages or cleaned up, and return their CPU seconds."""
    while True:
        before, _memory = usage()
        time.sleep(PAUSE_S)
        after, _memory = usage()
        if abs(after - before) < 0.1 * PAUSE_S:
            return after


def main(side: str) -> None:
    os.environ["OMP_WAIT_POLICY"] = "passive"  # spinning threads would hide the CPU time
    manager, client = start_new_kernel()
    try:
        if side == "rustray":
            run(client, '%load_ext rustray\nrustray.init("local", num_cpus=2)')
        run(client, LOAD)
        cpu_when_idle()
        seconds = run(client, CELL[side])
        before = cpu_when_idle()
        seconds += sum(run(client, CELL[side]) for _ in range(5))
        cpu_seconds = cpu_when_idle() - before
        seconds += sum(run(client, MAP[side]) for _ in range(2))
        run(client, CHECK)
        print("model_cells", side, seconds)
        print("model_cpu", side, cpu_seconds)
    finally:
        client.stop_channels()
        manager.shutdown_kernel()


if __name__ == "__main__":
    main(sys.argv[1])
