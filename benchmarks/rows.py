"""The rows of the tables: what is compared with what, and the targets.

For each key, `workloads.py` has a function. For a row that is its own group, `shapes.py` has it.
"""

from __future__ import annotations

from dataclasses import dataclass

SIDES = {
    "rustray": "RustRay",
    "script": "a script",
    "one_core": "one core",
    "loky": "joblib",
    "pool": "`Pool`",
    "dask": "Dask",
    "ray": "Ray",
    "frisky": "Frisky",
}
REAL, OVERHEAD, LIMITS = "Real work", "The cost of a task", "Large data and limits"
MAPS = "Maps"
VARIABLES = "Tasks that read variables"
MATRICES = "Products of matrices"
IMAGES = "A filter on images"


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


def _task(key: str, title: str, unit: str, rivals: str) -> Row:
    return Row(key, OVERHEAD, title, unit, "tasks", rivals, in_readme=key in ("first_result", "many_at_once"))


def _map(key: str, title: str, target: float) -> Row:
    return Row(
        key,
        MAPS,
        title,
        "s",
        group=key,
        rivals="pool",
        target=target,
        in_readme=key in ("small_maps", "array_rows"),
    )


def _reading(key: str, variable: str, target: float) -> Row:
    title = f"300 tasks that {variable}"
    return Row(key, VARIABLES, title, "s", "variables", "ray", target, in_readme=key == "global_array")


def _example(key: str, section: str, title: str, target: float = 0.0) -> Row:
    return Row(key, section, title, "s", group=key, rivals="one_core", target=target)


# fmt: off
ROWS = [
    _map("small_maps", "300 maps of 32 tiny calls, as an optimiser makes them", 0.7),
    Row("small_maps_in_kernel", MAPS, "the same in a Jupyter kernel", "s", "small_maps_in_kernel", "script", 0.33),
    _map("small_maps_with_array", "100 such maps that read a global array of 8 MB", 0.9),
    _map("array_rows", "200,000 rows of 50 numbers as inputs", 2.5),
    _map("table_groups", "10,000 groups of a DataFrame with 2 million rows", 1.3),
    _map("large_results", "4,000 results of 200 KB, then `np.stack`", 2),
    _map("dict_results", "200,000 small dicts as results, then a DataFrame", 0.8),
    _map("large_dict", "400 elements of 10 ms that read a dict of 2 million keys", 0.35),
    _map("large_table", "the same with a DataFrame of 5 million rows", 0.7),
    _map("uneven_sleeps", "2,000 sleeps of very different lengths, 16 workers", 0.95),
    _map("many_workers", "20,000 sleeps of 10 ms, 64 workers", 0.8),
    Row("program_cpu", MAPS, "the program's CPU for one of these sleeps", "µs", "program_cpu", "pool", at_most=25),
    _example("matrices_1000", MATRICES, "1,000 rows"),
    _example("matrices_2000", MATRICES, "2,000 rows"),
    _example("matrices_4000", MATRICES, "4,000 rows", 1.8),
    _example("image_1080p", IMAGES, "1080p: 1,920 x 1,080 pixels"),
    _example("image_2k", IMAGES, "2K: 2,560 x 1,440 pixels"),
    _example("image_4k", IMAGES, "4K: 3,840 x 2,160 pixels", 1.8),
    Row("first_fits", REAL, "the first four small fits with pandas and scikit-learn", "s", "fits",
        "loky pool dask ray", 10, in_readme=True),
    Row("worker_memory", REAL, "private memory of each of these workers", "MiB", "fits",
        "loky pool dask ray", 5),
    Row("grid_search", REAL, "a first `GridSearchCV` of 40 small forests", "s", "joblib",
        "loky dask ray", 1.5, in_readme=True),
    Row("joblib_calls", REAL, "5,000 tiny calls through joblib", "s", "joblib", "loky"),
    Row("tiny_map", REAL, "a map of 500,000 tiny calls", "s", "maps", "pool", 1),
    Row("cell_map", REAL, "`%%remote --map` of 50,000 tiny elements", "s", "cells", "pool"),
    Row("look_ups", REAL, "`--map` of 200 look-ups in a dict of 200,000", "s", "cells", "loky", 4),
    Row("look_ups_by_hand", REAL, "the same, and joblib with `batch_size=100`", "s", "cells", "loky"),
    _task("first_result", "from `import` to the first result", "s", "pool dask ray frisky"),
    Row("idle_memory", OVERHEAD, "memory of all idle processes", "MiB", "tasks", "ray pool dask frisky"),
    _task("one_by_one", "empty tasks, one at a time", "/s", "pool dask ray frisky"),
    _task("many_at_once", "empty tasks, many at once", "/s", "pool dask ray frisky"),
    _task("calls_one_by_one", "empty actor calls, one at a time", "/s", "ray"),
    _task("calls_at_once", "empty actor calls, many at once", "/s", "ray"),
    Row("wait_loop", OVERHEAD, "`done, rest = wait(rest)` over 3,000 refs", "s", "tasks", "ray"),
    Row("chain", OVERHEAD, "a chain of 2,000 dependent tasks", "s", "tasks", "frisky"),
    Row("stencil", OVERHEAD, "a stencil of 2 x 1,000 tasks of 100 µs (ideal: 0.1 s)", "s", "tasks", "frisky"),
    Row("metg", OVERHEAD, "the smallest task at which the stencil reaches 50 % efficiency (METG)", "µs", "tasks",
        "frisky ray"),
    Row("quick_beside_long", OVERHEAD, "an empty task while all cores run tasks of 1 s", "ms", "tasks", "ray"),
    Row("other_node", OVERHEAD, "empty tasks on another node, one at a time", "/s", "nodes"),
    _reading("global_array", "read a global array of 8 MB", 1),
    _reading("global_table", "read a DataFrame of 100,000 rows", 0.6),
    _reading("global_dict", "read a dict of 50,000 words", 0.25),
    _reading("global_forest", "read a forest of 50 trees", 0.2),
    _reading("local_package", "use NetworkX as a local package", 0.5),
    Row("same_argument", LIMITS, "stored for 120 calls with the same table of 4 MiB", "MiB", "rest", at_most=5),
    Row("idle_actors", LIMITS, "CPU of 300 idle actors and their node", "% of a core", "rest", at_most=2),
    Row("many_arguments", LIMITS, "a task with 10,000 refs as arguments", "s", "store", "ray"),
    Row("many_results", LIMITS, "a task with 3,000 results", "s", "store", "ray"),
    Row("million_tasks", LIMITS, "a million queued tasks", "s", "store"),
    Row("put_large", LIMITS, "`put` of 100 MB into memory that the store has used before", "GB/s", "store", "ray"),
    Row("get_large", LIMITS, "`get` of 100 MB, without reading it", "µs", "store", "ray"),
    Row("write_through", LIMITS, "write 1.6 GB through a store of 0.5 GB", "GB/s", "store", "ray"),
    Row("read_through", LIMITS, "read every byte of these 1.6 GB", "GB/s", "store", "ray"),
]
# fmt: on
