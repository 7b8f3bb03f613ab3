"""A chain of three maps over files. Each side keeps only the values of its last stage."""

from benchmarks.model import OURS, Group, Row, Side
from benchmarks.rows.calls import COMMON, START_RAY, START_RUSTRAY
from benchmarks.rows.clusters import DASK

STAGES = """
files = [f"part_{number}.npy" for number in range(size)]
for number, path in enumerate(files):
    np.save(path, np.arange(1_250_000.0) + number)

def load(path):
    return np.load(path)

def clean(table):
    return np.sqrt(table)

def score(table):
    return float(table.mean())
"""
PIPELINE = Row(
    "pipeline",
    "three stages, {size} files of 10 MB",
    200,
    Side(
        "result = list(stage(score, stage(clean, stage(load, files))).wait())",
        setup="import functools\nstage = functools.partial(rustray.map, block=False, progress=False)",
    ),
    {
        "Dask": Side(
            "result = client.gather(stage(score, stage(clean, stage(load, files))))",
            setup="import functools\nstage = functools.partial(client.map, pure=False)",
            system="Dask",
        ),
        "Ray": Side(
            "result = ray.get([third.remote(second.remote(first.remote(path))) for path in files])",
            setup="first, second, third = map(ray.remote, [load, clean, score])",
            system="Ray",
        ),
    },
    setup=STAGES,
    reason="Dask keeps a value in its worker, and copies nothing.",
    grows=False,
)
GROUP = Group(
    [PIPELINE], {OURS: START_RUSTRAY, "Ray": START_RAY, "Dask": f"{DASK}\nclient = start_dask()"}, COMMON
)
