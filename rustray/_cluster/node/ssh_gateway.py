"""The gateway to a cluster behind an SSH login: see `deploy.ssh`.

ssh belongs to this process and not to the driver. So the link does not wait for the driver's code, and the gateway can
still leave the cluster after the driver was killed.

gRPC connects to a Unix socket in the private session folder, one for each address in the cluster. The link carries
each such connection to its address. In the other direction, the link carries connections only to this gateway.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import subprocess
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from rustray._base.errors import AuthenticationError, RustRayError
from rustray._base.wire.messages import Message
from rustray._base.wire.security import Security, split_address
from rustray._cluster.deploy.daemon import read_settings
from rustray._cluster.deploy.processes import SshSettings
from rustray._cluster.deploy.ssh.bootstrap import Message as Access
from rustray._cluster.deploy.ssh.login import ClusterStoppedError, Login, ssh_command
from rustray._cluster.deploy.ssh.multiplexer import Multiplexer
from rustray._cluster.deploy.ssh.target import SshTarget
from rustray._cluster.node import zygote
from rustray._cluster.node.server import DIAL_S, NodeProcess

if TYPE_CHECKING:
    from rustray._base.wire.channels import Channel

log = logging.getLogger(__name__)

RETRY_S = 2
LOGIN_RETRY_S = 180
"""Seconds after a refused login, unless a ControlMaster appears. Servers ban addresses with many refused logins."""


class SshGateway(NodeProcess):
    settings: SshSettings

    def __init__(self, settings: SshSettings, zygote_pid: int, zygote_socket: socket.socket) -> None:
        super().__init__(settings, zygote_pid, zygote_socket)
        self._target = SshTarget.parse(settings.ssh)
        self._remote_agent: Access = {
            "module": "rustray._cluster.deploy.ssh.remote_agent",
            "gateway": self._name,
        }
        self._dial = self._dial_through_link
        self._login: Login | None = None
        self._multiplexer: Multiplexer | None = None
        self._trouble = ""
        """Why there is no multiplexer."""
        self._routes: dict[str, str] = {}
        """The Unix socket for each address in the cluster."""

    async def _listen(self) -> None:
        from rustray._cluster.grpc_api.service import GrpcServer

        settings = self.settings
        self._login = Login(self._target)
        details = {**self._remote_agent, "address": settings.ssh.partition("?")[0]}
        asking = partial(self._login.ask, "connect", settings.packages, self.report_progress, **details)
        access = await asyncio.to_thread(asking)
        settings.heads = access["heads"]
        self._address = access["address"]
        self._security = Security.with_certificates(access["token"], access["tls"])
        self._grpc = GrpcServer(settings.socket, self._security, self._on_channel, is_behind_ssh=True)
        self._own_address = await self._grpc.start("127.0.0.1", 0)
        self._link_task = self.loop.create_task(self._keep_link(access))

    async def _keep_link(self, access: Access) -> None:
        gateway = split_address(self._own_address)
        while self._login is not None:
            link = await asyncio.open_connection(sock=self._login.socket.dup())
            # The remote agent cannot choose the address, so it reaches nothing else on this machine.
            self._multiplexer = Multiplexer(link, lambda _address: asyncio.open_connection(*gateway), 1)
            self._set_trouble("")
            await self._multiplexer.run()
            self._multiplexer = None
            self._set_trouble("the connection has ended")
            while not await self._log_in_again(access):
                pass

    async def _log_in_again(self, access: Access) -> bool:
        """Try once, and pause after a failure. Return False if another attempt is needed."""
        self._close_login()
        try:
            login = self._login = Login(self._target)
            await asyncio.to_thread(partial(login.ask, "rejoin", **self._remote_agent, **access["rejoin"]))
        except ClusterStoppedError:
            self._close_login()
            self._end_programs(f"the cluster on {self._target.destination} has stopped")
        except RustRayError as error:
            self._set_trouble(str(error))
            for _ in range(LOGIN_RETRY_S // RETRY_S if isinstance(error, AuthenticationError) else 1):
                await asyncio.sleep(RETRY_S)
                if await asyncio.to_thread(self._has_control_master):
                    break
            return False
        return True

    def _has_control_master(self) -> bool:
        with contextlib.suppress(OSError, subprocess.TimeoutExpired):
            command = ssh_command(self._target, "-O", "check")
            return not subprocess.run(command, capture_output=True, timeout=RETRY_S).returncode
        return False

    def _set_trouble(self, reason: str) -> None:
        if (trouble := reason and f"waiting for ssh: {reason}") != self._trouble:
            self._trouble = trouble
            log.info(trouble or "ssh is connected again")
            self.update_registry(waits=trouble)

    def _describe_outage(self, reason: str) -> tuple[str, Sequence[str]]:
        return self._trouble or f"waiting for ssh: {self._target.destination} does not answer", ()

    async def _dial_through_link(
        self, address: str, hello: Message | None, security: Security, timeout: float, **options: Any
    ) -> Channel:
        """Open a channel through the link. It may take longer than in a local network."""
        from rustray._base.wire.channels import ChannelUnavailable, dial

        if self._multiplexer is None:
            raise ChannelUnavailable(self._trouble or "waiting for ssh")
        if address not in self._routes:
            path = self._routes[address] = os.path.join(self.folder, str(len(self._routes)))
            await asyncio.start_unix_server(partial(self._carry, address), path)
        try:
            via = f"unix:{self._routes[address]}"
            return await dial(address, hello, security, max(timeout, DIAL_S), via=via, **options)
        except ChannelUnavailable:  # its reason is about the local end of the link
            where = self._target.destination
            raise ChannelUnavailable(self._trouble or f"{where} cannot connect to {address}.") from None

    def _carry(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._multiplexer is None:
            writer.close()
        else:
            self._multiplexer.carry(address, reader, writer)

    def _close_login(self) -> None:
        login, self._login = self._login, None
        if login is not None:
            login.close()

    async def end(self) -> None:
        try:
            await super().end()
        finally:
            self._close_login()


if __name__ == "__main__":
    SshGateway(read_settings(SshSettings), *zygote.start()).run()
