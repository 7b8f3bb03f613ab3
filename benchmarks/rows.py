"""The rows of the tables: what is compared with what, and the targets. `workloads.py` has a function for each key."""

from __future__ import annotations

from dataclasses import dataclass

EARLIER = "8ddd0ff4"
"""The commit of RustRay that some targets refer to."""
SIDES = {
    "rustray": "RustRay",
    "earlier": f"RustRay {EARLIER}",
    "loky": "joblib",
    "pool": "`Pool`",
    "dask": "Dask",
    "ray": "Ray",
    "frisky": "Frisky",
}
REAL, OVERHEAD, LIMITS = "Real work", "The cost of a task", "Large data and limits"
WITHIN_10_PERCENT = 0.9


@dataclass(frozen=True)
class Row:
    """One measurement.

    Parameters
    ----------
    group: the rows of a group run in one process for each side, in the order of `ROWS`.
    rivals: the other sides, separated by spaces. The ratio refers to the first one.
    target: how many times better than the first rival RustRay should be.
    at_most: a target for the value itself.
    """

    key: str
    section: str
    title: str
    unit: str
    group: str
    rivals: str = ""
    target: float = 0.0
    at_most: float = 0.0
    in_readme: bool = False

    @property
    def sides(self) -> list[str]:
        return ["rustray", *self.rivals.split()]

    @property
    def more_is_better(self) -> bool:
        return self.unit.endswith("/s")


def _unchanged(key: str, title: str, unit: str, rivals: str) -> Row:
    return Row(key, OVERHEAD, title, unit, "tasks", f"earlier {rivals}", WITHIN_10_PERCENT, in_readme=True)


# fmt: off
ROWS = [
    Row("first_fits", REAL, "the first four small fits with pandas and scikit-learn", "s", "fits",
        "loky pool dask ray", 10, in_readme=True),
    Row("worker_memory", REAL, "private memory of each of these workers", "MiB", "fits",
        "loky pool dask ray", 5, in_readme=True),
    Row("grid_search", REAL, "a first `GridSearchCV` of 40 small forests", "s", "joblib",
        "loky dask ray", 1.5, in_readme=True),
    Row("joblib_calls", REAL, "5,000 tiny calls through joblib", "s", "joblib", "loky"),
    Row("tiny_map", REAL, "a map of 500,000 tiny calls", "s", "maps", "pool", 1, in_readme=True),
    Row("cell_map", REAL, "`%%remote --map` of 50,000 tiny elements", "s", "cells", "earlier pool", 50),
    Row("look_ups", REAL, "`--map` of 200 look-ups in a dict of 200,000", "s", "cells", "loky", 4, in_readme=True),
    Row("look_ups_by_hand", REAL, "the same, and joblib with `batch_size=100`", "s", "cells", "loky", in_readme=True),
    _unchanged("first_result", "from `import` to the first result", "s", "pool dask ray frisky"),
    Row("idle_memory", OVERHEAD, "memory of all idle processes", "MiB", "tasks", "ray pool dask frisky"),
    _unchanged("one_by_one", "empty tasks, one at a time", "/s", "pool dask ray frisky"),
    _unchanged("many_at_once", "empty tasks, many at once", "/s", "pool dask ray frisky"),
    _unchanged("calls_one_by_one", "empty actor calls, one at a time", "/s", "ray"),
    _unchanged("calls_at_once", "empty actor calls, many at once", "/s", "ray"),
    Row("wait_loop", OVERHEAD, "`done, rest = wait(rest)` over 3,000 refs", "s", "tasks", "earlier ray", 15),
    Row("chain", OVERHEAD, "a chain of 2,000 dependent tasks", "s", "tasks", "earlier frisky"),
    Row("stencil", OVERHEAD, "a stencil of 2 x 1,000 tasks of 100 µs (ideal: 0.1 s)", "s", "tasks",
        "earlier frisky"),
    Row("metg", OVERHEAD, "the smallest task at which the stencil reaches 50 % efficiency (METG)", "µs", "tasks",
        "frisky ray"),
    Row("quick_beside_long", OVERHEAD, "an empty task while all cores run tasks of 1 s", "ms", "tasks", "ray"),
    Row("other_node", OVERHEAD, "empty tasks on another node, one at a time", "/s", "nodes", "earlier", 3),
    Row("same_argument", LIMITS, "stored for 120 calls with the same table of 4 MiB", "MiB", "rest",
        "earlier", at_most=5),
    Row("idle_actors", LIMITS, "CPU of 300 idle actors and their node", "% of a core", "rest", "earlier", at_most=2),
    Row("many_arguments", LIMITS, "a task with 10,000 refs as arguments", "s", "store", "ray"),
    Row("many_results", LIMITS, "a task with 3,000 results", "s", "store", "ray"),
    Row("million_tasks", LIMITS, "a million queued tasks", "s", "store"),
    Row("put_large", LIMITS, "`put` of 100 MB into memory that the store has used before", "GB/s", "store", "ray"),
    Row("get_large", LIMITS, "`get` of 100 MB, without reading it", "µs", "store", "ray"),
    Row("write_through", LIMITS, "write 1.6 GB through a store of 0.5 GB", "GB/s", "store", "ray"),
    Row("read_through", LIMITS, "read every byte of these 1.6 GB", "GB/s", "store", "ray"),
]
# fmt: on
