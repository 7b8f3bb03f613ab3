"""The client in each driver and worker. It submits tasks and actor calls, and owns their results.

Start with `session`, which connects the parts. Then follow a task through `tasks`, `task_queue` and `leases`. `objects`
counts references, and `reactor` is the event loop. `backend` is the interface to the cluster, which may also be a Ray
or Dask cluster.
"""
