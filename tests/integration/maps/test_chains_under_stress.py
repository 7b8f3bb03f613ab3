"""Chains of maps that are long, or whose kernel is behind a slow link."""

import re
from pathlib import Path

import pytest

from tests.support import eventually, run_program
from tests.support.ssh_server import notebook_on, ssh_server

RESIDENT = """
import functools, threading, time
import numpy as np, psutil, rustray
rustray.init("local", num_cpus=2)
peak = 0

def measure():
    global peak
    while True:
        total = 0
        for process in psutil.Process(), *psutil.Process().children(recursive=True):
            try:
                total += process.memory_full_info().pss
            except psutil.Error:
                pass
        peak = max(peak, total)
        time.sleep(0.05)

threading.Thread(target=measure, daemon=True).start()
stage = functools.partial(rustray.map, block=False, progress=False)
count = COUNT
means = stage(np.mean, stage(np.negative, stage(lambda n: np.full(1_250_000, float(n)), range(count))))
assert list(means.wait()) == [-n for n in range(count)]
print(f"peak of {peak >> 20} MiB")
"""


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.timeout(900)
def test_ten_times_the_inputs_need_little_more_memory(tmp_path: Path) -> None:
    def peak(count: int) -> int:
        output = run_program(RESIDENT.replace("COUNT", str(count)), folder=tmp_path, timeout=400)
        return int(re.findall(r"peak of (\d+) MiB", output)[0])

    assert peak(1000) <= 1.5 * peak(100)


ON_SERVER = """
import numpy as np

class Image:
    def __init__(self, pixels):
        self.pixels = pixels

images = rustray.map(lambda n: Image(np.random.default_rng(n).random(250_000)), range(6), block=False)
doubled = rustray.map(lambda image: 2 * image.pixels, images, block=False)
sums = rustray.map(lambda pixels: float(pixels.sum()), doubled)
sums == [float((2 * np.random.default_rng(n).random(250_000)).sum()) for n in range(6)]
"""


def test_the_large_values_of_a_notebook_stay_on_its_server() -> None:
    with ssh_server() as server, notebook_on(server) as notebook:

        def received_bytes() -> int:
            return sum(path.stat().st_size for path in server.chunk_files("laptop"))

        before = received_bytes()
        assert notebook.run(ON_SERVER).value == "True"
        assert received_bytes() - before < 1_000_000
        assert notebook.run("[float(pixels.sum()) for pixels in doubled] == sums").value == "True"
        eventually(lambda: received_bytes() - before > 1_000_000)  # the link keeps what it has carried
