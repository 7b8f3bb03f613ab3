"""The loops of `heavy_loops.py`. They read large variables, or need slow imports."""

from __future__ import annotations

import textwrap
from typing import NamedTuple

from wide_cells import indented

IMPORTS = """
import multiprocessing, time, joblib, numpy as np
from joblib.externals.loky import get_reusable_executor
"""


class Loop(NamedTuple):
    """`body` turns `x` into `value`, and reads `alpha`. `setup` scales its data with `size`.

    `tolerance` is the relative difference between the values of two sides.
    """

    setup: str
    inputs: str
    body: str
    tolerance: float = 0.0

    def cell(self, side: str, workers: int) -> str:
        plain = f"out = []\nfor x in {self.inputs}:\n{indented(self.body)}\n    out.append(value)"
        function = f"def f(x):\n{indented(self.body)}\n    return value\n"
        return {
            "plain": plain,
            "rustray": f"%%remote --map\n{plain}",
            "usual_loky": f"{function}out = joblib.Parallel({workers})(joblib.delayed(f)(x) for x in {self.inputs})",
            "pool": function
            + f"with multiprocessing.get_context('fork').Pool({workers}) as pool:\n"
            + f"    out = pool.map(f, {self.inputs})",
        }[side]

    def definitions(self, scale: float) -> str:
        return f"{IMPORTS}\ndef size(count): return int(count * {scale})\n{textwrap.dedent(self.setup)}"


LOOPS = {
    "records": Loop(  # a dict of 300,000 records, of which each iteration reads a few
        """
        records = {f"id{i}": {"age": i % 90, "city": f"c{i % 500}", "scores": [i % 7, i % 11, i / 3]}
                   for i in range(size(300_000))}
        """,
        "range(240)",
        """
        chosen = [records[f"id{(x * 100 + k) % len(records)}"] for k in range(100)]
        ages = np.array([record["age"] + record["scores"][2] for record in chosen])
        rng = np.random.default_rng(x)
        value = np.mean([np.median(rng.choice(ages, (250, 100)), axis=1) for _ in range(32)]) * alpha
        """,
    ),
    "graph": Loop(  # 300,000 edges; the iterations together visit most of them
        """
        import networkx as nx
        side = int(size(150_000) ** 0.5)
        G = nx.Graph()
        G.add_edges_from((i, j, {"weight": 1 + (i * j) % 5}) for i in range(side * side) for j in (i + 1, i + side))
        """,
        "range(360)",
        """
        near = nx.single_source_dijkstra_path_length(G, x * len(G) // 360, cutoff=80)
        value = sum(near.values()) * alpha
        """,
    ),
    "texts": Loop(  # 600,000 texts, all of which each iteration reads
        """
        words = [f"w{i}x" for i in range(5000)]
        texts = [" ".join(words[i % 4980 : i % 4980 + 14]) for i in range(size(600_000))]
        """,
        "words[:72]",
        "value = sum([x in text for text in texts]) * alpha",
    ),
    "forest": Loop(  # a fitted forest of about 80 MB
        """
        from sklearn.ensemble import ExtraTreesRegressor
        X = np.random.default_rng(0).normal(size=(size(10_000), 8))
        model = ExtraTreesRegressor(60, max_features=1, random_state=0).fit(X, X[:, 0] + np.sin(X[:, 1]))
        """,
        "range(64)",
        """
        shuffled = X[:3000].copy()
        np.random.default_rng(x).shuffle(shuffled[:, x % 8])
        value = model.predict(shuffled).std() * alpha
        """,
    ),
    "torch": Loop(  # a network of 100 MB
        """
        import torch
        torch.manual_seed(0)
        width = int(size(2048**2) ** 0.5)
        net = torch.nn.Sequential(*[torch.nn.Linear(width, width) for _ in range(6)]).eval()
        """,
        "range(48)",
        """
        with torch.no_grad():
            batch = torch.randn(96, width, generator=torch.Generator().manual_seed(x))
            value = net(batch).std().item() * alpha
        """,
        tolerance=1e-4,  # the number of threads changes the rounding
    ),
    "numba": Loop(  # the user has tried the function once in the kernel
        """
        import numba
        @numba.njit
        def walk(seed, steps):
            np.random.seed(seed)
            place = np.zeros(3)
            far = np.empty(steps)
            for step in range(steps):
                place += np.random.standard_normal(3)
                far[step] = np.sqrt((place**2).sum())
            return np.sort(far)[steps // 2]
        walk(0, 10)
        """,
        "range(128)",
        "value = walk(x, 120_000) * alpha",
    ),
    "groups": Loop(  # 500 groups of a table with a column of text
        """
        import pandas as pd
        from scipy.optimize import curve_fit
        rows = size(250_000)
        rng = np.random.default_rng(0)
        table = pd.DataFrame({"well": [f"w{i % 500}" for i in range(rows)], "t": rng.uniform(0, 5, rows)})
        table["y"] = 2 * np.exp(-table.t) + rng.normal(0, 0.05, rows)
        """,
        'table.groupby("well")',
        """
        group = x[1].sort_values("t")
        smooth = group.y.rolling(5, min_periods=1).median()
        fits = [curve_fit(lambda t, a, b: a * np.exp(-b * t), group.t, smooth, p0=(p, p))[0][1] for p in (1, 2, 3)]
        value = np.mean(fits) * alpha
        """,
    ),
}
