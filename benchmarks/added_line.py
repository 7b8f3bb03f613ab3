"""Measures plain loops: as they are, below `%%remote --map`, with joblib, and with a forked `Pool`.

    python -m benchmarks.added_line --pairs 3 [image_sum groupby ...]

Each round has a new kernel, so no worker has seen the variables of a loop. The order of the sides alternates.
The name first_loop also measures the start of the workers, before all other loops of a round.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import tempfile
import textwrap
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
from jupyter_client.blocking.client import BlockingKernelClient
from jupyter_client.manager import start_new_kernel
from long_loops import LONG_LOOPS
from ordinary_loops import ORDINARY_LOOPS
from plain_loops import LOOPS, SETUP
from remote_cell import run
from rows import ROWS
from systems import WORKERS, wait_until_idle

FIRST_LOOP = "first_loop"
ALL_LOOPS = LOOPS | ORDINARY_LOOPS | LONG_LOOPS | {FIRST_LOOP: ORDINARY_LOOPS["ode"]}
START = f"rustray.init('local', num_cpus={WORKERS})"
END_OF_LOKY = "joblib.externals.loky.get_reusable_executor(WORKERS).shutdown()"
SAMPLING_SHARE = 0.03
"""Measuring the memory takes at most this share of one core."""
WARM_UP = {
    "plain": "pass",
    "rustray": "%%remote --map\nfor _number in range(WORKERS): warm_up()",
    "loky": "list(each(lambda _number: warm_up(), range(WORKERS)))",
}
WARM_UP["usual_loky"] = WARM_UP["loky"]
WARM_UP["pool"] = "pass"
FORGET = """
for _name in set(globals()) - {0} - {{"_name"}}:
    del globals()[_name]
gc.collect()
ctypes.CDLL(None).malloc_trim(0)
"""
COMPARE = """
for values in results.values():
    np.testing.assert_allclose(values, results["plain"], rtol=1e-4)
# The number of BLAS threads changes the rounding.
np.testing.assert_allclose(results["rustray"], results["plain"], rtol=1e-6 if {name!r} == "blas" else 0)
"""


def used_bytes() -> int:
    """Return the private and the shared memory of all processes. Shared memory counts even if nobody has mapped it."""
    private = 0
    shared = {}
    for process in psutil.Process().children(recursive=True):
        folder = Path(f"/proc/{process.pid}")
        with contextlib.suppress(OSError, IndexError):  # the process has ended
            private += 1024 * int((folder / "smaps_rollup").read_text().partition("Pss_Anon:")[2].split()[0])
            for descriptor in (folder / "fd").iterdir():
                if os.readlink(descriptor).startswith(("/memfd:", "/dev/shm/")):
                    status = descriptor.stat()
                    shared[status.st_ino] = 512 * status.st_blocks
    return private + sum(shared.values())


@contextlib.contextmanager
def printing_peak(key: str, side: str) -> Iterator[None]:
    samples = [used_bytes()]
    has_ended = threading.Event()

    def sample() -> None:
        while not has_ended.is_set():
            began = time.thread_time()
            samples.append(used_bytes())
            has_ended.wait((time.thread_time() - began) / SAMPLING_SHARE)

    threading.Thread(target=sample, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()
    print(key, side, max(1.0, (max(samples) - samples[0]) / 1e6), flush=True)


def run_cold(client: BlockingKernelClient, side: str, cell: str) -> float:
    """Return the seconds of a cell and of the start of its workers. The next side finds an idle machine."""
    if side == "rustray":
        seconds = run(client, START) + run(client, cell)
        wait_until_idle()
    else:
        seconds = run(client, cell)
        run(client, END_OF_LOKY)
    return seconds


def measure(client: BlockingKernelClient, name: str, sides: list[str], *, is_first_round: bool) -> None:
    loop = ALL_LOOPS[name]
    plain = textwrap.dedent(loop.plain).strip()
    cells = {
        "plain": plain,
        "rustray": f"%%remote --map {loop.name}\n{plain}",
        "loky": textwrap.dedent(loop.joblib),
        "usual_loky": textwrap.dedent(loop.usual_joblib),
        "pool": loop.pool,
    }
    if loop.is_slow_with_joblib and not is_first_round:
        cells["usual_loky"] = ""
    run(client, f"{textwrap.dedent(loop.setup)}\nresults = {{}}\nof_loop = {{*globals(), 'of_loop'}}")
    memory_key = f"line_{name}_memory"
    has_memory_row = any(row.key == memory_key for row in ROWS)
    for side in sides:
        if not cells[side]:
            continue
        if name == FIRST_LOOP:
            seconds = run_cold(client, side, cells[side])
        else:
            run(client, WARM_UP[side])
            with printing_peak(memory_key, side) if has_memory_row else contextlib.nullcontext():
                seconds = run(client, cells[side])
        print(f"line_{name}", side, seconds, flush=True)
        run(client, f"results[{side!r}] = np.array({loop.result}, float)")
        run(client, FORGET.format("of_loop"))
        Path("cube.bin").unlink(missing_ok=True)  # the disk would still write it during the next side
    run(client, COMPARE.format(name=name))
    run(client, FORGET.format("of_all"))


def run_round(names: list[str], sides: list[str], *, is_first_round: bool) -> None:
    # compare.py limits BLAS to one thread, but a plain loop may use all cores.
    variables = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    manager, client = start_new_kernel(env=variables)
    try:
        run(client, f"%load_ext rustray\nWORKERS = {WORKERS}\n{SETUP}\nof_all = {{*globals(), 'of_all'}}")
        if FIRST_LOOP in names:
            measure(client, FIRST_LOOP, sides, is_first_round=is_first_round)
        else:
            run(client, START)
        for code in WARM_UP.values():
            run(client, code)
        wait_until_idle()
        for name in names:
            if name != FIRST_LOOP:
                measure(client, name, sides, is_first_round=is_first_round)
    finally:
        client.stop_channels()
        manager.shutdown_kernel()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=list(LOOPS), help=" ".join(ALL_LOOPS))
    parser.add_argument("--pairs", type=int, default=3)
    arguments = parser.parse_args()
    sides = list(WARM_UP)
    for number in range(arguments.pairs):
        with tempfile.TemporaryDirectory() as data, tempfile.TemporaryDirectory() as project:
            os.environ["RUSTRAY_DATA_DIR"] = data
            with contextlib.chdir(project):
                run_round(arguments.names, sides, is_first_round=number == 0)
        sides.reverse()


if __name__ == "__main__":
    main()
