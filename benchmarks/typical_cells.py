"""The cells of `typical_maps.py`: maps as scientists write them, most with elements of 0.1 to 4 ms."""

from __future__ import annotations

from typing import NamedTuple

SETUP = r"""
import dataclasses, json, logging, pathlib
import joblib, matplotlib, numpy as np, pandas as pd
matplotlib.use("Agg")
from matplotlib.figure import Figure
from PIL import Image
from scipy import stats
from scipy.optimize import curve_fit

rng = np.random.default_rng(0)
sample = rng.normal(size=2000)
xs = np.linspace(0, 1, 50)
table = pd.DataFrame(
    {"key": rng.integers(500, size=200_000), "x": rng.random(200_000), "site": rng.choice(["a", "bb", "ccc"], 200_000)}
)
meta = {f"json/run_{n:05}.json": {"site": f"s{n}", "gain": n / 7, "tags": [n, 1]} for n in range(8000)}

def files(ending, count, write):
    paths = [f"{ending}/run_{n:05}.{ending}" for n in range(count)]
    if not pathlib.Path(ending).exists():
        pathlib.Path(ending).mkdir()
        for path in paths:
            write(pathlib.Path(path))
    return paths

def csvs():
    text = pd.DataFrame({"t": np.arange(200), "y": rng.random(200)}).to_csv(index=False)
    return files("csv", 600, lambda path: path.write_text(text))

def npzs():
    return files("npz", 1000, lambda path: np.savez(path, y=rng.random(1000)))

def pngs():
    return files("png", 1000, lambda path: Image.fromarray(rng.integers(256, size=(64, 64), dtype="u1")).save(path))

def jsons():
    return files("json", 3000, lambda path: path.write_text(json.dumps({"loss": list(rng.random(50))})))

def model(x, a, b):
    return a * np.exp(-b * x)

@dataclasses.dataclass
class Config:
    rate: float
    depth: int
    name: str

@dataclasses.dataclass
class Result:
    config: Config
    score: float

pathlib.Path("out").mkdir()
pathlib.Path("lab").mkdir()
for n in range(100):
    source = f"import numpy as np\nSCALE = {n}\nNAMES = ['a', 'b']\n"
    source += "".join(f"def f{k}(x):\n    return np.sqrt(x) * SCALE + {k}\n" for k in range(15))
    source += "class Step:\n" + "".join(f"    def m{k}(self, x):\n        return f{k}(x)\n" for k in range(10))
    pathlib.Path(f"lab/part{n}.py").write_text(source)
pathlib.Path("lab/__init__.py").write_text("".join(f"from . import part{n}\n" for n in range(100)))
import lab
"""
SCORE = "float(np.sort(np.random.default_rng(1).random(40_000))[5])"
"""About half a millisecond of work."""


class Cell(NamedTuple):
    """The expression for the inputs, and the code for one input `x`. Its last line is the value."""

    inputs: str
    body: str


# fmt: off
CELLS = {
    "csv": Cell("csvs()", 'data = pd.read_csv(x)\n{"mean": data.y.mean()}'),
    "npz": Cell("npzs()", 'float(np.load(x)["y"].std())'),
    "png": Cell("pngs()", "float(np.asarray(Image.open(x)).mean())"),
    "json": Cell("jsons()", 'with open(x) as file:\n    loss = json.load(file)["loss"]\nmin(loss)'),
    "pathlib": Cell("[pathlib.Path(path) for path in jsons()]", 'x.stem, min(json.loads(x.read_text())["loss"])'),
    "convert": Cell("npzs()", 'np.save(x.replace("npz/", "out/")[:-4], np.load(x)["y"].cumsum())\n1'),
    "metadata": Cell("jsons()[:150]",
                     'with open(x) as file:\n    size = len(file.read())\n'
                     'sum(range(400_000)) + size * meta[x]["gain"]'),
    "savefig": Cell("range(8)",
                    'figure = Figure()\nfigure.subplots().plot(xs, xs * x)\nfigure.savefig(f"out/{x}.png")\n1'),
    "prints": Cell("range(1000)", f'print("run", x)\n{SCORE}'),
    "logs": Cell("range(1000)", f'logging.getLogger("lab").warning("run %d", x)\n{SCORE}'),
    "bootstrap": Cell("range(4000)", "float(np.median(np.random.default_rng(x).choice(sample, len(sample))))"),
    "groups": Cell('[group for _, group in table.groupby("key")]',
                   '{"n": len(x), "mean": x.x.mean(), "top": x.site.mode()[0]}'),
    "filter": Cell("range(300)", "float(table[table.key == x].x.mean())"),
    "frames": Cell("range(800)", 'pd.DataFrame({"x": xs, "y": model(xs, x, 2), "run": f"r{x}"})'),
    "spectra": Cell("range(300)", "np.abs(np.fft.rfft(np.random.default_rng(x).normal(size=200_000)))[:1000]"),
    "fits": Cell("range(800)", "curve_fit(model, xs, model(xs, 1 + x % 7, 2), p0=(1, 1))"),
    "scores": Cell("range(4000)", '{"seed": x, "mean": np.mean(sample[x % 50:]), "std": np.std(sample[x % 50:]), '
                                  '"ok": sample[x % 50] > 0}'),
    "configs": Cell('[Config(n / 7, n % 5, f"c{n}") for n in range(1000)]', f"Result(x, {SCORE})"),
    "dicts": Cell('[{"rate": n / 7, "layers": [n, 2], "name": f"c{n}"} for n in range(1000)]',
                  f'x | {{"score": {SCORE}}}'),
    "ttest": Cell("range(400)", "stats.ttest_ind(sample[x % 50:][:100], sample[-100:])"),
    "package": Cell("range(24)", "[lab.part7.f3(x + n) for n in range(8000)][-1]"),
}
# fmt: on
