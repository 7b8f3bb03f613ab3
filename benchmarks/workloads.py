"""The work of each row. compare.py runs this program for each side, and it also runs alone:

    python benchmarks/workloads.py SIDE ROW,ROW [SIZE]

The rows must belong to one group. SIZE is a factor for the amount of work. Each output line is `KEY SIDE VALUE`.
"""

from __future__ import annotations

import gc
import importlib
import importlib.util
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psutil
from rows import ROWS
from systems import WORKERS, Loky, Notebook, System, start, wait_until_idle

size = 1.0
ready_s = 0.0
kept: dict[str, Any] = {}
"""Results that the next row uses."""


def scaled(count: int) -> int:
    return max(2, round(count * size))


def timed(work: Callable[[], object], expected: object = None) -> float:
    """Return the seconds of one call, and check its result."""
    began = time.perf_counter()
    result = work()
    seconds = time.perf_counter() - began
    assert expected is None or result == expected, "wrong result"
    return seconds


def typical(work: Callable[[], object], expected: object = None) -> float:
    """Repeat the work for about 0.6 s, and return the median of its seconds."""
    gc.collect()
    seconds = [timed(work, expected)]
    while sum(seconds) < 0.6 * size:
        seconds.append(timed(work, expected))
    return statistics.median(seconds)


def same(value: object) -> object:
    return value


def increment(number: int) -> int:
    return number + 1


def nap(seconds: float) -> None:
    time.sleep(seconds)


def family() -> list[psutil.Process]:
    return [psutil.Process(), *psutil.Process().children(recursive=True)]


# -- real work -------------------------------------------------------------------------------------------------


def fit(seed: int) -> int:
    import numpy as np
    import pandas as pd
    from sklearn.linear_model import LogisticRegression

    table = pd.DataFrame(np.random.default_rng(seed).normal(size=(200, 5)))
    LogisticRegression().fit(table, table[0] > 0)
    return os.getpid()


def first_fits(system: System) -> float:
    return timed(lambda: kept.update(pids=system.tasks(fit, range(4))))


def worker_memory(system: System) -> float:
    pids = set(kept.get("pids") or system.tasks(fit, range(4)))
    return float(statistics.mean(psutil.Process(pid).memory_full_info().uss for pid in pids)) / 2**20


def grid_search(system: System) -> float:
    from sklearn.datasets import make_classification
    from sklearn.ensemble import RandomForestClassifier
    from sklearn.model_selection import GridSearchCV

    data = make_classification(500, random_state=0)
    grid = {"max_depth": [2, 4, 6, 8], "min_samples_leaf": [1, 4]}
    search = GridSearchCV(RandomForestClassifier(scaled(30), random_state=0), grid, cv=5, n_jobs=WORKERS)
    with system.joblib():
        return timed(lambda: search.fit(*data).best_score_ > 0.6, expected=True)


def joblib_calls(system: System) -> float:
    count = scaled(5000)
    with system.joblib():
        return typical(lambda: Loky().tasks(increment, range(count)), list(range(1, count + 1)))


def tiny_map(system: System) -> float:
    count = scaled(500_000)
    return typical(lambda: system.map(increment, range(count)), list(range(1, count + 1)))


def cell_map(system: System) -> float:
    items, expected = list(range(scaled(50_000))), list(range(1, scaled(50_000) + 1))
    if isinstance(system, Notebook):
        return typical(lambda: system.map_cell("x + 1", items), expected)
    return typical(lambda: system.map(increment, items), expected)


def look_ups(system: System) -> float:
    """Only the first run counts, because RustRay does not send an unchanged variable again."""
    table = {f"key {number}": number for number in range(scaled(200_000))}
    keys = list(table)[:200]
    expected = [table[key] for key in keys]
    if isinstance(system, Loky):
        return timed(lambda: system.tasks(lambda key: table[key], keys, batch_size=100), expected)
    assert isinstance(system, Notebook)
    return timed(lambda: system.map_cell("table[x]", keys, table=table), expected)


# -- the cost of a task ----------------------------------------------------------------------------------------


def first_result(_system: System) -> float:
    return ready_s


def idle_memory(_system: System) -> float:
    return float(sum(process.memory_full_info().uss for process in family())) / 2**20


def one_by_one(system: System) -> float:
    submit = system.submitter(same)
    return 50 / typical(lambda: [system.get(submit(number)) for number in range(50)], list(range(50)))


other_node = one_by_one


def many_at_once(system: System) -> float:
    count = scaled(2000)
    return count / typical(lambda: system.tasks(same, range(count)), list(range(count)))


class Echo:
    def same(self, value: int) -> int:
        return value


def _actor_call(system: System) -> Any:
    if "actor" not in kept:
        kept["actor"] = system.api.remote(Echo).remote()
        system.get(kept["actor"].same.remote(0))
    return kept["actor"].same.remote


def calls_one_by_one(system: System) -> float:
    call = _actor_call(system)
    return 50 / typical(lambda: [system.get(call(number)) for number in range(50)], list(range(50)))


def calls_at_once(system: System) -> float:
    call, count = _actor_call(system), scaled(2000)
    return count / typical(lambda: system.get([call(number) for number in range(count)]), list(range(count)))


def wait_loop(system: System) -> float:
    submit, count = system.submitter(same), scaled(3000)

    def work() -> int:
        rest, total = [submit(number) for number in range(count)], 0
        while rest:
            done, rest = system.api.wait(rest)
            total += system.get(done[0])
        return total

    return typical(work, sum(range(count)))


def chain(system: System) -> float:
    submit, count = system.submitter(increment), scaled(2000)

    def work() -> Any:
        ref = 0
        for _ in range(count):
            ref = submit(ref)
        return system.get(ref)

    return typical(work, count)


def cell_of_stencil(seconds: float, _column: int, left: int, right: int) -> int:
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass
    return max(left, right) + 1


def _run_stencil(system: System, seconds: float, steps: int) -> Callable[[], object]:
    """Each step has a task for each worker, and each task needs all results of the step before."""
    submit = system.submitter(cell_of_stencil)

    def work() -> None:
        refs = [0] * WORKERS
        for _ in range(steps):
            refs = [submit(seconds, column, *refs) for column in range(WORKERS)]
        assert [system.get(ref) for ref in refs] == [steps] * WORKERS

    return work


def stencil(system: System) -> float:
    return typical(_run_stencil(system, 100e-6, scaled(1000)))


def metg(system: System) -> float:
    """The minimum effective task granularity of Task Bench (Slaughter et al., 2020), as the duration of the task.

    At 50 % efficiency, a step takes twice as long as its task. Each run moves the duration toward that point.
    """
    seconds, steps, estimates = 0.0, scaled(150), []
    for _ in range(5):
        seconds = timed(_run_stencil(system, seconds, steps)) / steps - seconds
        estimates.append(seconds)
    return statistics.median(estimates[2:]) * 1e6


def quick_beside_long(system: System) -> float:
    quick, long = system.submitter(same), system.submitter(cell_of_stencil)
    system.get(quick(0))
    running = [long(1.0, column, 0, 0) for column in range(WORKERS)]
    time.sleep(0.1)
    seconds = timed(lambda: system.get(quick(1)), 1)
    system.get(running)
    return seconds * 1e3


# -- tasks that read variables ---------------------------------------------------------------------------------
# Ray pickles a function once, and never sees a later change of its variables. RustRay compares them for each call.


def reading(system: System, function: Callable[[int], object]) -> float:
    """Return the seconds of 300 calls, after the workers have loaded the function."""
    submit, numbers = system.submitter(function), range(scaled(300))
    expected = list(map(function, numbers))

    def work() -> object:
        return system.get([submit(number) for number in numbers])

    work()
    return typical(work, expected)


def global_array(system: System) -> float:
    import numpy as np

    array = np.arange(1_000_000.0)
    return reading(system, lambda index: float(array[index]))


def global_table(system: System) -> float:
    import numpy as np
    import pandas as pd

    table = pd.DataFrame(np.random.default_rng(0).random((100_000, 4)), columns=list("abcd"))
    table["name"] = [f"row {number}" for number in range(len(table))]
    return reading(system, lambda index: float(table.a.iloc[index]))


def global_dict(system: System) -> float:
    words = {f"word{number}": number for number in range(50_000)}
    return reading(system, lambda index: words[f"word{index}"])


def global_forest(system: System) -> float:
    import numpy as np
    from sklearn.ensemble import RandomForestRegressor

    points = np.random.default_rng(0).random((500, 5))
    forest = RandomForestRegressor(50, random_state=0).fit(points, points[:, 0])
    return reading(system, lambda index: int(forest.estimators_[index % 50].tree_.node_count))


def local_package(system: System) -> float:
    """Ray's workers import the installed package, which has the same files."""
    installed: Any = importlib.util.find_spec("networkx")
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "networkx").symlink_to(Path(installed.origin).parent)
        sys.path.insert(0, folder)
        nx = importlib.import_module("networkx")
        assert str(nx.__file__).startswith(folder)
        return reading(system, lambda index: nx.shortest_path_length(nx.path_graph(5), 0, index % 5))


# -- large data and limits -------------------------------------------------------------------------------------


def score(table: Any, index: int) -> float:
    time.sleep(0.02)
    return float(table[index])


def same_argument(system: System) -> float:
    import numpy as np

    list_objects = importlib.import_module("rustray.util.state").list_objects
    table, submit, most = np.ones(1 << 19), system.submitter(score), 0
    refs = [submit(table, index) for index in range(scaled(120))]
    while True:
        most = max(most, sum(row["object_size"] for row in list_objects(limit=10_000)))
        if not system.api.wait(refs, num_returns=len(refs), timeout=0.1)[1]:
            return float(most) / 2**20


def idle_actors(system: System) -> float:
    def cpu_seconds() -> float:
        return sum(int(file.read_text().split()[0]) for file in files) / 1e9

    actor = system.api.remote(num_cpus=0)(Echo)
    actors = [actor.remote() for _ in range(scaled(300))]
    system.get([each.same.remote(0) for each in actors])
    time.sleep(6 * size)  # until the actors rest
    files = [
        file for process in family()[1:] for file in Path(f"/proc/{process.pid}/task").glob("*/schedstat")
    ]
    before, began = cpu_seconds(), time.perf_counter()
    time.sleep(4 * size)
    return (cpu_seconds() - before) / (time.perf_counter() - began) * 100


def many_arguments(system: System) -> float:
    refs = [system.api.put(number) for number in range(scaled(10_000))]
    submit = system.submitter(lambda *numbers: sum(numbers))
    return timed(lambda: system.get(submit(*refs)), sum(range(len(refs))))


def many_results(system: System) -> float:
    count = scaled(3000)
    function = system.api.remote(num_returns=count)(lambda: tuple(range(count)))
    return timed(lambda: system.get(function.remote()), list(range(count)))


def million_tasks(system: System) -> float:
    """All tasks wait for one result, which does not exist before the last task is submitted."""
    import tempfile

    def wait_for(path: str) -> int:
        while not os.path.exists(path):
            time.sleep(0.01)
        return 1

    def work() -> int:
        gate, submit = system.submitter(wait_for)(f"{folder}/open"), system.submitter(same)
        refs = [submit(gate) for _ in range(scaled(1_000_000))]
        Path(folder, "open").touch()
        return int(sum(system.get(refs)))

    with tempfile.TemporaryDirectory() as folder:
        return timed(work, scaled(1_000_000))


def _ones(megabytes: int) -> Any:
    import numpy as np

    return np.ones(megabytes * 125_000, np.int64)


def put_large(system: System) -> float:
    """The first write to a page of memory takes several times as long, so the first puts do not count."""
    array = _ones(100)
    for _ in range(scaled(80)):
        system.api.put(array)
    return 0.1 / typical(lambda: system.api.put(array))


def get_large(system: System) -> float:
    ref = system.api.put(_ones(100))
    return typical(lambda: system.get(ref)) * 1e6


def write_through(system: System) -> float:
    array, count = _ones(16), scaled(100)
    return 0.016 * count / timed(lambda: kept.update(refs=[system.api.put(array) for _ in range(count)]))


def read_through(system: System) -> float:
    if "refs" not in kept:
        write_through(system)
    refs = kept["refs"]
    return (
        0.016 * len(refs) / timed(lambda: sum(system.get(ref).sum() for ref in refs), 2_000_000 * len(refs))
    )


def main(side: str, keys: list[str]) -> None:
    global ready_s
    results = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # libraries and progress bars print, too
    (group,) = {row.group for row in ROWS if row.key in keys}
    if keys[0] not in globals():
        shapes: Any = importlib.import_module("shapes")
        shapes.size = size
        for key in keys:
            print(key, side, getattr(shapes, key)(side), file=results)
        return
    if group in ("fits", "joblib"):  # as in the first cell of a notebook
        for name in ("pandas", "sklearn.linear_model"):
            importlib.import_module(name)
    if group == "joblib":
        importlib.import_module("sklearn.ensemble")
    began = time.perf_counter()
    system = start(side, group)
    try:
        if isinstance(system, Notebook):
            system.map_cell("x", range(8))
        else:
            system.tasks(same, [0])
            ready_s = time.perf_counter() - began
            system.tasks(nap, [0.1] * 2 * WORKERS)  # now all workers have started
        if side == "rustray" and group in ("fits", "joblib"):
            wait_until_idle()  # the other systems do nothing in advance
        for key in keys:
            print(key, side, globals()[key](system), file=results)
    finally:
        system.stop()


if __name__ == "__main__":
    size = float(sys.argv[3]) if sys.argv[3:] else 1.0
    main(sys.argv[1], sys.argv[2].split(","))
