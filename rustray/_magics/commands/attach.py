"""`%rustray attach`: gets the cells of this notebook's earlier kernels, and their results."""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections import Counter
from collections.abc import Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from rustray import clusters
from rustray._api import core
from rustray._base.errors import RustRayError
from rustray._base.model.ids import CELL_SERVER_PREFIX
from rustray._base.wire.messages.queries import ListActorNames
from rustray._cells.cell_client import CellClient, earlier_clients, known_clients, restoring_client
from rustray._cells.cell_records import CellState
from rustray._cells.kernel import arrival
from rustray._cells.kernel.background import BackgroundCell, background_names
from rustray._cells.kernel.named_cells import named_cells
from rustray._cells.kernel.waiting import waiting_table
from rustray._cells.map_owner import ServerOwner, saved_runs_of
from rustray._cells.variables.records import Returned
from rustray._client.notebook_identity import adoption_hint, notebook_id
from rustray._client.program_identity import PROCESS_ID
from rustray._cluster.deploy.discovery import find_remaining_server
from rustray._integrations.ipykernel import kernel_shell
from rustray._magics.cell_card import CellCard
from rustray._magics.commands import connect
from rustray._magics.commands.connect import notebook_session
from rustray._maps.driver.card import MapCard
from rustray._maps.driver.run import MapReader
from rustray._maps.records import Status
from rustray._maps.results import MapResults
from rustray._maps.saved.writing.loading import waiting_runs
from rustray._maps.state import MapState

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell


class AttachedCell(NamedTuple):
    """`value` is the ref of a cell's value, the results of a map, or None if it is lost. A map has no `background`."""

    card: MapCard
    value: object = None
    background: BackgroundCell | None = None


class Attached(dict[str, Any]):
    """Maps the names of earlier kernels' cells to the refs of their values (for maps: their results).

    A notebook shows a progress card for each cell. `others` are running clusters that may have more cells, and
    `hint` names such notebooks.
    """

    def __init__(self, found: dict[str, AttachedCell], others: Sequence[str] = (), hint: str = "") -> None:
        super().__init__({name: cell.value for name, cell in found.items() if cell.value is not None})
        self._cells = found
        self._others = others
        self._hint = hint

    def only(self, names: Collection[str], without: Collection[str]) -> Attached:
        """Return the cells and maps that have one of these names or variables, or all of them if there is no name.

        `without` has names of cells to leave out.
        """
        chosen = {}
        for label, cell in self._cells.items():
            own_names = {label, *cell.card.state.layout.outputs[1:], *background_names(cell.card.state, ())}
            if label not in without and not (names and own_names.isdisjoint(names)):
                chosen[label] = cell
        return Attached(chosen)

    def __repr__(self) -> str:
        if self._cells:
            return "\n".join(repr(cell.card) for cell in self._cells.values())
        text = "This notebook has no runs of an earlier kernel."
        if self._others:
            names = ", ".join(self._others)
            text += f" Other clusters may have some: {names}. Run %rustray shutdown, then %rustray init NAME."
        return text + self._hint

    def _ipython_display_(self) -> None:
        if kernel_shell() is None or not self._cells:
            print(self)
            return
        for cell in self._cells.values():
            cell.card.display()


def attach() -> Attached:
    """Find the cells of this notebook's earlier kernels, and make their results available.

    The refs of their values are added to `rustray_cells`. Their variables get their values as soon as these are
    available, unless the notebook already has a variable with this name. New output of running cells appears in the
    current notebook cell. The variables of a background cell wait for `%rustray get`.

    Raises
    ------
    SessionError, ClusterStartError
        Connecting to a cluster failed.
    """
    found: list[tuple[CellClient, CellState]] = []
    for client in earlier_clients(notebook_session(resumes=True)):
        try:
            # The earlier kernel has already shown the results of the other cells.
            found += [
                (client, state)
                for state in client.cells()
                if state.has_results or state.status is Status.RUNNING
            ]
        except RustRayError as error:
            print(f"rustray: The runs of an earlier kernel are not available: {error}")
    found += _restore_saved({state.run_id for _client, state in found})
    if (program := notebook_session().project.program) is not None:
        program.receive_earlier()
        program.wait(None)
    found.sort(key=lambda item: item[1].started)
    names = labels([state.name for _client, state in found])
    attached = {name: _attached(*item, name) for name, item in zip(names, found, strict=True)}
    if (shell := kernel_shell()) is not None:
        named_cells(shell.user_ns).update(Attached(attached))
        for cell in reversed(attached.values()):
            if cell.background is not None:
                _bind_cell(shell, cell.background)
            elif cell.value is not None:
                _bind_map(shell, cell.card.state)
    if found or not notebook_session().backend.outlives_kernel:
        return Attached(attached)
    return Attached({}, _other_clusters(), adoption_hint("runs of an earlier kernel", _has_cells))


def _restore_saved(in_memory: set[str]) -> list[tuple[CellClient, CellState]]:
    """Load the runs of earlier kernels that are only on the disk."""
    session = notebook_session()
    saved = saved_runs_of(session)(partial(waiting_runs, notebook_id()))
    own = [stored for stored in saved if stored.state.driver == PROCESS_ID]
    if own:  # this kernel has them, unless it has left their cluster before `%rustray get`
        known = {state.run_id for client in known_clients(session) for state in client.cells()}
        in_memory |= {stored.run.id for stored in own if stored.is_received or stored.run.id in known}
    saved = [stored for stored in saved if stored.run.id not in in_memory]
    if not saved:
        return []
    client = restoring_client(session)
    for stored in saved:
        try:
            client.restore(stored)
        except (OSError, RustRayError) as error:  # it must not block the other cells
            print(f"rustray: {stored.run.name} cannot be loaded, and stays in {stored.folder.path}: {error}")
    return [(client, state) for state in client.cells()]


def _has_cells(notebook: str) -> bool:
    actors = notebook_session().requests.query(ListActorNames(notebook))
    has_cell_server = any(name.startswith(CELL_SERVER_PREFIX) for _namespace, name in actors)
    saved = saved_runs_of(notebook_session())(partial(waiting_runs, notebook))
    return bool(has_cell_server or saved or find_remaining_server(notebook))


def _bind_map(shell: InteractiveShell, state: MapState) -> None:
    for column, name in enumerate(state.layout.outputs[1:], 1):
        shell.user_ns.setdefault(name, MapResults(state, column))


def _bind_cell(shell: InteractiveShell, cell: BackgroundCell) -> None:
    """Assign the variables that the notebook does not have: at the end of the cell, or with `-b` in `%rustray get`."""
    table = waiting_table(shell.user_ns)
    if cell.state.layout.is_background_cell:
        cell.assigned = set(table.groups())
        table.add_background(cell)
        if cell.state.is_success and not cell.names():
            cell.release()
    elif cell.state.has_ended:
        _bind_returned(shell, cell)
    else:
        cell.arrival = threading.Thread(
            target=_bind_returned, args=(shell, cell), name="rustray-attach", daemon=True
        )
        cell.arrival.start()
        table.add_background(cell)


def _bind_returned(shell: InteractiveShell, cell: BackgroundCell) -> None:
    with contextlib.suppress(RustRayError):  # the card shows the error of the cell
        returned = Returned.of(core.get(cell.results.returned))
        # This kernel has its own settings, random numbers and variables.
        returned = dataclasses.replace(
            returned, random_states={}, settings={}, edits=None, assignments=None, process=None
        )
        conflicts = {*shell.user_ns, *waiting_table(shell.user_ns).groups()}
        arrival.receive(shell, cell.name, returned, cell.results, conflicts)


def _attached(client: CellClient, cell: CellState, label: str) -> AttachedCell:
    """Follow the cell or the map of an earlier kernel."""
    layout, inputs = client.take_over(cell.run_id)
    is_map = layout.kind.shows_elements
    keeps_stored = is_map and bool(client.session.info.get("on_gateway"))
    state = MapState(layout, cell.started, cell.ended, keeps_stored=keeps_stored)
    state.set_run_id(cell.run_id)
    state.add_inputs(inputs)
    state.add_inputs([None] * ((layout.total or 0) - len(state.inputs)))  # the kernel had not sent them yet
    if is_map:
        card = MapCard(state, cell.run_id, label)
    else:
        card = CellCard(state, cell.run_id, label)
    owner = ServerOwner(client, cell.run_id, state)
    owner.is_attached = True
    if cell.ended is None:
        owner.show_output()
    results = None
    if not is_map:  # first, because the cell server may drop results that this kernel has received
        results = client.results(cell.run_id)
    reader = MapReader(state, owner, card)
    reader.receive(0.0)
    # The run may have ended since `cell` was listed. It is then no background map, for which `%rustray get` would wait.
    has_ended = cell.ended is not None or state.report.status is not Status.RUNNING
    reader.follow_in_thread()
    if has_ended:
        MapResults(state).cancel()  # waits for the thread
    if not isinstance(card, CellCard):
        return AttachedCell(card, MapResults(state))
    client.cards.add(card)
    if results is None:
        return AttachedCell(card)
    background = BackgroundCell(label, cell.run_id, state, results, owner.drop_results, card.forget_variables)
    return AttachedCell(card, results.value, background)


def labels(names: list[str]) -> list[str]:
    """Make names unique: of several equal names, the last stays unchanged and the others get numbers from 1."""
    remaining = Counter(names)
    seen = Counter[str]()
    unique = []
    for name in names:
        remaining[name] -= 1
        seen[name] += 1
        unique.append(f"{name}#{seen[name]}" if remaining[name] else name)
    return unique


def _other_clusters() -> list[str]:
    connected = connect.connected_cluster()
    return [
        cluster.name
        for cluster in clusters.list()
        if cluster.heads and (connected is None or cluster.name != connected.name)
    ]
