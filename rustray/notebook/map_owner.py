"""In a kernel, the cell server owns the tasks of a map. So the map continues through a restart of the kernel."""

from __future__ import annotations

import math

from rustray.api import core
from rustray.client.cancellation import Stopped
from rustray.client.repeated_parts import Keep
from rustray.client.session import Session
from rustray.console.cells import CellOutput
from rustray.maps.records import Chunk, MapRequest, Report, Status
from rustray.maps.run import Owner
from rustray.notebook.cell_client import CellClient, cell_client, result_of

OUTPUT_S = 2.0
"""Maximum number of seconds to wait for the last output of a map."""


class ServerOwner:
    """The proxy of a `MapJob` in a cell server. It shows the output of the map in the present notebook cell."""

    def __init__(self, client: CellClient, id: str, name: str, shows_output: bool = True) -> None:
        self._client, self._id = client, id
        self._output = [client.follow(id, name, named=True)] if shows_output else []

    def add(self, chunk: Chunk | None) -> None:
        result_of(
            self._client.server.add_inputs.remote(self._id, chunk)
        )  # a later call could overtake a large one

    def report(self, received: int, timeout: float) -> Report:
        report: Report = result_of(self._client.server.report.remote(self._id, received, timeout))
        if report.status is not Status.RUNNING:
            core.wait(self._output, timeout=OUTPUT_S)
            CellOutput.show_due(math.inf)  # report suppressed output above the value
        return report

    def stop(self) -> Stopped:
        return self._client.stop(self._id)

    def drop_results(self) -> None:
        if self._client.is_open(self._client.session) and self._client.session.ended is None:
            self._client.server.delivered.remote(self._id)


def keeper(session: Session) -> Keep | None:
    """Return the function that stores the large variables of cells, or None if the kernel's own node keeps them."""
    return cell_client(session).keep if session.info.get("on_gateway") else None


def start_in_server(session: Session, request: MapRequest) -> Owner:
    client = cell_client(session)
    result_of(client.server.start_map.remote(request))
    return ServerOwner(client, request.id, request.layout.name)
