"""Measures loops with large variables or slow imports: plain, with the line, with joblib, and with a forked `Pool`.

    python benchmarks/heavy_loops.py --pairs 3 [records graph ...]

Each loop gets a new kernel in each round. Then each side runs it three times:

- `first`: the seconds with 2 workers, including their start. The line follows the setup at once, as in "Run All".
- `second`: the seconds after a pause and a changed parameter, as after an edit.
- `cpu` and `memory`: the CPU seconds and the peak megabytes (PSS) of all processes, with 16 new workers.

The plain loop runs last, so that it warms nothing. joblib pickles the variables for each batch, and needs minutes for
most of these loops. So it runs only with `--sides`. The end shows how many times better the line is than each rival.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import statistics
import tempfile
import threading
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import psutil
from heavy_cells import LOOPS, Loop
from jupyter_client.manager import start_new_kernel
from remote_cell import run
from systems import wait_until_idle

SIDES = "rustray", "pool", "usual_loky"
ENDS = {"rustray": "rustray.shutdown()", "usual_loky": "get_reusable_executor().shutdown(kill_workers=True)"}
SAMPLE_S = 0.2


def cpu_s() -> float:
    """Return the CPU time of the kernel and its descendants, including those that have ended."""
    seconds = 0.0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            seconds += sum(process.cpu_times()[:4])
    return seconds


def memory_mb() -> float:
    kilobytes = 0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(OSError, IndexError):  # the process has ended
            rollup = Path(f"/proc/{process.pid}/smaps_rollup").read_text()
            kilobytes += int(rollup.partition("Pss:")[2].split()[0])
    return kilobytes / 1024


@contextlib.contextmanager
def sampling_memory() -> Iterator[list[float]]:
    samples: list[float] = []
    has_ended = threading.Event()

    def sample() -> None:
        while not has_ended.wait(SAMPLE_S):
            samples.append(memory_mb())

    threading.Thread(target=sample, daemon=True).start()
    try:
        yield samples
    finally:
        has_ended.set()
    samples.append(memory_mb())


class Notebook:
    """A kernel with the variables of one loop. It ends with `stack`."""

    def __init__(self, stack: contextlib.ExitStack, loop: Loop, scale: float) -> None:
        self._loop = loop
        top = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        (top / "project").mkdir()
        variables = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
        variables["RUSTRAY_DATA_DIR"] = str(top / "data")
        manager, self._client = start_new_kernel(env=variables, cwd=str(top / "project"))
        stack.callback(manager.shutdown_kernel)
        stack.callback(self._client.stop_channels)
        run(self._client, "%load_ext rustray\nrustray.init('local', num_cpus=2)\nresults = []")
        run(self._client, loop.definitions(scale))

    def _run(self, side: str, workers: int, alpha: int = 1) -> float:
        run(self._client, f"alpha = {alpha}")
        seconds = run(self._client, self._loop.cell(side, workers))
        run(self._client, "results.append(np.array(out) / alpha)")
        return seconds

    def measure(self, side: str, wide: int) -> Iterator[tuple[str, float]]:
        yield "first", self._run(side, 2)
        wait_until_idle()
        yield "second", self._run(side, 2, alpha=2)
        run(self._client, ENDS.get(side, ""))
        if wide:
            if side == "rustray":
                run(self._client, f"rustray.init('local', num_cpus={wide})")
                wait_until_idle()
            before_s = cpu_s()
            with sampling_memory() as samples:
                self._run(side, wide)
            yield "cpu", cpu_s() - before_s
            yield "memory", max(samples)
            run(self._client, ENDS.get(side, ""))

    def measure_plain(self) -> float:
        """Also compare the values of all earlier runs."""
        seconds = self._run("plain", 1)
        run(
            self._client,
            f"for each in results: np.testing.assert_allclose(each, out, {self._loop.tolerance})",
        )
        return seconds


def print_ratios(samples: dict[tuple[str, str, str], list[float]]) -> None:
    """`samples` has the values of all rounds, by loop, figure and side."""
    ratios: dict[tuple[str, str], dict[str, float]] = defaultdict(dict)
    for (name, figure, side), values in samples.items():
        if side != "rustray":
            pairs = zip(values, samples[name, figure, "rustray"], strict=True)
            ratios[figure, side][name] = statistics.median(theirs / ours for theirs, ours in pairs)
    for (figure, side), by_loop in ratios.items():
        by_loop["geometric mean"] = statistics.geometric_mean(by_loop.values())
        print(f"# {figure}, {side}:", ", ".join(f"{name} {ratio:.3g}" for name, ratio in by_loop.items()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(LOOPS), help=" ".join(LOOPS))
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=["pool"], help="the rivals of the line")
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for the size of the variables")
    parser.add_argument("--wide", type=int, default=16, help="the workers for `cpu` and `memory`, or 0")
    arguments = parser.parse_args()
    samples: dict[tuple[str, str, str], list[float]] = defaultdict(list)

    def add(name: str, figure: str, side: str, value: float) -> None:
        print(f"heavy_{name}_{figure}", side, value, flush=True)
        samples[name, figure, side].append(value)

    for _pair in range(arguments.pairs):
        for name in arguments.names:
            with contextlib.ExitStack() as stack:
                notebook = Notebook(stack, LOOPS[name], arguments.scale)
                for side in dict.fromkeys(["rustray", *arguments.sides]):
                    for figure, value in notebook.measure(side, arguments.wide):
                        add(name, figure, side, value)
                plain_s = notebook.measure_plain()
                add(name, "first", "plain", plain_s)
                add(name, "second", "plain", plain_s)
    print_ratios(samples)


if __name__ == "__main__":
    main()
