"""The kernel's connection to the cell server: it runs cells there, and shows their output and cards."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
import math
import shlex
import threading
import time
import uuid
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from rustray.api import core
from rustray.api.actors import ActorHandle
from rustray.api.debug import unraised
from rustray.client.cancellation import Stopped
from rustray.client.objects import ObjectRef
from rustray.client.records import Task
from rustray.client.session import Session
from rustray.console import cells, output
from rustray.console.output import TaskLog
from rustray.console.transcript import OutputSource
from rustray.errors import ActorError, RustRayError, TaskError, UnsupportedError
from rustray.integrations.ipykernel import is_restarting, kernel_shell
from rustray.maps.records import Item
from rustray.model import ids
from rustray.model.ids import CELL_SERVER_PREFIX, is_internal_name
from rustray.notebook import connect, saved_cells
from rustray.notebook.cell_card import FAILED, LEFT, LOST, STOPPED, CellCard, CellState
from rustray.notebook.cell_server import CellOutcome, CellServer
from rustray.notebook.cell_task import CellRequest
from rustray.serialization import Packed
from rustray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from rustray.wire.messages.queries import ListActorNames, ListNodes

if TYPE_CHECKING:
    from rustray.api.signatures import ActorKeywords

T = TypeVar("T")

log = logging.getLogger(__name__)

ANSWER_S = 10.0
"""How long to wait for an answer of the cell server, in seconds. Stopping a cell takes up to two seconds."""

Show = Callable[[str, str, int], None]
"""Shows output, given its kind, text and pid (see `console.output`)."""


class CellClient:
    """The connection to one cell server."""

    def __init__(self, session: Session, server: ActorHandle) -> None:
        self.session = session
        self.server = server
        self._outputs = _outputs_of(session)
        session.objects.delegated_tasks.append(self)
        self.cards = CardUpdater(session, server)

    def is_open(self, session: Session) -> bool:
        """Return whether this client belongs to `session`, and its cell server is probably running."""
        return self.session is session and self.server._channel.dead is None

    # -- cells -----------------------------------------------------------------------------------------

    def run(self, request: CellRequest, on_output: Callable[[], None]) -> ObjectRef[CellOutcome]:
        """Run a cell and show its output. Return the ref of the result of `CellServer.run_cell`.

        `on_output` is called for each output, in any thread.
        """
        show = output_here(request.name, named=False)

        def write(kind: str, text: str, pid: int) -> None:
            on_output()
            show(kind, text, pid)

        return self._outputs.call(write, lambda: self.server.run_cell.remote(request))

    def submit(self, request: CellRequest) -> list[ObjectRef]:
        """Start a background cell, and return the refs of its value and of the variables of `-o`."""
        refs: list[ObjectRef] = result_of(self.server.submit.remote(request))
        return refs

    def follow(self, cell: str, name: str, named: bool) -> ObjectRef:
        """Show the output of a submitted cell in the current notebook cell. `output_here` describes `named`.

        The returned ref is ready after the last output.
        """
        return self._outputs.call(output_here(name, named), lambda: self.server.follow_cell.remote(cell))

    def cells(self) -> list[CellState]:
        """Return the states of all cells, the oldest first."""
        states: dict[str, CellState] = core.get(self.server.states.remote(), timeout=ANSWER_S)
        return list(states.values())

    def results(self, cell: str) -> list[ObjectRef]:
        """Return the refs of a cell, or [] if they are no longer available."""
        refs: list[ObjectRef] = core.get(self.server.results.remote(cell), timeout=ANSWER_S)
        return refs

    def log_of_cell(self, cell: str) -> TaskLog:
        """Return the output of a cell, or the last part of a long output."""
        log: TaskLog = core.get(self.server.log.remote(cell), timeout=ANSWER_S)
        return log

    def keep(self, packed: Packed) -> ObjectRef:
        """Store a pickled value as an object of the cell server. Workers can read it while this kernel is away."""
        refs: list[ObjectRef] = result_of(self.server.keep.remote(Item(*packed)))
        return refs[0]

    def stop(self, cell: str) -> Stopped:
        """Stop the tasks of a cell. Raises GetTimeoutError if the cell server does not answer in time."""
        stopped: Stopped = core.get(self.server.stop.remote(cell), timeout=ANSWER_S)
        return stopped

    # -- the methods of `client.objects.DelegatedTasks` ------------------------------------------------

    def submitted(self, ref: ObjectRef) -> bool:
        return bool(self.server._channel.worker == ids.owner_of(ref.binary()))

    def cancel(self, ref: ObjectRef, force: bool, recursive: bool) -> None:
        self.server.cancel.remote(ref.binary(), force, recursive)

    def log(self, ref: ObjectRef) -> TaskLog:
        log: TaskLog = core.get(self.server.log_of_object.remote(ref.binary()), timeout=ANSWER_S)
        return log


def result_of(ref: ObjectRef[T]) -> T:
    """Wait for the result of a call of the cell server. If the call failed, raise the original error."""
    try:
        return core.get(ref)
    except TaskError as error:
        raise (error.cause or error) from None


def output_here(name: str, named: bool) -> Show:
    """Return a function that shows the output of a cell in the current notebook cell.

    If `named`, each line starts with the name of the cell and the pid. The lines of several tasks need this.
    """
    shell = kernel_shell()
    if shell is None:
        return lambda kind, text, pid: output.terminal.take(kind, text, name if named else "", pid, None)
    cell = cells.CellOutput(shell, shell.get_parent(), f"%rustray logs {shlex.quote(name)}")
    return lambda kind, text, pid: cell.take(kind, text, OutputSource(name, pid) if named and pid else None)


class CallOutputs:
    """Calls cell servers, and passes the output of each call to the function that shows it."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self._lock = threading.Lock()
        self._table = cells.CellTable[Show]()

    def call(self, show: Show, call: Callable[[], ObjectRef]) -> ObjectRef:
        """Make a call, and let `show` receive its output."""
        with self._lock:  # other subshells also make such calls; this call gets the next number
            self._table.begin(self.session.link.next_number(), show)
            return call()

    def take(self, kind: str, text: str, _name: str, pid: int, task: Task | None) -> None:
        show = None if task is None else self._table.cell_of(task.number)
        if show is not None:
            show(kind, text, pid)


_outputs: CallOutputs | None = None


def _outputs_of(session: Session) -> CallOutputs:
    global _outputs
    if _outputs is None or _outputs.session is not session:
        _outputs = CallOutputs(session)
        output.output_of(session).internal_sink = _outputs.take
    return _outputs


# -- the clients of this notebook --------------------------------------------------------------------------

_own: CellClient | None = None
_earlier: list[CellClient] = []
_creating = threading.Lock()


def cell_client(session: Session) -> CellClient:
    """Return the client for the cells of this kernel. Its cell server is created if necessary."""
    global _own
    with _creating:  # several subshells can run cells at the same time
        if _own is None or not _own.is_open(session):
            _own = _new_client(session)
        return _own


def _new_client(session: Session) -> CellClient:
    options: ActorKeywords = {
        "name": CELL_SERVER_PREFIX + uuid.uuid4().hex[:12],
        "namespace": connect.notebook_path() or None,
        "lifetime": "detached",
        "num_cpus": 0,
        # Each running cell occupies one of these calls, and the stop button always needs a free one.
        "max_concurrency": 100_000,
        "scheduling_strategy": NodeAffinitySchedulingStrategy(_home_node(session), soft=True),
    }
    if not session.backend.is_native:
        from rustray.engines import local_actor

        server = local_actor.start(session, CellServer, math.inf)
    else:
        server = core.remote(**options)(CellServer).remote(connect.grace_s(), connect.notebook_path())
    client = CellClient(session, server)
    session.on_leave.append(lambda: _leave(client))
    return client


def _home_node(session: Session) -> str:
    """Return the kernel's node. A gateway cannot host actors, so use the oldest node, which scaling stops last."""
    nodes = session.requests.query(ListNodes()) if session.info.get("on_gateway") else []
    name: str = nodes[0]["name"] if nodes else session.info["node"]
    return name


def _leave(client: CellClient) -> None:
    """Handle the end of the session: stop the cells of this kernel, unless the kernel restarts."""
    restarts = is_restarting()
    client.cards.close(LEFT if restarts else STOPPED)
    if not restarts:
        client.server._channel.kill(True)


def known_clients(session: Session) -> list[CellClient]:
    """Return the clients of attached earlier kernels, then the client of this kernel."""
    return [client for client in (*_earlier, _own) if client is not None and client.is_open(session)]


def earlier_clients(session: Session) -> list[CellClient]:
    """Attach the earlier kernels of this notebook, and return the clients for their cells."""
    by_server = {client.server: client for client in known_clients(session)}
    clients = []
    namespace = connect.notebook_path() or session.info["namespace"]
    try:
        names = session.requests.query(ListActorNames(namespace))
    except UnsupportedError:  # on Ray and Dask, cells stop with their kernel
        return []
    for _namespace, name in names:
        if is_internal_name(name):
            with contextlib.suppress(ActorError):  # the cell server has just stopped
                server = core.get_actor(name, namespace)
                client = by_server.get(server) or CellClient(session, server)
                if client is not _own:
                    clients.append(client)
    if saved := saved_cells.names(connect.notebook_path()):
        clients.append(_new_client(session))
        result_of(clients[-1].server.restore.remote(saved))
        for name in saved:
            saved_cells.delete(name)
    _earlier[:] = clients
    return clients


POLL_S = 0.5
"""The time between two queries if there are cards of unfinished cells."""
IDLE_POLL_S = 30.0
"""The maximum time between two queries. They show the cell server that the kernel is running."""
CELL_END_S = 0.3
"""How long the end of a notebook cell waits for an answer."""


class CardUpdater:
    """Updates the progress cards of cells. A thread queries the cell server regularly.

    Clients without a front end (nbclient, nbconvert) ignore updates that arrive between two notebook cells. So these
    updates are repeated at the end of the next notebook cell.
    """

    def __init__(self, session: Session, server: ActorHandle) -> None:
        self._session = session
        self._server = server
        self._lock = threading.Lock()
        self._shown: dict[str, CellCard] = {}
        """The cards of unfinished cells."""
        self._changed: dict[str, CellCard] = {}
        """The cards that were updated since the end of the last notebook cell."""
        self._wake = threading.Event()
        self._shell = kernel_shell()
        if self._shell is not None:
            self._shell.events.register("post_run_cell", self._on_cell_end)
        threading.Thread(target=self._poll, name="rustray-cards", daemon=True).start()

    def show(self, card: CellCard) -> None:
        """Update this card until its cell has ended."""
        with self._lock:
            self._shown[card.state.cell] = card
        self._wake.set()

    def hide(self, cell: str) -> None:
        with self._lock:
            self._shown.pop(cell, None)

    def close(self, status: str) -> None:
        """Stop all updates, and show `status` as the final state on the cards of unfinished cells."""
        with self._lock:
            cards, self._shown = list(self._shown.values()), {}
        for card in cards:
            self._update(card, dataclasses.replace(card.state, status=status, ended=time.time()))

    def _poll(self) -> None:
        idle_s = min(IDLE_POLL_S, connect.grace_s() / 4)
        while self._is_open():
            try:
                self._refresh(
                    None
                )  # with a timeout, the queries would pile up while the cluster is out of reach
            except RustRayError:
                pass  # the cards show the time of their last update
            except Exception:  # an unexpected error must not stop the updates of other cells
                log.exception("Cannot update the cards of %%remote cells")
            self._wake.wait(POLL_S if self._shown else idle_s)
            self._wake.clear()
        self.close(LOST)
        if self._shell is not None:
            self._shell.events.unregister("post_run_cell", self._on_cell_end)

    def _is_open(self) -> bool:
        return self._session.ended is None and self._server._channel.dead is None

    def _refresh(self, timeout: float | None) -> None:
        with self._lock:
            shown = list(self._shown)
        states: dict[str, CellState] = core.get(self._server.states.remote(shown), timeout=timeout)
        for cell, state in states.items():
            with self._lock:
                card = self._shown.get(cell)
                if card is None:
                    continue
                if state.ended is not None:
                    del self._shown[cell]
                if state.status == FAILED:
                    unraised[:] = [functools.partial(self._ref_of, cell)]
                self._changed[cell] = card
            self._update(card, state)

    def _ref_of(self, cell: str) -> ObjectRef | None:
        return next(iter(core.get(self._server.results.remote(cell))), None) if self._is_open() else None

    def _update(self, card: CellCard, state: CellState) -> None:
        try:
            card.update(state)
        except Exception:  # its front end may be closed; the other cards still need updates
            self.hide(state.cell)
            log.exception("Cannot update the card of %r", state.name)

    def _on_cell_end(self, *_result: object) -> None:
        if self._shown and self._is_open():
            with contextlib.suppress(RustRayError, KeyboardInterrupt):
                self._refresh(CELL_END_S)
        with self._lock:
            cards, self._changed = list(self._changed.values()), {}
        for card in cards:
            self._update(card, card.state)
