"""A backend for joblib, which scikit-learn uses. Importing this module registers it as "rustray" and "ray".

    import joblib
    import rustray.util.joblib

    with joblib.parallel_config("rustray"):
        GridSearchCV(SVC(), grid, n_jobs=-1).fit(X, y)

Large arrays and tables are stored once for all tasks of a call. Nested calls run on the cluster, too.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from joblib.parallel import (
    AutoBatchingMixin,
    BatchedCalls,
    FallbackToBackend,
    Parallel,
    ParallelBackendBase,
    SequentialBackend,
    register_parallel_backend,
)

from rustray._base.system.modules import imported
from rustray._pickling.integrations.settings import call_settings
from rustray._pickling.serialization.pickler import OnArrival
from rustray._runtime.api.core import cluster_resources, get, put
from rustray.util.executor import Executor

SHARED_BYTES = 1 << 20  # larger arrays and tables are stored once, and not sent with each task

IGNORED = "context idle_worker_timeout max_nbytes mmap_mode prefer require temp_folder verbose".split()
"""Arguments that joblib passes to its own backends. They concern local processes and temporary files."""

_SIZES: tuple[tuple[str, str, Callable[[Any], int]], ...] = (
    ("numpy", "ndarray", lambda array: array.nbytes),
    ("pandas", "DataFrame", lambda table: table.memory_usage().sum()),
    ("pandas", "Series", lambda column: column.nbytes),
    ("pyarrow", "Table", lambda table: table.nbytes),
    ("scipy.sparse", "sparray", lambda matrix: matrix.nnz * matrix.dtype.itemsize),
    ("scipy.sparse", "spmatrix", lambda matrix: matrix.nnz * matrix.dtype.itemsize),
    ("torch", "Tensor", lambda tensor: tensor.numel() * tensor.element_size()),
)


class RustRayBackend(AutoBatchingMixin, ParallelBackendBase):  # type: ignore[misc]
    """Runs the batches of `joblib.Parallel` in an `Executor` with `n_jobs` workers.

    `parallel_config` and `Parallel` take the arguments of loky, such as `initializer`, and the options of
    `rustray.remote`: ``parallel_config("rustray", num_gpus=1)``. The options can also be in `ray_remote_args`.
    """

    supports_retrieve_callback = True
    supports_inner_max_num_threads = True
    default_n_jobs = -1

    def __init__(self, nesting_level: int | None = None, **arguments: object) -> None:
        super().__init__(nesting_level=nesting_level, **arguments)
        self._users = 0  # generators of several `Parallel`s may use the backend at the same time
        self._shared: dict[int, tuple[object, OnArrival]] = {}
        """Stored arguments by `id`. A weak reference removes the entry with its argument."""

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return how many tasks can run at the same time. -1 stands for all CPUs of the cluster."""
        if n_jobs == 0:
            raise ValueError("n_jobs=0 is not allowed. Use n_jobs=-1 for all CPUs of the cluster.")
        if n_jobs is None or n_jobs > 0:
            return n_jobs or 1
        return max(1, int(cluster_resources().get("CPU", 1)) + 1 + n_jobs)

    def configure(self, n_jobs: int = 1, parallel: Parallel = None, **arguments: object) -> int:
        """Prepare the calls of `parallel`."""
        self.parallel = parallel
        n_jobs = self.effective_n_jobs(n_jobs)
        if n_jobs == 1:
            raise FallbackToBackend(SequentialBackend(nesting_level=self.nesting_level))
        options = {
            name: value for name, value in (self.backend_kwargs | arguments).items() if name not in IGNORED
        }
        options |= options.pop("ray_remote_args", None) or {}
        if self.inner_max_num_threads is not None:
            env = options.get("runtime_env") or {}
            threads = dict.fromkeys(self.MAX_NUM_THREADS_VARS, str(self.inner_max_num_threads))
            options["runtime_env"] = {**env, "env_vars": threads | env.get("env_vars", {})}
        if options.get("initializer") is None:  # names of actors must be unique
            options.setdefault("name", "joblib")
        self._options = options | {"max_workers": n_jobs}
        self._executor = Executor(**self._options)
        self._users += 1
        return n_jobs

    def start_call(self) -> None:
        """Read the settings of libraries, because joblib submits the later batches in other threads."""
        self._context = call_settings.snapshot()

    def submit(
        self, func: BatchedCalls, callback: Callable[[object], object] | None = None
    ) -> Future[object]:
        """Run a batch of calls as one task."""
        func.items = [
            (
                function,
                tuple(map(self._share, args)),
                {name: self._share(value) for name, value in kwargs.items()},
            )
            for function, args, kwargs in func.items
        ]
        try:
            future = self._context.copy().run(self._executor.submit, func)
        except Exception as error:
            # joblib also submits in callbacks, where it would wait forever after an error.
            future = Future()
            future.set_exception(error)
        if callback is not None:
            future.add_done_callback(callback)
        return future

    def _share(self, value: object) -> object:
        """Store a large value, and return a placeholder for it."""
        if _size(value) < SHARED_BYTES:
            return value
        key = id(value)
        shared = self._shared
        if key not in shared:
            shared[key] = weakref.ref(value, lambda _value: shared.pop(key, None)), OnArrival(get, put(value))
        return shared[key][1]

    def retrieve_result_callback(self, out: Future[object]) -> object:
        """Return the results of a batch. Called by the callback of its future."""
        return out.result()

    def stop_call(self) -> None:
        """Release the stored arguments at the end of a call."""
        self._shared = {}

    def terminate(self) -> None:
        """End the actors, if there are any."""
        self._users -= 1
        if not self._users:
            self._executor.terminate_workers()
            self.reset_batch_stats()

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel all tasks, because one of them has failed or the caller was interrupted."""
        self._executor.terminate_workers()
        if ensure_ready or self._users > 1:
            self._executor = Executor(**self._options)

    def get_nested_backend(self) -> tuple[RustRayBackend, None]:
        """Return the backend for calls inside the tasks. They are sequential unless they set `n_jobs`."""
        arguments = {
            name: value for name, value in self.backend_kwargs.items() if not name.startswith("init")
        }
        nested = RustRayBackend((self.nesting_level or 0) + 1, **arguments)
        nested.default_n_jobs = 1
        return nested, None


def _size(value: Any) -> int:
    """Return the size of an array, a table or a sparse matrix in bytes. Attributes of other values may load data."""
    for module, name, size in _SIZES if type(value).__module__ != "builtins" else ():
        if isinstance(value, getattr(imported(module), name, ())):
            return int(size(value))
    return 0


def register_ray() -> None:
    """Register the backend as "ray". Importing this module does the same. Programs for Ray call this function."""
    register_parallel_backend("ray", RustRayBackend)


register_parallel_backend("rustray", RustRayBackend)
register_ray()
