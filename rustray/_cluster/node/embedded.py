"""The embedded server of one driver: a head and a node in one event loop.

`deploy.processes` starts it. The zygote is forked first, while this process has only one thread. The gRPC service
starts last, because its import takes long.
"""

from __future__ import annotations

import importlib
import logging
import socket
import time
from typing import TYPE_CHECKING

from rustray._base.model.ids import NodeNumber, new_node_name
from rustray._base.wire.builds import refuse_changed_modules
from rustray._base.wire.messages.directions import HeadToNode
from rustray._cluster.deploy.daemon import Daemon, Ticks, can_start_threads, read_settings
from rustray._cluster.deploy.processes import ServerSettings
from rustray._cluster.node import zygote

if TYPE_CHECKING:
    import asyncio

    from rustray._cluster.grpc_api.service import GrpcServer
    from rustray._cluster.node.monitor import Monitor

NODE_NUMBER = NodeNumber(1)
SERVICES_DELAY_S = 1.0
"""The monitor and the gRPC service start after this time, so that they do not delay the first tasks."""
SERVICE_THREADS = 16  # the maximum number of threads of these services
FIRST_DRIVER_TIMEOUT_S = 30.0  # a server stops if no driver connects within this time


def main() -> None:
    """Run a server with the settings from standard input."""
    settings = read_settings(ServerSettings)
    zygote_pid, zygote_socket = zygote.start()
    refuse_changed_modules()  # this process does not run the package's `__init__`: see `deploy.processes._RUN`
    Server(settings, zygote_pid, zygote_socket).run()


class Server(Daemon[ServerSettings]):
    """The head and the node exchange their messages by function calls."""

    def __init__(self, settings: ServerSettings, zygote_pid: int, zygote_socket: socket.socket) -> None:
        super().__init__(settings, "server")
        from rustray._cluster.head.commits import LocalLog
        from rustray._cluster.head.control_plane import Head
        from rustray._cluster.node.neighbours import Neighbours
        from rustray._cluster.node.server import NodeHost

        self._host = NodeHost(self.loop, settings, zygote_pid, zygote_socket)
        self._ticks = Ticks(self.loop, self._tick, self._pause_s, lambda: self.head.tick())
        self.head = Head(
            time.monotonic, time.time, LocalLog(), wake_at=self._ticks.wake_at, on_change=self._ticks.on_event
        )
        self._monitor: Monitor | None = None
        self._alone_since: float | None = None  # when the last driver disconnected
        name = new_node_name()
        self.node = self._host.make_agent(
            name,
            Neighbours(self.loop, NODE_NUMBER),
            lambda message: self.head.receive(name, message),
            self._on_driver_gone,
        )
        self.node.on_change = self._ticks.on_event
        self._grpc: GrpcServer | None = None
        self._serving: asyncio.Task[None] | None = None
        self.head.members.on_node_up(self._host.spec(name) | {"socket": settings.socket}, self._to_node)

    def _to_node(self, message: HeadToNode) -> None:
        self._ticks.on_event()
        self.node.from_head(message)

    async def begin(self) -> None:
        """Serve the driver. Other services start later."""
        self.node.durable.refresh()
        self._host.listen()
        self._ticks.start()
        self.loop.call_later(FIRST_DRIVER_TIMEOUT_S, self._stop_without_driver)
        self.loop.call_later(SERVICES_DELAY_S, self._start_services)
        self.report_ready()

    def _start_services(self) -> None:
        if not can_start_threads(SERVICE_THREADS):
            # gRPC can abort the whole process if it cannot start a thread.
            self.loop.call_later(SERVICES_DELAY_S, self._start_services)
            return
        from rustray._cluster.node.monitor import Monitor

        self._monitor = Monitor(self.node)
        self._serving = self.loop.create_task(self._serve_grpc())

    async def _serve_grpc(self) -> None:
        from asyncio import sleep

        try:
            # The import takes at least 0.1 s. In another thread, it does not block drivers and workers.
            module = await self.loop.run_in_executor(
                None, importlib.import_module, "rustray._cluster.grpc_api.service"
            )
            from rustray._base.wire.security import Security

            # On a busy machine, the import takes seconds. The driver may have reached the process limit meanwhile.
            while not can_start_threads(SERVICE_THREADS):  # noqa: ASYNC110  # no event reports it
                await sleep(SERVICES_DELAY_S)
            reason = "this cluster belongs to one driver, so other nodes cannot join it"
            server = module.GrpcServer(
                self.settings.socket,
                Security(self.settings.token),
                lambda channel, _hello: channel.close(reason),
            )
            address = await server.start("127.0.0.1", 0)
            self._grpc = server
            self.update_registry(address=address)
        except Exception:
            logging.exception("the gRPC service is not available")  # the driver does not need it

    def _pause_s(self) -> float:
        return self.node.pause_s if self.head.is_idle and self._alone_since is None else 0.0

    def _tick(self) -> None:
        if self.stopping:
            self._ticks.stop()
            return
        self.head.tick()
        self.node.tick()
        if self._monitor is not None:
            self._monitor.tick(self.loop.time())
        else:
            self.node.memory.tick()
        if self._alone_since is not None:
            self._check_idle(self._alone_since)

    def has_own_driver(self) -> bool:
        """Whether a driver is connected. Clients that only send queries, and gRPC clients, do not count."""
        return not all(
            driver.is_asker or driver.spec.get("gateway") for driver in self.node.clients.drivers()
        )

    def _stop_without_driver(self) -> None:
        if not self.has_own_driver() and self._alone_since is None:
            self.stop()

    def _on_driver_gone(self) -> None:
        if not self.has_own_driver() and self._alone_since is None:
            self._alone_since = self.loop.time()
            self._check_idle(self._alone_since)
            if not self.stopping:
                self.update_registry(alone=True)

    _last_busy = 0.0

    def _check_idle(self, since: float) -> None:
        if self.has_own_driver():
            self._alone_since = None
            self.update_registry(alone=False)
            return
        workers = self.node.pool.workers.values()
        busy = any(worker.leases and worker.actor is None for worker in workers)
        if busy:
            self._last_busy = self.loop.time()
        elif self.loop.time() < max(since, self._last_busy) + self.settings.linger_s + SAVE_S:
            busy = any(worker.is_internal for worker in workers)  # a cell server saves its results and ends
        is_needed = self.node.jobs.has_detached_actors or self.head.state.versions.has_values
        if must_end(self.loop.time() - since, self.settings.linger_s, is_needed, busy):
            self.stop()

    async def end(self) -> None:
        """Stop the services, the workers and the zygote."""
        if self._serving is not None:
            self._serving.cancel()
        if self._grpc is not None:
            await self._grpc.stop()
        await self._host.end_workers()
        self._host.close()


SAVE_S = 120.0
"""How much longer a server without drivers waits for its cell servers, in seconds."""


def must_end(idle_s: float, linger_s: float, is_needed: bool, is_busy: bool) -> bool:
    """Return whether a server must end. Its last driver disconnected `idle_s` seconds ago.

    `is_needed`: the server has detached actors, or named values that are not durable. A restarted kernel may use them.
    Such a server waits `linger_s` seconds for the kernel, and for running tasks. If `linger_s` is 0, the server ends
    with its last driver.
    """
    return not is_needed or not linger_s or (idle_s >= linger_s and not is_busy)


if __name__ == "__main__":
    main()
