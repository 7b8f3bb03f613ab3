"""Freezes all kinds of data that a release stores.

    python - tests/data_folders/frozen/VERSION.zip < tests/data_folders/frozen/write.py

Run it on Linux with Python 3.14. Heads store the module path and the host name, so use an environment with a neutral
path, inside `unshare --net --uts`. tests/integration/upgrades opens each archive.
An archive is never written again. 0.12.0.zip is from Python 3.11.

    data/         the data folder: failed loops, finished runs, durable values and undelivered files
    heads/        the storage of three heads, with a snapshot, later entries of the journal and a detached actor
    pickles/      public values, as users save them with `pickle`
    cells.json    the cells of the failed loops, with the expressions that show their results
"""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

import rustray
from tests.support.notebook import Notebook
from tests.unit.file_sync.node import Node

HEADS = [f"127.0.12.{number}:6380" for number in (1, 2, 3)]

# Resume compares the working directory. A single worker ends all other iterations before the last one fails.
START = """%cd /
%load_ext rustray
import dataclasses, time, typing
import numpy as np, pandas as pd, rustray
%rustray init --new --num-cpus 1

@dataclasses.dataclass(frozen=True)
class Config:
    n: int

    def doubled(self):
        return 2 * self.n

class Pair(typing.NamedTuple):
    tag: str
    y: int

class Model:
    def __init__(self, n):
        self.n = n

    def predict(self, x):
        return self.n * x

def slowly(y):
    time.sleep(0.01)
    return y

loaded = rustray.per_worker(Model, 6)
edges = {(a, b): a + b for a in range(120) for b in range(100)}
records = {f"id{n}": {"n": n, "text": "x" * (n % 7)} for n in range(20_000)}
table = pd.DataFrame({"n": [2, 1, 0], "day": pd.date_range("2020-01-01", periods=3)})
table["site"] = pd.Categorical(list("abc"))
"""
# Each loop fails at `6 // n`. The word "old" in a result shows that resume has kept it.
LOOPS = {
    "append": "rows = []\nfor n in [2, 1, 0]:\n    rows.append(('old', 6 // n))",
    "comprehension": "rows = [('old', 6 // n) for n in [2, 1, 0]]",
    "literal_keys": (
        "history, best = {'tag': [], 'y': []}, 0\nfor n in [2, 1, 0]:\n    tag, y = 'old', 6 // n\n"
        "    history['tag'].append(tag)\n    history['y'].append(y)\n    if y > best:\n        best = y\n"
        "rows = list(zip(history['tag'], history['y']))"
    ),
    "tuple_keys": "rows = []\nfor n in [2, 1, 0]:\n    rows.append(('old', edges[1, 0] * 6 // n))",
    "large_dict": "rows = []\nfor n in [2, 1, 0]:\n    rows.append(('old', records['id1']['n'] * 6 // n))",
    "function": (
        "def scan(numbers):\n    found = []\n    for n in numbers:\n        found.append(('old', slowly(6 // n)))\n"
        "    return found\nrows = scan([2, 1, 0])"
    ),
    "named": "rows = []\nfor block in [2], [1, 0]:\n    for n in block:\n        rows.append(('old', 6 // n))",
    "named_in_function": (
        "def scan_block(block):\n    return [('old', slowly(6 // n)) for n in block]\n"
        "rows = []\nfor block in [2], [1, 0]:\n    rows += scan_block(block)"
    ),
    "dict": (
        "out = {}\nfor n in [2, 1, 0]:\n    out[Config(n)] = Pair('old', 6 // n)\n"
        "rows = list(map(tuple, out.values()))"
    ),
    "array": (
        "grid, tags, total = np.zeros(3, int), [], 0\nfor i, n in enumerate([2, 1, 0]):\n    tag, y = 'old', 6 // n\n"
        "    grid[i] = y\n    total += y\n    tags.append(tag)\nrows = list(zip(tags, grid.tolist()))"
    ),
    "objects": (
        "models = [Model(2), Model(1), Model(0)]\nfor model in models:\n    n = model.n\n"
        "    model.row = 'old', 6 // n\nrows = [model.row for model in models]"
    ),
    "table": ("rows = []\nfor row in table.itertuples():\n    n = row.n\n    rows.append(('old', 6 // n))"),
    "per_worker": "rows = []\nfor n in [2, 1, 0]:\n    rows.append(('old', loaded().n // 6 * 6 // n))",
    "seeded": (
        "np.random.seed(0)\nrows = []\nfor n in [2, 1, 0]:\n    noise = int(np.random.rand())\n"
        "    rows.append(('old', noise + 6 // n))"
    ),
}
NAMED = {"named": " n", "named_in_function": " n"}
CELLS = {
    name: f"%%remote --map{NAMED.get(name, '')} --name {name} --resume\n{loop}"
    for name, loop in LOOPS.items()
}
CELLS["map"] = """
def fit(config):
    n = config.n
    return 'old', 6 // n
rows = list(rustray.map(fit, [Config(2), Config(1), Config(0)], name="map", resume=True))
"""
FINISHED = [
    "%%remote --map --name finished_loop\nfits = []\nfor n in [1, 2]:\n    time.sleep(3)\n    fits.append(Model(n))",
    "%%remote --name finished_cell\ntime.sleep(6)\ntrained = Model(5)\nConfig(7)",
    "_ = rustray.map(lambda n: time.sleep(3) or Config(n), [1, 2], name='finished_map')",
]
VALUES = """
import pickle

class Refused(ValueError):
    def __init__(self, code):
        super().__init__(f"code {code}")
        self.code = code

def check(n):
    if n < 0:
        raise Refused(n)
    return n

def scaler(factor):
    return lambda x: factor * x

@rustray.remote
def square(x):
    return x * x

checked = rustray.map(check, [1, -2], errors="keep", progress=False)
parsed = rustray.map(float, ["1", "x"], errors="keep", progress=False)
public = {
    "results": parsed,
    "items": dict(parsed.items()),
    "failed": parsed.failed,
    "recipe": rustray.per_worker(dict),
    "runtime_env": rustray.runtime_env.RuntimeEnv(env_vars={"A": "b"}),
    "grid": list(rustray.grid(n=[1, 2])),
    "timeout": rustray.map(time.sleep, [60], timeout=0.1, errors="keep", progress=False)[0],
}
with_code = {
    "model": Model(3),
    "by_config": {Config(1): Pair("a", 2)},
    "function": scaler(3),
    "task": square,
    "error": checked[1],
    "table": table,
}
for name, value in (public | with_code).items():
    rustray.put(value, name=name, durable=True)
"""


def write_runs_and_values(folder: Path) -> None:
    # Without this name, a traceback has the path of a temporary file.
    with contextlib.closing(Notebook(IPYKERNEL_CELL_NAME="<cell>")) as notebook:
        for cell in START, *FINISHED, VALUES:
            shown = notebook.run(cell)
            assert not shown.error and "UsageError" not in shown.text["stderr"], shown
        for cell in CELLS.values():
            shown = notebook.run(cell)
            assert "ZeroDivisionError" in shown.error, (cell, shown)
        shown = notebook.run(f"pickle.dump(public, open({str(folder / 'pickles/public')!r}, 'wb', 0))")
        assert not shown.error, shown
    (folder / "cells.json").write_text(json.dumps({"start": START} | CELLS, indent=1))
    for path in folder.glob("data/runs/*/*/*state"):
        state = json.loads(path.read_text())
        state["owner"][0] = ["host", "system"]
        path.write_text(json.dumps(state))


def write_undelivered_files() -> None:
    with Node("project") as node:
        node.edit({"/input": "1"})
        worker = node.worker()
        worker.update()
        (node.top / "result").write_text("42")
        worker.send()


def write_heads(folder: Path) -> None:
    command = [sys.executable, "-m", "rustray"]
    starts = [
        subprocess.Popen(
            [
                *(*command, "start", "--head", "--heads", ",".join(HEADS), "--host", head.partition(":")[0]),
                *("--storage", str(folder / f"heads/{number}"), "--num-cpus", "1"),
            ]
        )
        for number, head in enumerate(HEADS)
    ]
    assert not any(start.wait() for start in starts)
    with rustray.init(",".join(HEADS), namespace="stored"):

        @rustray.remote(max_restarts=-1)
        class Counter:
            def __init__(self, total):
                self.total = total

            def add(self, amount):
                self.total += amount
                return self.total

        rustray.kv.put("before", b"in the snapshot")
        counter = Counter.options(name="counter", lifetime="detached").remote(40)
        assert rustray.get(counter.add.remote(1)) == 41
        while len(list(folder.glob("heads/*/snapshot"))) < len(HEADS):
            rustray.kv.put("filler", bytes(1 << 20))
        rustray.kv.delete("filler")
        rustray.kv.put("after", b"in the journal")
        later = Counter.options(name="later", lifetime="detached").remote(7)
        assert rustray.get(later.add.remote(1)) == 8
    subprocess.run([*command, "stop"], check=True)


if __name__ == "__main__":
    target = os.path.abspath(sys.argv[1])
    with tempfile.TemporaryDirectory() as name, zipfile.ZipFile(target, "w", zipfile.ZIP_LZMA) as archive:
        top = Path(name, "frozen")
        (top / "pickles").mkdir(parents=True)
        os.chdir("/")
        os.environ.update(
            RUSTRAY_DATA_DIR=str(top / "data"),
            RUSTRAY_RUNTIME_DIR=f"{name}/r",
            IPYTHONDIR=name,
            RUSTRAY_TOKEN="0" * 64,
        )
        write_runs_and_values(top)
        write_undelivered_files()
        write_heads(top)
        for path in sorted(top.rglob("*")):
            if path.name not in ("reserve", "spare", "token") and "local-tls" not in path.parts:
                archive.write(path, path.relative_to(top))
