"""The loops of `wide_loops.py`. Most of them would take about 40 s in plain Python."""

from __future__ import annotations

import textwrap
from dataclasses import dataclass

WORKERS = 16
IMPORTS = """
import gc, itertools, math, multiprocessing, os, time
import joblib, numpy as np, pandas as pd
from wide_probe import rest
"""
APPEND = "out.append(y)"


def indented(code: str) -> str:
    return textwrap.indent(textwrap.dedent(code).strip(), "    ")


@dataclass(frozen=True)
class Loop:
    """The loop `for target in inputs:` with the lines `y = f(target)` and `write`. `body` is the code of `f`.

    Parameters
    ----------
    result
        An expression with numbers, which must be the same for all sides.
    plain
        The plain loop, if it has another form.
    streams
        Whether the rivals use a generator of results.
    paired
        The rival that runs in every round. Otherwise `Pool` runs once, and joblib does not run.
    """

    inputs: str
    body: str
    imports: str = ""
    setup: str = ""
    target: str = "x"
    above: str = "out = []"
    write: str = APPEND
    result: str = "out"
    plain: str = ""
    streams: bool = False
    paired: str = ""

    def definitions(self) -> str:
        return f"{textwrap.dedent(self.setup)}\ndef f({self.target}):\n{indented(self.body)}"

    def cell(self, side: str) -> str:
        lines = [self.above]
        collect = "out = list(ys)"
        if self.write != APPEND:
            collect = f"for x, y in enumerate(ys):\n{indented(self.write)}"
        if side == "loky":
            kind = "generator" if self.streams else "list"
            calls = f"joblib.delayed(f)({self.target}) for {self.target} in {self.inputs}"
            lines += f"ys = joblib.Parallel({WORKERS}, return_as={kind!r})({calls})", collect
        elif side == "pool":
            method = "starmap" if "," in self.target else "map"
            lines += [
                "began = time.process_time()",
                f"with multiprocessing.get_context('fork').Pool({WORKERS}) as pool:",
                "    forks_s = time.process_time() - began",
                f"    ys = pool.{'imap' if self.streams else method}(f, {self.inputs})",
                indented(collect),
            ]
        elif self.plain:
            lines.append(textwrap.dedent(self.plain))
        else:
            lines += f"for {self.target} in {self.inputs}:", f"    y = f({self.target})", indented(self.write)
        if side == "rustray":
            lines.insert(0, "%%remote --map")
        return "\n".join(lines)


def _sleeps(lengths: str) -> Loop:
    return Loop("lengths", "rest(x)\nreturn x", setup=f"lengths = list(map(float, {lengths}))")


EVERYDAY = {
    "5_ms": Loop("np.linspace(0, 1, 8000)", "rest(0.005)\nreturn math.sin(x)"),
    "ode": Loop(
        imports="from scipy.integrate import solve_ivp",
        inputs="np.linspace(0.1, 1, 384)",
        body="""
            y = solve_ivp(lambda t, u: -x * u, (0, 1), [1, 2], t_eval=np.linspace(0, 1, 500))
            rest(0.1)
            return y
        """,
        result="[y.y[0, -1] for y in out]",
    ),
    "prints": Loop(
        imports="from tqdm import tqdm",
        inputs="tqdm(range(2000))",
        body="print('done with', x)\nrest(0.02)\nreturn x",
    ),
    "images": Loop(
        imports="from PIL import Image",
        setup="""
            os.makedirs("raw")
            os.makedirs("small")
            files = [f"raw/{i:04}.png" for i in range(1280)]
            for i, path in enumerate(files):
                Image.new("L", (32, 32), i % 256).save(path)
        """,
        inputs="files",
        body="""
            small = Image.open(x).resize((16, 16))
            small.save(x.replace("raw", "small"))
            rest(0.03)
            return np.mean(small)
        """,
    ),
    "ordered": Loop(
        above="out, best = pd.DataFrame(), -1",
        inputs="range(768)",
        body="""
            y = pd.DataFrame({"t": np.arange(50.0), "v": math.sin(x)})
            rest(0.05)
            return y
        """,
        write="""
            out = pd.concat([out, y])
            score = y.v.mean()
            if score > best:
                best, winner = score, x
        """,
        result="[best, winner, *out.v]",
        paired="loky",
    ),
    "groups": Loop(
        setup="""
            df = pd.DataFrame(np.random.default_rng(0).random((400_000, 4)), columns=list("txyz"))
            df["station"] = [f"s{i // 200:05}" for i in df.index]
        """,
        target="key, group",
        inputs="df.groupby('station')",
        body="y = group.x.mean()\nrest(0.02)\nreturn y",
    ),
    "sum_2MB": Loop(
        above="out = np.zeros((500, 500))",
        inputs="range(384)",
        body="y = np.full((500, 500), x / 7)\nrest(0.1)\nreturn y",
        write="out += y",
        result="out[0]",
        streams=True,
        paired="loky",
    ),
    "records": Loop(
        setup="""
            genes = {f"gene{i}": {"start": i, "score": i / 7} for i in range(300_000)}
            names = list(genes)[:240]
        """,
        inputs="names",
        body="rest(0.16)\nreturn genes[x]['score']",
    ),
    "table_grid": Loop(
        imports="from sklearn.linear_model import Ridge",
        setup="""
            df = pd.DataFrame(np.random.default_rng(0).random((700_000, 8)), columns=list("abcdefgh"))
            df["id"] = [f"order-{i:09}" for i in df.index]
            df["city"] = np.array([f"city {i}" for i in range(500)], object)[df.index % 500]
            df["text"] = [f"customer {i * i % 99991} wrote note {i}" for i in df.index]
        """,
        target="x, z",
        inputs="itertools.product(range(8), range(8))",
        body="""
            part = df.iloc[x * 1000:(x + 1) * 1000]
            y = Ridge().fit(part[list("abcdefgh")], part.text.str.len()).coef_[0]
            rest(0.6)
            return y
        """,
        paired="pool",
    ),
}
THREADS = (
    Loop(  # five folds of a model that uses all the threads that it may, as far as there are cores for them
        setup="kernel = os.getpid()",
        inputs="range(5)",
        body=f"""
        cores = {WORKERS} if os.getpid() == kernel else {WORKERS} / 5
        rest(5 / min(cores, int(os.environ.get("OMP_NUM_THREADS", {WORKERS}))))
        return x
    """,
    )
)
SHAPES = {
    "even": _sleeps("[1] * 32"),
    "rising": _sleeps("np.linspace(0, 1, 400) ** 3 * 0.32"),
    "falling": _sleeps("np.linspace(1, 0, 400) ** 3 * 0.32"),
    "mostly_done": _sleeps("[1e-5] * 2000 + [0.5] * 64"),
    "nested": Loop(
        target="a, b",
        inputs="[(a, b) for a in (1, 2, 3) for b in range(64)]",
        body="rest(0.1)\nreturn a * b",
        plain="""
            for a in (1, 2, 3):
                for b in range(64):
                    out.append(f(a, b))
        """,
    ),
}
USUAL = {"threads": THREADS, **EVERYDAY}
LOOPS = USUAL | SHAPES
