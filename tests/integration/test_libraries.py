"""Libraries that distribute their work over the cluster: executors, process pools, joblib and Dask."""

from __future__ import annotations

import asyncio
import concurrent.futures
import importlib
import io
import os
import time
from collections.abc import Iterator

import numpy as np
import pytest

import rustray
from rustray.util.executor import Executor
from rustray.util.multiprocessing import Pool, TimeoutError
from tests.support import Gate


@pytest.fixture(scope="module", autouse=True)
def cluster() -> Iterator[None]:
    rustray.init(num_cpus=2)
    yield
    rustray.shutdown()


def square(x):
    return x * x


def fail_at_three(x):
    if x == 3:
        raise ValueError("no three")
    return x


class TestExecutor:
    def test_calls_run_on_the_cluster(self):
        with Executor() as executor:
            assert executor.submit(os.getpid).result() != os.getpid()
            assert executor.submit(int, "11", base=2).result() == 3
            assert list(executor.map(pow, [2, 3], [3, 2])) == [8, 9]
            assert list(executor.map(square, range(100), chunksize=30)) == [x * x for x in range(100)]

    def test_an_error_has_the_type_of_the_exception(self):
        with Executor() as executor, pytest.raises(ValueError, match="no three"):
            executor.submit(fail_at_three, 3).result()

    def test_a_changed_object_is_sent_again(self):
        class Scale:
            factor = 1

            def apply(self, x):
                return self.factor * x

        scale = Scale()
        with Executor() as executor:
            assert executor.submit(scale.apply, 5).result() == 5
            scale.factor = 2
            assert executor.submit(scale.apply, 5).result() == 10

    def test_cancel_interrupts_a_running_call(self, tmp_path):
        gate = Gate(tmp_path / "gate")
        with Executor() as executor:
            futures = [executor.submit(gate.wait) for _ in range(4)]
            while not gate.waiters:
                time.sleep(0.01)
            assert all(future.cancel() for future in futures)
            done = concurrent.futures.wait(futures, timeout=60).done
            assert len(done) == 4 and all(future.cancelled() for future in futures)

    def test_shutdown_cancels_calls_and_refuses_new_ones(self, tmp_path):
        gate = Gate(tmp_path / "gate")
        executor = Executor()
        future = executor.submit(gate.wait)
        executor.shutdown(cancel_futures=True)
        assert future.cancelled()
        with pytest.raises(RuntimeError):
            executor.submit(square, 1)

    def test_asyncio_accepts_the_executor(self):
        async def main():
            return await asyncio.get_running_loop().run_in_executor(Executor(), square, 7)

        assert asyncio.run(main()) == 49

    @pytest.mark.slow
    def test_emcee_gives_the_same_chain_as_without_the_cluster(self):
        import emcee

        def log_probability(x):
            return -0.5 * x @ x, os.getpid()  # emcee stores the second value as a "blob"

        def sample(pool):
            sampler = emcee.EnsembleSampler(8, 2, log_probability, pool=pool)
            start = np.random.default_rng(0).normal(size=(8, 2))
            sampler.run_mcmc(emcee.State(start, random_state=np.random.RandomState(0).get_state()), 20)
            return sampler

        with Executor() as executor:
            sampler = sample(executor)
        assert np.array_equal(sampler.get_chain(), sample(None).get_chain())
        assert os.getpid() not in sampler.get_blobs()

    @pytest.mark.slow
    def test_optuna_runs_its_trials_on_the_cluster(self):
        import optuna

        def loss(x):
            return (x - 2) ** 2

        study = optuna.create_study(sampler=optuna.samplers.GridSampler({"x": list(range(5))}))
        with Executor() as executor:
            study.optimize(
                lambda trial: executor.submit(loss, trial.suggest_int("x", 0, 4)).result(), n_jobs=2
            )
        assert study.best_params == {"x": 2}
        assert {trial.value for trial in study.trials} == {0, 1, 4}

    @pytest.mark.slow
    def test_tasks_can_have_their_own_executor(self):
        def nested(x):
            with Executor() as inner:
                return sum(inner.map(square, range(x)))

        with Executor() as executor:
            assert list(executor.map(nested, range(5))) == [0, 0, 1, 5, 14]


class TestPool:
    def test_methods_of_the_standard_library(self):
        with Pool(2) as pool:
            assert pool.map(square, range(10)) == [x * x for x in range(10)]
            assert pool.starmap(pow, [(2, 3), (3, 2)]) == [8, 9]
            assert pool.apply(int, ("11",), {"base": 2}) == 3
            assert list(pool.imap(square, range(5))) == [0, 1, 4, 9, 16]
            assert sorted(pool.imap_unordered(square, range(5), chunksize=2)) == [0, 1, 4, 9, 16]
            got: list[int] = []
            result = pool.map_async(square, [1, 2], callback=got.extend)
            assert result.get(60) == [1, 4] == got and result.successful()
            with pytest.raises(ValueError, match="no three"):
                pool.map(fail_at_three, range(5))

    def test_terminate_ends_running_calls(self, tmp_path):
        gate = Gate(tmp_path / "gate")
        with Pool(1) as pool:
            with pytest.raises(TimeoutError):
                pool.apply_async(gate.wait).get(0.1)

    def test_terminate_while_the_first_call_starts(self, tmp_path):
        gate = Gate(tmp_path / "gate")
        for _ in range(3):
            with Pool(1) as pool:
                pool.apply_async(gate.wait)

    def test_functions_see_what_the_initializer_has_set(self):
        # Functions of a program are pickled with their global variables, so this one is defined like there.
        names = {"__name__": "__main__"}
        code = "def start(value):\n    global model\n    model = value\ndef predict(x):\n    return model * x"
        exec(code, names)
        with Pool(2, initializer=names["start"], initargs=(3,)) as pool:
            assert pool.map(names["predict"], [1, 2]) == [3, 6]

    def test_processes_are_replaced_after_some_calls(self):
        with Pool(1, maxtasksperchild=2) as pool:
            processes = [pool.apply(os.getpid) for _ in range(4)]
            pool.close()
            pool.join()
        assert processes[0] == processes[1] != processes[2] == processes[3]

    def test_an_actor_that_has_died_is_replaced(self):
        with Pool(1) as pool:
            with pytest.raises(rustray.exceptions.ActorDiedError):
                pool.apply(os._exit, (1,))
            assert pool.apply(square, (2,)) == 4


class TestJoblib:
    @pytest.fixture(autouse=True)
    def backend(self):
        joblib = pytest.importorskip("joblib")
        importlib.import_module("rustray.util.joblib")  # registers the backend
        with joblib.parallel_config("rustray"):
            yield

    def test_calls_run_on_the_cluster(self):
        from joblib import Parallel, delayed

        assert Parallel()(delayed(square)(x) for x in range(100)) == [x * x for x in range(100)]
        assert os.getpid() not in Parallel()(delayed(os.getpid)() for _ in range(4))
        assert list(Parallel(return_as="generator")(delayed(square)(x) for x in range(5))) == [0, 1, 4, 9, 16]
        with pytest.raises(ValueError, match="no three"):
            Parallel()(delayed(fail_at_three)(x) for x in range(10))

    def test_nested_calls_run_on_the_cluster(self):
        from joblib import Parallel, delayed

        def outer(n_jobs):
            return os.getpid(), Parallel(n_jobs=n_jobs)(delayed(os.getpid)() for _ in range(4))

        for process, inner in Parallel()(delayed(outer)(-1) for _ in range(3)):
            assert process not in inner
        for process, inner in Parallel()(delayed(outer)(None) for _ in range(3)):
            assert set(inner) == {process}, "a nested call without n_jobs is sequential"

    def test_a_task_can_choose_the_backend(self):
        def task():
            from joblib import Parallel, delayed, parallel_config

            with parallel_config("rustray"):
                return os.getpid(), Parallel(n_jobs=2)(delayed(os.getpid)() for _ in range(2))

        # With its own variable, the task gets a new worker, which has not imported the backend yet.
        remote = rustray.remote(runtime_env={"env_vars": {"NEW": "worker"}})(task)
        process, inner = rustray.get(remote.remote())
        assert process not in inner

    def test_a_large_array_is_stored_once(self, monkeypatch):
        from joblib import Parallel, delayed

        import rustray.util.joblib as module

        stored = []
        monkeypatch.setattr(module, "put", lambda value: stored.append(value) or rustray.put(value))
        array = np.ones((1000, 1000))
        sums = Parallel()(delayed(lambda part, row: part[row].sum())(array, row) for row in range(8))
        assert sums == [1000.0] * 8 and len(stored) == 1

    @pytest.mark.slow
    def test_scikit_learn_with_nested_calls(self):
        pytest.importorskip("sklearn")
        from sklearn.datasets import load_iris
        from sklearn.ensemble import RandomForestClassifier
        from sklearn.model_selection import GridSearchCV

        forest = RandomForestClassifier(n_estimators=4, random_state=0, n_jobs=-1)
        search = GridSearchCV(forest, {"max_depth": [1, 3]}, cv=2, n_jobs=-1)
        search.fit(*load_iris(return_X_y=True))
        assert search.best_params_ == {"max_depth": 3} and search.best_score_ > 0.9

    def test_names_of_ray(self):
        from joblib import Parallel, delayed, parallel_config

        from rustray.util.joblib import register_ray

        register_ray()
        with parallel_config("ray", n_jobs=2):
            assert Parallel()(delayed(abs)(x) for x in [-1, -2]) == [1, 2]


class TestDask:
    @pytest.fixture(autouse=True)
    def scheduler(self):
        dask = pytest.importorskip("dask")
        from rustray.util.dask import get

        with dask.config.set(scheduler=get):
            yield

    def test_delayed_functions(self):
        import dask

        squares = [dask.delayed(square)(x) for x in range(20)]
        assert dask.delayed(sum)(squares).compute() == sum(x * x for x in range(20))
        assert dask.compute(squares[3], {"a": squares[4]}, 5) == (9, {"a": 16}, 5)
        assert dask.delayed(os.getpid)().compute() != os.getpid()

    @pytest.mark.slow
    def test_arrays(self):
        import dask.array

        values = np.arange(10_000.0).reshape(100, 100)
        array = dask.array.from_array(values, chunks=(30, 40))
        assert np.allclose((array @ array.T).compute(), values @ values.T)
        assert array.persist().sum().compute() == values.sum()

    @pytest.mark.slow
    def test_tables_are_shuffled_without_local_files(self):
        frames = pytest.importorskip("dask.dataframe")
        import pandas as pd

        trips = pd.DataFrame({"zone": [3, 1, 2, 0] * 10, "fare": range(40)})
        zones = pd.DataFrame({"zone": range(4), "name": list("abcd")})
        parts = frames.from_pandas(trips, npartitions=3)
        by_zone = parts.groupby("zone")
        merged = parts.merge(frames.from_pandas(zones, npartitions=3), on="zone", broadcast=False)
        largest = by_zone.fare.apply(max, meta=("fare", "i8"))
        sorted_parts = parts.set_index("zone", divisions=[0, 2, 3])
        for table in (merged, largest, sorted_parts):
            names = {type(part).__name__ for part in table.optimize(fuse=False).expr.walk()}
            assert "TaskShuffle" in names and "DiskShuffle" not in names
        assert by_zone.fare.mean().compute().to_dict() == trips.groupby("zone").fare.mean().to_dict()
        assert merged.compute().groupby("name").fare.sum().to_dict() == {
            "a": 210,
            "b": 190,
            "c": 200,
            "d": 180,
        }
        assert largest.compute().to_dict() == {0: 39, 1: 37, 2: 38, 3: 36}
        assert len(sorted_parts.compute()) == 40

    def test_the_shuffle_method_of_the_user_stays(self):
        import dask

        import rustray.util.dask as module

        with dask.config.set({"dataframe.shuffle.method": "disk"}):
            importlib.reload(module)
            assert dask.config.get("dataframe.shuffle.method") == "disk"

    @pytest.mark.slow
    def test_the_pool_of_dask_can_be_an_executor(self):
        import dask

        with Executor() as executor, dask.config.set(scheduler="threads", pool=executor):
            assert dask.delayed(os.getpid)().compute() != os.getpid()

    @pytest.mark.slow
    def test_xarray(self):
        xarray = pytest.importorskip("xarray")
        values = np.arange(24.0).reshape(4, 6)
        array = xarray.DataArray(values, dims=("time", "place")).chunk(time=2)
        assert np.array_equal(array.mean("time").compute(), values.mean(axis=0))

    def test_an_error_ends_the_computation(self, tmp_path):
        import dask

        gate = Gate(tmp_path / "gate")
        with pytest.raises(ValueError, match="no three"):
            dask.compute(dask.delayed(fail_at_three)(3), dask.delayed(gate.wait)())

    @pytest.mark.slow
    def test_progress_bars_move(self):
        import dask
        from dask.diagnostics import ProgressBar

        out = io.StringIO()
        with ProgressBar(out=out, dt=0.02):
            dask.compute([dask.delayed(time.sleep)(0.2 + 0.001 * number) for number in range(8)])
        percents = {part.split("%")[0] for part in out.getvalue().split("| ")[1:]}
        assert "100" in percents and len(percents) > 2, out.getvalue()
