"""The loops of the README's table, for `added_line.py`. Each takes 4 s or more in plain Python on our machine.

Four are longer forms of `ordinary_loops.py`, and two have the large variables of `heavy_cells.py`. The last one is the
loop of `plain_loops.py` that gains least from the line.
"""

from __future__ import annotations

import textwrap

import heavy_cells
from ordinary_loops import ORDINARY_LOOPS, appending
from plain_loops import LOOPS, Loop

FORKED = """
with multiprocessing.get_context("fork").Pool(WORKERS) as pool:
    values = {}"""


def _with_pool(function: str, inputs: str, setup: str) -> Loop:
    return appending(function, inputs, setup)._replace(pool=FORKED.format(f"pool.map({function}, {inputs})"))


def _heavy(name: str) -> Loop:
    loop = heavy_cells.LOOPS[name]
    body = textwrap.indent(textwrap.dedent(loop.body).strip(), "    ")
    setup = f"{loop.definitions(scale=1)}\nalpha = 1\ndef score(x):\n{body}\n    return value"
    return _with_pool("score", loop.inputs, setup)


LONG_LOOPS = {
    "long_forests": _with_pool("accuracy", "range(5, 19)", ORDINARY_LOOPS["forests"].setup),
    "long_ode": _with_pool("amplitude", "np.linspace(1, 3, 56)", ORDINARY_LOOPS["ode"].setup),
    "long_spots": _with_pool("count_spots", "images", ORDINARY_LOOPS["spots"].setup.replace("(24,", "(110,")),
    "long_csv_files": _with_pool(
        "daily_peak",
        "paths",
        ORDINARY_LOOPS["csv_files"].setup.replace("70_000", "280_000").replace("range(80)", "range(200)"),
    ),
    "long_texts": _heavy("texts"),
    "long_records": _heavy("records")._replace(is_slow_with_joblib=True),
    "long_nest": Loop(
        setup="""
            sizes = [20_000, 200_000, 2_000_000]
            def median_error(size, trial):
                return abs(np.median(np.random.default_rng(trial).normal(size=size)))""",
        plain="""
            values = []
            for size in sizes:
                errors = []
                for trial in range(120):
                    errors.append(median_error(size, trial))
                values.append(np.mean(errors))""",
        name="trial",
        usual_joblib="""
            values = []
            for size in sizes:
                errors = Parallel(WORKERS)(delayed(median_error)(size, trial) for trial in range(120))
                values.append(np.mean(errors))""",
        joblib="""
            values = []
            for size in sizes:
                parts = shares(lambda part: [median_error(size, trial) for trial in part], range(120))
                values.append(np.mean(sum(parts, [])))""",
        pool=FORKED.format(
            "[np.mean(pool.starmap(median_error, [(size, trial) for trial in range(120)])) for size in sizes]"
        ),
        result="values",
    ),
    "long_frames": LOOPS["frames"]._replace(
        setup=LOOPS["frames"].setup.replace("range(240)", "range(1500)"),
        usual_joblib="scores = Parallel(WORKERS)(delayed(sharpness)(frame) for frame in video())",
        pool=FORKED.format("scores = list(pool.imap(sharpness, video()))"),
    ),
}
