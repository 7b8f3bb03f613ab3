"""What `Pool`, `Executor` and the joblib backend have in common: the rules of `rustray._runtime.pools`."""

from __future__ import annotations

import concurrent.futures
import multiprocessing
import os
from functools import partial

import numpy as np
import pytest

from rustray._runtime.maps import paces
from rustray._runtime.pools.workers import TaskWorkers
from rustray.errors import SerializationError, WorkerCrashedError
from rustray.util.executor import Executor
from rustray.util.multiprocessing import Pool
from tests.support import Gate, eventually, tick, ticks
from tests.support.drop_ins import DROP_INS, opened
from tests.support.fixtures import cluster_fixture

cluster = cluster_fixture(num_cpus=2)


@pytest.fixture(params=DROP_INS)
def run(request):
    with opened(request.param, workers=2) as function:
        yield function


@pytest.mark.slow
def test_a_worker_loads_a_large_function_once_and_again_after_a_change(run, tmp_path):
    class Loads:
        def __reduce__(self):
            return tick, (tmp_path / "loads",)

    table, loads = {f"key {number}": number for number in range(20_000)}, Loads()

    def look_up(number):
        return loads and table[f"key {number}"]

    assert run(look_up, range(20)) == list(range(20))
    assert ticks(tmp_path / "loads") < 10  # usually 2, but a lease may end
    table["key 0"] = "new"
    assert run(look_up, [0]) == ["new"]


@pytest.mark.parametrize("size", [10, 60_000])
@pytest.mark.parametrize("kind", [list, np.array])
def test_each_chunk_gets_its_own_copy_of_a_partial(run, kind, size):
    def increase(counts, _number):
        counts[0] += 1
        return counts[0]

    assert run(partial(increase, kind(range(size))), range(6)) == [1] * 6


def test_an_input_is_still_a_part_of_its_function(run):
    weights = {object(): number for number in range(6)}
    assert run(weights.get, list(weights)) == list(range(6))


def test_an_error_shows_the_input(run):
    with pytest.raises(ZeroDivisionError, match="number=3"):
        run(lambda number: 1 / (number - 3), range(6))


def test_the_error_for_a_lock_names_a_manager(run):
    lock = multiprocessing.get_context("fork").Lock()
    with pytest.raises(SerializationError, match=r"(?s)lock.*Manager\(\)\.Lock"):
        run(lambda _number: lock.acquire(), range(2))


def test_each_worker_has_its_own_name_and_number(run, tmp_path):
    def identify(_number):
        tick(tmp_path / "arrived")
        eventually(lambda: ticks(tmp_path / "arrived") == 2)
        process = multiprocessing.current_process()
        return process.name, process._identity[0]

    first, second = run(identify, range(2))
    assert first[1] != second[1]
    assert all(name.endswith(f"Worker-{number}") for name, number in (first, second))


@pytest.mark.parametrize("name", ["Pool", "Executor"])
def test_one_line_reports_a_lost_write(name, capsys):
    output = np.frombuffer(multiprocessing.RawArray("d", 4))

    def fill(index):
        output[index] = 1

    with opened(name, workers=2) as run:
        run(lambda index: output[index], range(4))
        assert "has changed" not in capsys.readouterr().err
        run(fill, range(4))
    assert capsys.readouterr().err.count("fill() has changed `output`, but only in its worker") == 1


@pytest.mark.parametrize("name", ["Pool", "Executor"])
def test_one_line_reports_a_generator_that_repeats_its_numbers(name, capsys):
    generator = np.random.default_rng(0)
    global_generator = np.random.get_state.__self__

    def draw(scale, _number):
        return scale * generator.random()

    with opened(name, workers=2) as run:
        run(partial(lambda _number: generator and global_generator.random()), range(4))
        assert "has changed" not in capsys.readouterr().err
        run(partial(draw, 2), range(4))
    assert capsys.readouterr().err.count("draw() has changed `generator`") == 1


def test_the_variables_of_an_initializer_may_change_without_a_note(capsys):
    names = {"__name__": "__main__"}
    exec("def start(): global seen; seen = []", names)
    exec("def add(number): seen.append(number); return len(seen)", names)
    with Pool(1, names["start"]) as pool:
        assert pool.map(names["add"], range(3)) == [1, 2, 3]
    assert "has changed" not in capsys.readouterr().err


@pytest.mark.parametrize("name", ["Executor", "joblib"])
def test_the_generator_of_the_inputs_may_change_a_variable(name):
    settings = {"stage": 0}

    def inputs():
        yield from range(4)
        settings["stage"] = 1
        yield from range(4)

    with opened(name, workers=2) as run:
        assert run(lambda _number: settings["stage"], inputs()) == [0] * 4 + [1] * 4


def test_joblib_without_n_jobs_stays_in_the_program():
    joblib = pytest.importorskip("joblib")
    with opened("joblib", workers=2), joblib.parallel_config("rustray"):
        assert joblib.Parallel()([joblib.delayed(os.getpid)()]) == [os.getpid()]


@pytest.mark.parametrize("count", [5, 23, 1000])
def test_joblib_keeps_the_order_of_batches_that_share_a_task(count):
    joblib = pytest.importorskip("joblib")
    with opened("joblib", workers=2):
        parallel = joblib.Parallel(2, backend="rustray")
        assert parallel(map(joblib.delayed(abs), range(count))) == list(range(count))


class TestBatchesOfExecutor:
    @pytest.fixture(autouse=True)
    def expects_tiny_calls(self, monkeypatch):
        batches = []
        run_batch = TaskWorkers.run_batch
        monkeypatch.setattr(paces, "recent", lambda _key: 1e-6)
        monkeypatch.setattr("rustray._runtime.pools.batches.GROUP_S", 1000)
        monkeypatch.setattr(TaskWorkers, "run_batch", lambda *args: batches.append(1) or run_batch(*args))
        yield
        assert batches

    def test_the_values_are_those_of_single_calls(self):
        seen = []

        def draw(number):
            seen.append(number)
            return len(seen), generator.random()

        with Executor(2) as executor:
            generator = np.random.default_rng(0)
            singles = [executor.submit(draw, number).result() for number in range(8)]
            generator = np.random.default_rng(0)
            assert list(executor.map(draw, range(8))) == singles
        assert len(set(singles)) == 8

    def test_a_long_call_delays_no_other_call(self, tmp_path):
        gate = Gate(tmp_path / "gate")
        with Executor(2) as executor:
            results = executor.map(lambda call: call(), [int, gate.wait, gate.wait])
            assert next(results) == 0
            gate.wait_for_waiters(2)
            gate.open()
            assert list(results) == [None, None]

    def test_only_the_failed_call_raises(self):
        with Executor(2) as executor:
            results = executor.map(lambda number: 1 / number, [1, 2, 0, 4])
            assert [next(results), next(results)] == [1, 0.5]
            with pytest.raises(ZeroDivisionError, match="number=0"):
                next(results)

    def test_only_the_crashing_call_is_blamed(self):
        with Executor(2, max_retries=1) as executor:
            results = executor.map(lambda number: number or os._exit(1), [1, 2, 0, 4])
            assert [next(results), next(results)] == [1, 2]
            with pytest.raises(WorkerCrashedError):
                next(results)

    def test_waiting_calls_are_cancelled(self, tmp_path):
        gate = Gate(tmp_path / "gate")
        with Executor(1) as executor:
            results = executor.map(lambda call: call(), [int, gate.wait, int])
            assert next(results) == 0
            gate.wait_for_waiters()
            eventually(lambda: executor._queue.waiting)
            executor.shutdown(wait=False, cancel_futures=True)
            gate.open()
            assert next(results) is None
            with pytest.raises(concurrent.futures.CancelledError):
                next(results)
