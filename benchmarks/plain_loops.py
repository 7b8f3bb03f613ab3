"""The loops of `added_line.py`. Most have iterations of milliseconds, with large or many values."""

from __future__ import annotations

from typing import NamedTuple

from rows import ITERATIONS_US


class Loop(NamedTuple):
    """The code that creates the data, the loop, the same work for joblib, and an expression for their result.

    `joblib` is tuned by hand. `usual_joblib` has one call for each input, and no options. It may be "".
    So may `pool`, which forks a `multiprocessing.Pool`. `name` follows `--map`.
    If `usual_joblib` needs minutes, the loop `is_slow_with_joblib`, and that side runs only in the first round.
    """

    setup: str
    plain: str
    joblib: str
    result: str
    usual_joblib: str = ""
    pool: str = ""
    name: str = ""
    is_slow_with_joblib: bool = False


SETUP = '''
import ctypes, gc, itertools, math, multiprocessing, time, timeit
import joblib, numba, numpy as np, pandas as pd
import scipy.integrate, scipy.ndimage, sklearn.datasets, sklearn.ensemble, sklearn.model_selection
from joblib import Parallel, delayed
from pathlib import Path

def warm_up():
    import numba, numpy.random, pandas, scipy.integrate, scipy.ndimage, sklearn.ensemble
    time.sleep(0.1)

def each(function, inputs, **options):
    return joblib.Parallel(WORKERS, return_as="generator", **options)(map(joblib.delayed(function), inputs))

def shares(function, inputs):
    """Call the function once in each worker, with an equal share of the inputs."""
    size = -(-len(inputs) // WORKERS)
    return list(each(function, [inputs[first:first + size] for first in range(0, len(inputs), size)]))

def orbit(x, steps):
    """Pure Python."""
    x = float(x)
    for _ in range(steps):
        x = math.sin(x) + 0.5
    return x

def exposure(seed):
    """An image of 2 MB."""
    return np.random.default_rng(seed).normal(5, 1, (500, 500))
'''

LOOPS = {
    "image_sum": Loop(
        setup="seeds = range(1500)",
        plain="""
            total = np.zeros((500, 500))
            for seed in seeds:
                total += exposure(seed)""",
        joblib="total = sum(shares(lambda part: sum(map(exposure, part)), seeds))",
        result="total[0]",
    ),
    "histogram": Loop(
        setup="""
            seeds = range(12_000)
            def events(seed):
                energies = np.random.default_rng(seed).triangular(0, 3000, 10_000, 25_000)
                return np.bincount(energies.astype(int), minlength=10_000)""",
        plain="""
            hist = np.zeros(10_000, int)
            for seed in seeds:
                hist += events(seed)""",
        joblib="hist = sum(shares(lambda part: sum(map(events, part)), seeds))",
        result="hist",
    ),
    "memmap": Loop(
        setup="count = 900",
        plain="""
            cube = np.memmap("cube.bin", float, "w+", shape=(count, 500, 500))
            for i in range(count):
                cube[i] = exposure(i)""",
        joblib="""
            cube = np.memmap("cube.bin", float, "w+", shape=(count, 500, 500))
            def fill(part):
                cube = np.memmap("cube.bin", float, "r+", shape=(count, 500, 500))
                for i in part:
                    cube[i] = exposure(i)
            shares(fill, range(count))""",
        result="cube[:, 7, 7]",
    ),
    "grid": Loop(
        setup="""
            xs, ys = np.linspace(0, 1, 1200), np.linspace(0, 1, 400)
            t = np.linspace(0, 5, 400)
            data = 0.3 * np.exp(-0.6 * t)
            def chi2(a, b):
                return np.sum((data - a * np.exp(-b * t)) ** 2)""",
        plain="""
            Z = np.zeros((len(xs), len(ys)))
            for i, x in enumerate(xs):
                for j, y in enumerate(ys):
                    Z[i, j] = chi2(x, y)""",
        joblib="Z = np.vstack(shares(lambda part: np.array([[chi2(x, y) for y in ys] for x in part]), xs))",
        result="Z.sum(1)",
    ),
    "iterrows": Loop(
        setup="""
            table = pd.DataFrame(np.random.default_rng(0).random((3000, 6)), columns=list("abcdef"))
            table["label"] = [f"sample {i}" for i in table.index]""",
        plain="""
            df = table.copy()
            for i, row in df.iterrows():
                df.loc[i, "fit"] = row.b * orbit(row.a, 15_000)""",
        joblib="""
            df = table.copy()
            def fits_of(part):
                return [row.b * orbit(row.a, 15_000) for i, row in part.iterrows()]
            df["fit"] = sum(shares(fits_of, df), [])""",
        result="df.fit",
    ),
    "groupby": Loop(
        setup="""
            df = pd.DataFrame(np.random.default_rng(0).random((420_000, 4)), columns=list("txyz"))
            df["station"] = [f"s{i // 200:05}" for i in df.index]
            def trend(group):
                group = group.sort_values("t")
                smooth = group.x.rolling(5, min_periods=1).median()
                return np.polyfit(group.t, smooth, 2)[0] + group.y.corr(group.z)""",
        plain="""
            trends = {}
            for station, group in df.groupby("station"):
                trends[station] = trend(group)""",
        joblib="""
            parts = [part for _, part in df.groupby(df.groupby("station").ngroup() % WORKERS)]
            def trends_of(part):
                return [(key, trend(group)) for key, group in part.groupby("station")]
            trends = dict(sorted(sum(each(trends_of, parts), [])))""",
        result="list(trends.values())",
    ),
    "frames": Loop(
        setup="""
            def video():
                scene = np.random.default_rng(0).integers(0, 255, (720, 1280, 3), np.uint8)
                for shift in range(240):
                    yield np.roll(scene, shift, 0)
            def sharpness(frame):
                return float(np.diff(frame.astype(np.float32), axis=0).var())""",
        plain="""
            scores = []
            for frame in video():
                scores.append(sharpness(frame))""",
        joblib="scores = list(each(sharpness, video(), max_nbytes=None, batch_size=1))",
        result="scores",
    ),
    "big_dict": Loop(
        setup="""
            genes = {f"gene{i}": {"start": i, "score": i / 7} for i in range(300_000)}
            names = list(genes)[:1200]""",
        plain="""
            scores = []
            for name in names:
                scores.append(orbit(genes[name]["score"], 50_000))""",
        joblib="""
            scores = sum(shares(lambda part: [orbit(genes[name]["score"], 50_000) for name in part], names), [])""",
        result="scores",
    ),
    "uneven": Loop(
        setup="lengths = [2_100_000 * factor for factor in (1, 1, 12, 1, 2, 8, 1, 3, 1, 2)]",
        plain="""
            ends = []
            for steps in lengths:
                ends.append(orbit(1, steps))""",
        joblib="ends = list(each(lambda steps: orbit(1, steps), lengths, batch_size=1))",
        result="ends",
    ),
    "blas": Loop(
        setup="""
            X = np.random.default_rng(0).normal(size=(4000, 800))
            widths = np.linspace(1, 2, 48)
            def ridge(width):
                features = X / width
                return np.linalg.solve(features.T @ features + np.eye(800), features.sum(0))""",
        plain="""
            fits = []
            for width in widths:
                fits.append(ridge(width))""",
        joblib="fits = sum(shares(lambda part: list(map(ridge, part)), widths), [])",
        result="np.abs(fits).sum(1)",
    ),
    "numba": Loop(
        setup="""
            @numba.njit
            def walk(rate, steps):
                path = np.zeros(steps)
                for i in range(1, steps):
                    path[i] = np.sin(path[i - 1]) + rate
                return path.mean()
            walk(0.5, 2)
            rates = np.linspace(0.1, 0.9, 1200)""",
        plain="""
            means = []
            for rate in rates:
                means.append(walk(rate, 150_000))""",
        joblib="means = sum(shares(lambda part: [walk(rate, 150_000) for rate in part], rates), [])",
        result="means",
    ),
    "generator": Loop(
        setup="""
            def reads():
                for i in range(90_000):
                    yield f"read{i}", f"{i * 2654435761 % 2**32:032b}".replace("0", "ACGTT").replace("1", "GGCAT")
            def complexity(sequence):
                return len({sequence[k:k + 12] for k in range(len(sequence))})""",
        plain="""
            total = 0
            for name, sequence in reads():
                total += complexity(sequence)""",
        joblib="""
            source = reads()
            blocks = iter(lambda: list(itertools.islice(source, 3000)), [])
            def total_of(block):
                return sum(complexity(sequence) for name, sequence in block)
            total = sum(each(total_of, blocks, batch_size=1))""",
        result="total",
    ),
}


def _with_length(microseconds: int) -> Loop:
    """Return a loop of 1.5 s, whose iterations have this length on the present machine."""
    return Loop(
        setup=f"""
            step_us = min(timeit.repeat(lambda: orbit(1, 100_000), number=1)) * 10
            steps = round({microseconds} / step_us)
            starts = np.linspace(0, 1, {1_500_000 // microseconds})""",
        plain="""
            ends = []
            for start in starts:
                ends.append(orbit(start, steps))""",
        joblib="ends = sum(shares(lambda part: [orbit(start, steps) for start in part], starts), [])",
        result="ends",
    )


LOOPS |= {f"{length}_us": _with_length(length) for length in ITERATIONS_US}
