"""Measures what the curves of a cell cost it.

    python -m benchmarks.curves

A scan runs in another thread and holds the GIL, so the cell loses the CPU time of that thread. A scan could also make
the user's own code slower. So each cell compares its quickest round before the first scan with its quickest one later.
"""

from __future__ import annotations

from jupyter_client.manager import start_new_kernel

SETUP = """%load_ext rustray
import time
rustray.init("local", num_cpus=1)
class Model:
    def __init__(self):
        self.x, self.losses, self.rows = 0.5, [], []
    def attributes(self):
        for _ in range(100_000):
            self.x = self.x * self.x + 0.1
        self.losses.append(self.x)
    def numbers(self):
        for _ in range(50_000):
            self.losses.append(self.x)
    def records(self):
        for step in range(100):
            self.rows.append({"step": step, "loss": self.x, "sum": sum(range(2000))})
"""
CELL = """%%remote
def measure(method):
    rounds = []
    began, before = time.monotonic(), time.process_time() - time.thread_time()
    while time.monotonic() < began + 15:
        start = time.thread_time()
        method()
        rounds.append((time.monotonic() - began, time.thread_time() - start))
    others = time.process_time() - time.thread_time() - before
    early = min(seconds for at, seconds in rounds if at < 0.9)
    late = min(seconds for at, seconds in rounds if at > 14.1)
    print(f"{method.__name__}: other threads {others / 15:.2%} of the time, own code x {late / early:.3f}")
measure(Model().METHOD)
"""


def main() -> None:
    manager, client = start_new_kernel()
    try:
        for cell in SETUP, *(CELL.replace("METHOD", name) for name in ("attributes", "numbers", "records")):
            reply = client.execute_interactive(
                cell,
                allow_stdin=False,
                output_hook=lambda message: print(message["content"].get("text", ""), end=""),
            )
            assert reply["content"]["status"] == "ok", reply
    finally:
        client.stop_channels()
        manager.shutdown_kernel()


if __name__ == "__main__":
    main()
