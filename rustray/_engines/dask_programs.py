"""Lets Dask workers know whether a RustRay driver is connected. Each driver registers an empty worker plugin."""

from __future__ import annotations

import distributed

_PREFIX = "rustray-program-"


def register(client: distributed.Client, program: str) -> None:
    """Add the plugin of a program. The scheduler removes it when the client disconnects, also after a crash."""
    name = _PREFIX + program
    client_id = client.id

    # The class is defined here, so that its code is sent.
    class Cleanup(distributed.SchedulerPlugin):  # type: ignore[misc, unused-ignore]
        def remove_client(self, scheduler: distributed.Scheduler, client: str) -> None:
            if client == client_id:
                scheduler.remove_plugin(name)
                scheduler.loop.add_callback(scheduler.unregister_worker_plugin, comm=None, name=name)

    client.register_plugin(Cleanup(), name=name)
    client.register_plugin(distributed.WorkerPlugin(), name=name)


def unregister(client: distributed.Client, program: str) -> None:
    """Remove the plugin of a driver whose client stays connected."""
    client.unregister_scheduler_plugin(_PREFIX + program)
    client.unregister_worker_plugin(_PREFIX + program)


def any_registered(worker: distributed.Worker) -> bool:
    return any(name.startswith(_PREFIX) for name in list(worker.plugins))
