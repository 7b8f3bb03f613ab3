"""The code that runs in drivers and workers. It builds on `_storage`.

- `api`: the public functions, such as `init`, `remote` and `get`.
- `client`: tasks, leases, objects and actors, as their owner sees them.
- `worker`: runs tasks and hosts actors.
- `fingerprints`: decides whether saved values are still valid.
- `project`: syncs modules and files to other machines.
- `console`: the output of tasks, progress bars and tracebacks.

Start with `api/core.py`, and follow a task through `client/tasks.py` to `worker/executor.py`.
"""
