"""scikit-learn, joblib and Dask run on RustRay, and a notebook runs on a Dask cluster."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from tests.support import run_program
from tests.support.notebook import Notebook

LIBRARIES = """
import dask, joblib
import rustray.util.dask, rustray.util.joblib
from sklearn.dummy import DummyRegressor
from sklearn.model_selection import cross_val_score

def is_in_task(*_arguments):
    return rustray.get_runtime_context().get_task_id() is not None

rustray.init("local", num_cpus=2)
assert not is_in_task()

with joblib.parallel_config("rustray"):
    scores = cross_val_score(DummyRegressor(), [[0], [1]], [0, 1], cv=2, scoring=is_in_task, n_jobs=-1)
assert list(scores) == [True, True]

dask.config.set(scheduler=rustray.util.dask.get)
assert dask.delayed(is_in_task)().compute()
"""
ON_DASK = """
import distributed
client = distributed.Client(n_workers=1, threads_per_worker=1, dashboard_address=None)
%load_ext rustray
%rustray init client
"""


def test_libraries_send_their_work_to_the_cluster(tmp_path: Path) -> None:
    run_program(LIBRARIES, folder=tmp_path)


def test_a_cell_and_a_map_run_on_a_dask_cluster() -> None:
    with closing(Notebook()) as notebook:
        for cell in (
            ON_DASK,
            "%%remote\naddress = distributed.get_worker().address",
            "assert address in client.nthreads()",
            "%%remote --map 'n in range(4)' -o squares\nn * n",
            "assert squares == [0, 1, 4, 9]",
            "%rustray shutdown\nclient.close()",
        ):
            assert not notebook.run(cell).error
