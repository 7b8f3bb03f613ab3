"""Finds the nodes on other machines, and shows how their packages differ from the driver's packages."""

from __future__ import annotations

import contextlib
import threading
import time

from rustray._base.errors import SessionError
from rustray._base.model.ids import node_of
from rustray._base.runtime_env import versions
from rustray._base.system.processes import file_system_view
from rustray._base.wire.messages.queries import ListMachines, NodeMachine
from rustray._runtime.client.session import Session
from rustray._runtime.console import cells

ASK_EVERY_S = 2.0
ANSWER_S = 30.0


class OtherMachines:
    """`is_gateway`: no node of the driver's machine runs tasks."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self.is_gateway = False
        self._installed = versions.installed()
        self._known: list[int] = []
        self._others: list[NodeMachine] = []
        self._shown: set[tuple[str, str, str | None]] = set()
        self._lock = threading.Lock()
        self._due = time.monotonic() + ASK_EVERY_S
        self.ask()
        session.on_tick.append(self._tick)

    @property
    def have_joined(self) -> bool:
        return bool(self._others)

    @property
    def exist(self) -> bool:
        """Whether tasks will probably run on another machine."""
        return self.have_joined or self.is_gateway

    def ask(self) -> None:
        with contextlib.suppress(SessionError):  # `_tick` asks again
            self._on_answer(self._session.requests.query_within(ANSWER_S, ListMachines(list(self._known))))

    def _tick(self) -> None:
        if time.monotonic() > self._due and self._session.head.lost_since is None:
            self._due = time.monotonic() + ANSWER_S
            self._session.requests.query_soon(ListMachines(list(self._known)), self._on_answer)

    def _on_answer(self, machines: list[NodeMachine]) -> None:
        with self._lock:
            self._due = time.monotonic() + ASK_EVERY_S
            for machine in machines:
                self._known.append(machine.node)
                if machine.is_gateway:
                    self.is_gateway |= machine.node == node_of(self._session.client)
                elif machine.view != file_system_view():
                    if all(other.versions != machine.versions for other in self._others):
                        self._others.append(machine)
            # Also without a new node, because a notebook imports most packages after `init`. If packages follow the
            # driver, the installation names what is missing.
            if self._others and self._session.code.modules.update_packages is None:
                self._show_differences()

    def _show_differences(self) -> None:
        # The nodes may have got a later installation too, but their versions are not read again.
        used = dict(item for item in versions.used().items() if item in self._installed.items())
        for machine in self._others:
            there = machine.versions
            new = {
                name: here for name, here in used.items() if (name, here, there.get(name)) not in self._shown
            }
            self._shown |= {(name, here, there.get(name)) for name, here in new.items()}
            if table := versions.differences(new, there, machine.hostname):
                cells.writer()("display_data", versions.as_display(table, machine.hostname))
