"""The rows about optimisers and samplers, which make many small maps. The arguments are those of workloads.py.

The functions and their data are in `__main__`, as in a notebook. So both sides have to send them.
"""

from __future__ import annotations

import contextlib
import importlib
import itertools
import random
import statistics
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import joblib
import numpy as np
import psutil
from systems import WORKERS, Kernel, RayApi, wait_until_idle

Map = Callable[..., Any]
RECORDS = "[{'id': i, 'name': f'n{i}', 'tags': ['a', f't{i}'], 'x': i / 3} for i in range(%d)]"
X = np.linspace(0, 10, 10_000)
Y = 2 * np.sin(1.5 * X + 0.3) * np.exp(-0.1 * X)
size = 1.0
data: Any = None
emcee: Any = None
neat: Any = None
optimize: Any = None


def with_joblib(backend: str, function: Callable[[Any], object], inputs: Sequence[Any]) -> Any:
    return joblib.Parallel(WORKERS, backend=backend)(map(joblib.delayed(function), inputs))


@contextlib.contextmanager
def opened(way: str) -> Iterator[Map]:
    """Yield a function like `map` that returns a list."""
    if way == "loky":
        yield partial(with_joblib, "loky")
    elif way == "joblib":
        importlib.import_module("rustray.util.joblib")
        yield partial(with_joblib, "rustray")
    elif way == "pool":
        with importlib.import_module("rustray.util.multiprocessing").Pool(WORKERS) as pool:
            yield pool.map
    elif way == "imap":
        with importlib.import_module("rustray.util.multiprocessing").Pool(WORKERS) as pool:
            yield lambda function, inputs: list(pool.imap(function, inputs))
    elif way == "executor":
        with importlib.import_module("rustray.util.executor").Executor(WORKERS) as executor:
            yield lambda function, inputs: list(executor.map(function, inputs))
    else:
        yield partial(importlib.import_module("rustray").map, progress=False)


def load(modules: list[str]) -> None:
    for name in modules:
        importlib.import_module(name)
    time.sleep(0.02)


def once_ms(work: Callable[[], object], expected: object) -> float:
    began = time.perf_counter()
    value = work()
    seconds = time.perf_counter() - began
    assert value == expected, "wrong result"
    return 1000 * seconds


def typical_ms(work: Callable[[], object], expected: object) -> float:
    work()
    times: list[float] = []
    while sum(times) < 500 * size:
        times.append(once_ms(work, expected))
    return statistics.median(times)


def compute(seconds: float, value: object) -> object:
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass
    return value


# -- small maps ------------------------------------------------------------------------------------------------


def milliseconds(run: Map) -> float:
    return typical_ms(lambda: run(partial(compute, 0.001), range(32)), list(range(32)))


def with_step(_step: int, number: int) -> int:
    return number


def new_parameter(run: Map) -> float:
    steps = itertools.count()
    return typical_ms(lambda: run(partial(with_step, next(steps)), range(32)), list(range(32)))


def loss(point: Any) -> float:
    height, frequency, phase, decay = point
    return float(np.sum((height * np.sin(frequency * X + phase) * np.exp(-abs(decay) * X) - Y) ** 2))


def log_probability(point: Any) -> float:
    return -loss(point)


def evolution_step(run: Map) -> float:
    def evolve(workers: Map) -> object:
        options = {"popsize": 8, "maxiter": 9, "tol": 0, "seed": 1, "polish": False, "updating": "deferred"}
        return optimize.differential_evolution(loss, [(0, 3)] * 4, workers=workers, **options).fun

    return typical_ms(partial(evolve, run), evolve(map)) / 10


def emcee_step(run: Map) -> float:
    def sample(workers: Map) -> object:
        sampler = emcee.EnsembleSampler(32, 4, log_probability, pool=SimpleNamespace(map=workers))
        numbers = np.random.RandomState(0)
        start = emcee.State(1 + numbers.rand(32, 4), random_state=numbers.get_state())
        return sampler.run_mcmc(start, 5).coords.tolist()

    return typical_ms(partial(sample, run), sample(map)) / 5


def fitness(config: object, genome: object) -> float:
    network = neat.nn.FeedForwardNetwork.create(genome, config)
    cases = [(0, 0), (0, 1), (1, 0), (1, 1)] * 25
    return -float(sum((network.activate((left, right))[0] - (left ^ right)) ** 2 for left, right in cases))


def neat_generation(run: Map) -> float:
    random.seed(0)
    kinds = neat.DefaultGenome, neat.DefaultReproduction, neat.DefaultSpeciesSet, neat.DefaultStagnation
    config = neat.Config(*kinds, str(Path(__file__).with_name("neat.ini")))
    genomes = list(neat.Population(config).population.values())
    score = partial(fitness, config)
    return typical_ms(partial(run, score, genomes), list(map(score, genomes)))


# -- large variables -------------------------------------------------------------------------------------------


def look_up(key: Any) -> object:
    return compute(0.005, data[key])


def look_up_all(keys: Sequence[Any]) -> list[object]:
    return list(map(look_up, keys))


def large_dict(run: Map) -> float:
    global data
    data = {f"key {number}": number for number in range(max(40, round(100_000 * size)))}
    return once_ms(partial(run, look_up, list(data)[:40]), list(range(40)))


def start_of(number: int) -> object:
    return data[f"g{number}"][0]


def large_table(run: Map) -> float:
    global data
    data = {f"g{number}": (number, str(number)) for number in range(max(300, round(50_000 * size)))}
    return once_ms(partial(run, start_of, range(300)), list(range(300)))


class Cost(NamedTuple):
    milliseconds: float
    mebibytes: float


def peak_mib(pids: list[int]) -> float:
    statuses = [Path(f"/proc/{pid}/status").read_text() for pid in pids]
    return sum(int(status.partition("VmHWM:")[2].split()[0]) for status in statuses) / 1024


def records_source() -> str:
    return RECORDS % max(40, 200_000 * size)


@cache
def records(way: str) -> Cost:
    global data
    data = eval(records_source())
    pids = [process.pid for process in (psutil.Process(), *psutil.Process().children(recursive=True))]
    for pid in pids:
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
    before = peak_mib(pids)
    with opened(way) as run:
        if way == "loky":  # by default, it would pickle the records for each call
            spent = once_ms(partial(run, look_up_all, [range(20), range(20, 40)]), [data[:20], data[20:40]])
        else:
            spent = once_ms(partial(run, look_up, range(40)), data[:40])
    return Cost(spent, peak_mib(pids) - before)


def records_cell(side: str) -> float:
    global data
    if side == "loky":
        executor = importlib.import_module("joblib.externals.loky").get_reusable_executor(WORKERS)
        list(executor.map(time.sleep, [0.3] * WORKERS))
        data = eval(records_source())
        return once_ms(lambda: executor.submit(lambda: data[7]["name"]).result(), "n7")
    with contextlib.closing(Kernel()) as kernel:
        kernel.run("%%remote\n1 + 1")
        kernel.run(f"data = {records_source()}")
        wait_until_idle()
        spent = once_ms(partial(kernel.run, "%%remote\nname = data[7]['name']"), None)
        kernel.run("assert name == 'n7'")
    return spent


WORK: dict[str, Callable[[Map], float]] = {
    "dict": large_dict,
    "emcee": emcee_step,
    "evolution": evolution_step,
    "milliseconds": milliseconds,
    "neat": neat_generation,
    "parameter": new_parameter,
    "table": large_table,
}


@cache
def measure(work: str, way: str) -> float:
    with opened(way) as run:
        run(load, [[]] * 2 * WORKERS)
        return WORK[work](run)


def main(side: str, keys: list[str]) -> None:
    """A key is the work and the way to run it, such as "emcee_executor"."""
    global emcee, neat, optimize
    if keys == ["records_cell"]:
        print("records_cell", side, records_cell(side))
        return
    modules = []
    if not all(key.startswith(("records", "dict", "table")) for key in keys):
        # Maps send the settings of the last two libraries, which most notebooks have.
        modules = ["emcee", "neat", "scipy.optimize", "matplotlib", "pandas"]
        emcee, neat, optimize, *_others = map(importlib.import_module, modules)
    default = "loky"
    with contextlib.ExitStack() as stack:
        if side != "loky":
            default = "map"
            stack.callback(RayApi("rustray").stop)
        with opened(default) as run:
            run(load, [modules] * 4 * WORKERS)
            wait_until_idle()
            run(load, [modules] * 4 * WORKERS)
        for key in keys:
            work, way = key.split("_")
            if key == "records_memory":
                value = records(default).mebibytes
            elif key == "records_map":
                value = records(default).milliseconds
            elif side in ("loky", "map"):
                value = measure(work, side)
            else:
                value = measure(work, way)
            print(key, side, value, flush=True)


if __name__ == "__main__":
    size = float(sys.argv[3]) if sys.argv[3:] else 1.0
    main(sys.argv[1], sys.argv[2].split(","))
