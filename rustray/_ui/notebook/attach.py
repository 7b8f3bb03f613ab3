"""`%rustray attach`: gets the cells of this notebook's earlier kernels, and their results."""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from rustray import clusters
from rustray._base.errors import RustRayError
from rustray._base.model.ids import CELL_SERVER_PREFIX
from rustray._base.wire.messages.queries import ListActorNames
from rustray._cluster.deploy.discovery import find_remaining_server
from rustray._integrations.ipykernel import kernel_shell
from rustray._runtime.api import core
from rustray._runtime.cells.cell_client import (
    CellClient,
    earlier_clients,
    restoring_client,
    result_of,
)
from rustray._runtime.cells.cell_records import CellState
from rustray._runtime.cells.map_owner import ServerOwner, saved_runs_of
from rustray._runtime.cells.variables.records import BACKGROUND, RETURNED
from rustray._runtime.client.notebook_identity import adoption_hint, notebook_id
from rustray._runtime.client.program_identity import PROCESS_ID
from rustray._runtime.maps.driver.card import MapCard
from rustray._runtime.maps.driver.run import MapReader
from rustray._runtime.maps.history.loading import waiting_runs
from rustray._runtime.maps.records import Status, decode
from rustray._runtime.maps.results import MapResults
from rustray._runtime.maps.state import MapState
from rustray._ui.notebook import connect
from rustray._ui.notebook.cell_card import CellCard
from rustray._ui.notebook.connect import notebook_session
from rustray._ui.notebook.named_cells import named_cells
from rustray._ui.notebook.variables import arrival
from rustray._ui.notebook.variables.background import BackgroundCell, background_names
from rustray._ui.notebook.variables.waiting import waiting_table

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

    from rustray._runtime.client.objects import ObjectRef


class AttachedCell(NamedTuple):
    state: CellState
    card: MapCard
    results: Sequence[ObjectRef | MapResults[object]]
    """The cell's value, then its further results. [] if they are lost."""
    release: Callable[[], None]


class Attached(dict[str, Any]):
    """Maps the names of earlier kernels' cells to the refs of their values (for maps: their results).

    A notebook shows a progress card for each cell. `others` are running clusters that may have more cells, and
    `hint` names such notebooks.
    """

    def __init__(self, found: dict[str, AttachedCell], others: Sequence[str] = (), hint: str = "") -> None:
        super().__init__({name: cell.results[0] for name, cell in found.items() if cell.results})
        self._cells = found
        self._others = others
        self._hint = hint

    def only(self, names: Collection[str], without: Collection[str]) -> Attached:
        """Return the cells and maps that have one of these names or variables, or all of them if there is no name.

        `without` has names of cells to leave out.
        """
        chosen = {}
        for label, cell in self._cells.items():
            own_names = {label, *cell.state.wanted, *background_names(cell.card.state, ())}
            if label not in without and not (names and own_names.isdisjoint(names)):
                chosen[label] = cell
        return Attached(chosen)

    def __repr__(self) -> str:
        if self._cells:
            return "\n".join(repr(cell.card) for cell in self._cells.values())
        text = "There are no cells of earlier kernels of this notebook."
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
            print(f"rustray: the cells of an earlier kernel are not available: {error}")
    found += _restore_saved({state.run_id for _client, state in found})
    if (program := notebook_session().project.program) is not None:
        program.receive_earlier()
        program.wait(None)
    found.sort(key=lambda item: item[1].started)
    names = labels([state.name for _client, state in found])
    attached = {name: _attached(*item, name) for name, item in zip(names, found, strict=True)}
    if (shell := kernel_shell()) is not None:
        named_cells(shell.user_ns).update(Attached(attached))
        for label, cell in reversed(attached.items()):
            _bind_variables(shell, label, cell)
    if found or not notebook_session().backend.is_native:
        return Attached(attached)
    return Attached({}, _other_clusters(), adoption_hint("cells of earlier kernels", _has_cells))


def _restore_saved(in_memory: set[str]) -> list[tuple[CellClient, CellState]]:
    """Load the runs of earlier kernels that are only on the disk."""
    session = notebook_session()
    saved = saved_runs_of(session)(partial(waiting_runs, notebook_id()))
    saved = [
        stored for stored in saved if stored.run.id not in in_memory and stored.state.driver != PROCESS_ID
    ]
    if not saved:
        return []
    client = restoring_client(session)
    for stored in saved:
        try:
            result_of(client.server.restore.remote(stored))
        except (OSError, RustRayError) as error:  # it must not block the other cells
            print(f"rustray: {stored.run.name} cannot be loaded, and stays in {stored.folder.path}: {error}")
    return [(client, state) for state in client.cells()]


def _has_cells(notebook: str) -> bool:
    actors = notebook_session().requests.query(ListActorNames(notebook))
    has_cell_server = any(name.startswith(CELL_SERVER_PREFIX) for _namespace, name in actors)
    saved = saved_runs_of(notebook_session())(partial(waiting_runs, notebook))
    return bool(has_cell_server or saved or find_remaining_server(notebook))


def _bind_variables(shell: InteractiveShell, label: str, cell: AttachedCell) -> None:
    """Assign the variables of a cell that the notebook does not have, as soon as the cell has ended."""
    refs = cast("Sequence[ObjectRef]", cell.results)
    table = waiting_table(shell.user_ns)
    if BACKGROUND in cell.state.wanted:
        if cell.results:
            waiting = BackgroundCell(label, cell.card.state, refs, cell.release, assigned=set(table.groups()))
            waiting.on_removed = cast(CellCard, cell.card).forget_variables
            table.add_background(waiting)
            if waiting.state.is_success and not waiting.names():
                cell.release()
        return
    threads = []
    if RETURNED in cell.state.wanted:
        if cell.results:
            arguments = shell, cell.state.name, *cell.results[1:]
            threads.append(threading.Thread(target=_bind_returned, args=arguments, daemon=True))
    else:
        for variable, ref in zip(cell.state.wanted, cell.results[1:], strict=False):
            if shell.user_ns.setdefault(variable, ref) is ref and not cell.state.mapped:
                threads.append(
                    threading.Thread(target=_bind_value, args=(shell.user_ns, variable), daemon=True)
                )
    for thread in threads:
        thread.start()
        if cell.state.ended is not None:
            thread.join()  # so that the next notebook cell finds the value
    if refs and cell.state.ended is None and not cell.state.mapped:
        table.add_background(BackgroundCell(label, cell.card.state, refs[:1], arrivals=threads))


def _bind_returned(shell: InteractiveShell, cell: str, returned: ObjectRef, *results: ObjectRef) -> None:
    with contextlib.suppress(RustRayError):  # the card shows the error of the cell
        # This kernel has its own settings, random numbers and variables.
        variables = dataclasses.replace(core.get(returned), random_states={}, settings={})
        conflicts = {*shell.user_ns, *waiting_table(shell.user_ns).groups()}
        arrival.receive(shell, cell, variables, results, conflicts)


def _bind_value(variables: dict[str, Any], name: str) -> None:
    """Replace the ref in a variable by its value, unless the notebook assigns the variable in the meantime.

    If the task has failed, the variable keeps the ref.
    """
    ref = variables[name]
    with contextlib.suppress(RustRayError):
        value = core.get(ref)
        if variables.get(name) is ref:
            variables[name] = value


def _attached(client: CellClient, cell: CellState, label: str) -> AttachedCell:
    """Follow the cell or the map of an earlier kernel."""
    layout, chunks = result_of(client.server.take_over.remote(cell.run_id))
    state = MapState(layout, cell.started, cell.ended)
    state.keeps_stored = cell.mapped and bool(client.session.info.get("on_gateway"))
    state.add_inputs([decode(item) for chunk in chunks for item in chunk])
    state.add_inputs([None] * ((layout.total or 0) - len(state.inputs)))  # the kernel had not sent them yet
    if cell.mapped:
        card = MapCard(state, cell.run_id, label)
    else:
        card = CellCard(state, cell.run_id, label)
    owner = ServerOwner(client, cell.run_id, state)
    owner.is_attached = True
    if cell.ended is None:
        owner.show_output()
    refs = []
    if not cell.mapped:  # first, because the cell server may drop results that this kernel has received
        refs = client.results(cell.run_id)
    reader = MapReader(state, owner, card)
    reader.receive(0.0)
    reader.follow_in_thread()
    results = [MapResults[object](state, column) for column in range(len(layout.outputs) or 1)]
    if cell.ended is not None:
        results[0].cancel()  # waits for the thread
    if isinstance(card, CellCard):
        client.cards.add(card)
        return AttachedCell(cell, card, refs, owner.drop_results)
    return AttachedCell(cell, card, results, owner.drop_results)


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
