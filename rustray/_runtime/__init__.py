"""The code that runs in drivers and workers. It builds on `_storage`.

- `api`: the public functions, such as `init`, `remote` and `get`.
- `client`: tasks, leases, objects and actors, as their owner sees them.
- `worker`: runs tasks and hosts actors.
- `maps`: `rustray.map`, with its cache and resume.
- `fingerprints`: decides whether saved values are still valid.
- `cells`: the cell server of a notebook, and the worker's side of `%%remote`.
- `pools`: what `Pool`, `Executor` and the joblib backend share.
- `workspaces`: processes that keep their variables.
- `project`: syncs modules and files to other machines.
- `engines`: runs tasks on Ray and Dask clusters.
- `console`: the output of tasks, progress bars and tracebacks.

Start with `api/core.py`, and follow a task through `client/tasks.py` to `worker/executor.py`.
"""
