"""`rustray.runs`: the saved runs, together with the live runs of the connected cluster."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Sequence
from functools import partial
from typing import Any, NamedTuple

from rustray._base.errors import RustRayError
from rustray._base.errors.error_packing import unpack_error
from rustray._base.model.runs import Failure, Run, RunDetails
from rustray._base.wire.messages.queries import DescribeRuns, ListRuns
from rustray._runtime.cells.cell_client import known_clients
from rustray._runtime.cells.map_owner import saved_runs_of
from rustray._runtime.cells.variables import pickles
from rustray._runtime.cells.variables.records import RETURNED, WAITING
from rustray._runtime.client.session import Session, current_or_none
from rustray._runtime.maps.history.loading import LoadedRun, load_run
from rustray._runtime.maps.history.resume import StoreAccess, in_local_store
from rustray._runtime.maps.records import Item, Report, Status, decode
from rustray._runtime.maps.results import MapResults
from rustray._runtime.maps.state import MapState
from rustray._storage.durable.runs import RunStore, StoredRun, read_all
from rustray._ui.dashboard.runs import RunView, state_text, summary

ID_DIGITS = 6


class OnDisk(NamedTuple):
    access: StoreAccess
    stored: StoredRun


class RunInfo:
    """A cell or a map, as `rustray.runs` has found it. A notebook shows its errors and its output.

    Attributes
    ----------
    id : str
        Hexadecimal digits.
    name, notebook : str
        The name of the run, and the file name of its notebook or script.
    state : str
        "waiting", "running", "done", "failed" or "stopped". A run is "lost" if its program was killed.
    started, seconds : float
        The start in seconds since the epoch, and the duration.
    total, done, failed : int
        The numbers of elements. `total` is None while an iterator is read.
    size : int
        The bytes of its saved values.
    cpu_seconds : float
        The CPU time of its ended tasks.
    busy : float or None
        The share of their reserved CPUs that was busy, such as 0.96. None if they have reserved no CPU.
    peak_memory : int
        The most bytes that one process has had; 0 if unknown.
    peak_input : str
        The input that has caused this peak, or "" if it has not run alone.

    Examples
    --------
    >>> run = rustray.runs("fit")[0]
    >>> table = run.results.to_pandas()
    """

    def __init__(self, run: Run, on_disk: OnDisk | None, details: RunDetails) -> None:
        self._view = RunView(run, details)
        self._on_disk = on_disk
        self.id = run.id
        self.name = run.name
        self.notebook = run.notebook
        self.state = run.state
        self.started = run.started
        self.seconds = run.seconds
        self.total = run.total
        self.done = run.done
        self.failed = run.failed
        self.cpu_seconds = run.usage.cpu_seconds
        self.busy = run.usage.busy
        self.peak_memory = run.usage.peak_memory
        self.peak_input = run.usage.peak_input
        self.size = 0
        if on_disk is not None:
            self.size = on_disk.stored.size

    @property
    def errors(self) -> Sequence[Failure]:
        """Up to ten failures. Each has the strings `source` (the input), `error`, `traceback` and `output`."""
        return self._view.details.failures

    @property
    def output(self) -> str:
        """The end of the text that the run has printed."""
        return self._view.details.output

    @property
    def results(self) -> Any:
        """The saved elements of a map as `MapResults`, or the value of a cell without `--map`.

        Unfinished elements are left out. With `--map` and `-o`, these are the results of the first variable. Each
        access reads the disk again, so it also has the newest values of a run that continues.

        Raises
        ------
        RustRayError
            The run has no saved values, or a value cannot be unpickled.
        """
        loaded = self._load()
        columns = _variable_columns(loaded)
        return _columns(loaded, [min(columns.values(), default=0)])[0]

    @property
    def variables(self) -> dict[str, Any]:
        """The variables that a cell has returned. With `--map`, these are the `results` for each variable of `-o`."""
        loaded = self._load()
        if {RETURNED, WAITING} & set(loaded.layout.outputs):
            return _returned_variables(loaded)
        columns = _variable_columns(loaded)
        return dict(zip(columns, _columns(loaded, list(columns.values())), strict=True))

    def _load(self) -> LoadedRun:
        run = self._view.run
        if self._on_disk is not None:
            loaded = self._on_disk.access(partial(load_in_store, self._on_disk.stored))
            if loaded.results or (run.kind == "map" and (loaded.report.pieces or run.is_active)):
                # A part of the values must not look like all of them.
                if run.kind == "map" and loaded.missing_note:
                    sys.stderr.write(f"{self.name}: {loaded.missing_note}\n")
                return loaded
        if run.is_active:
            raise RustRayError(f"{self.name} has not saved any values yet. Call rustray.runs() again later.")
        raise RustRayError(
            f"The run {self.id[:ID_DIGITS]} of {self.name} has no saved values. A successful run keeps them only with "
            "resume or if it took over a minute, and a newer attempt replaces them."
        )

    def __repr__(self) -> str:
        run = self._view.run
        return f"<{run.kind} {run.name} of {run.notebook}: {', '.join(filter(None, [state_text(run), summary(run)]))}>"

    def _repr_html_(self) -> str:
        return self._view._repr_html_()


def runs(name: str = "") -> list[RunInfo]:
    """Return the cells and maps of the last 30 days. The newest run is first.

    This needs no cluster, and finds the runs of all your programs that use the same data folder. With a connection, it
    adds the recent runs of that cluster, including the quick successes, which are not saved.

    Parameters
    ----------
    name
        Return only the runs with this name or id.

    Examples
    --------
    Look at the finished part of a sweep that a Slurm job is still computing:

    >>> run = rustray.runs("simulate")[0]
    >>> print(run.state, run.done, run.total)
    >>> table = run.results.to_pandas()
    """
    listing = RunList()
    chosen = [run for run in listing.runs if run.has_elements and (not name or has_name(run, name))]
    chosen.sort(key=lambda run: -run.started)
    details = listing.details(chosen)
    return [RunInfo(run, listing.on_disk.get(run.id), details[run.id]) for run in chosen]


def has_name(run: Run, name: str) -> bool:
    return name in (run.name, run.id, run.id[:ID_DIGITS])


class RunList:
    """Reads all runs.

    Attributes
    ----------
    runs
        The active cells and maps, then the ended ones from the newest, and then workspaces and actors.
    live, on_disk
        The runs that the connected cluster knows, and the saved runs. Both are by id.
    stores
        This machine, and the server behind a gateway.
    """

    def __init__(self) -> None:
        self.live: dict[str, Run] = {}
        self.stores: list[StoreAccess] = [in_local_store]
        self._session = session = current_or_none()
        if session is not None and session.ended is None:
            self.live = {run.id: run for run in _live_runs(session)}
            if (access := saved_runs_of(session)) is not in_local_store:
                self.stores.append(access)
        self.on_disk = {
            stored.run.id: OnDisk(access, stored)
            for access in reversed(self.stores)
            for stored in access(_read)
        }
        merged = {id: saved.stored.run for id, saved in self.on_disk.items()} | self.live
        with_elements = [run for run in merged.values() if run.has_elements]
        with_elements.sort(key=lambda run: (not run.is_active, -run.started))
        self.runs = with_elements + [run for run in merged.values() if not run.has_elements]

    def details(self, runs: Sequence[Run]) -> dict[str, RunDetails]:
        details = {run.id: RunDetails() for run in runs}
        for id in details.keys() & self.on_disk.keys():
            details[id] = self.on_disk[id].stored.state.details
        if self._session is not None and (live := [id for id in details if id in self.live]):
            details |= self._session.requests.query(DescribeRuns(live))
        return details


def _live_runs(session: Session) -> list[Run]:
    # A cell that has just ended must be in the list.
    session.runs.send()
    for client in known_clients(session):
        with contextlib.suppress(RustRayError):  # the list shows what has become of its cells
            client.report_runs()
    return session.requests.query(ListRuns())


def _read(store: RunStore) -> list[StoredRun]:
    store.expire()
    return list(read_all(store.folders()))


def load_in_store(stored: StoredRun, _store: RunStore) -> LoadedRun:
    return load_run(stored)


def _returned_variables(loaded: LoadedRun) -> dict[str, Any]:
    """Their functions see only these variables, because the notebook's other variables were not saved."""
    returned, stored = _columns(loaded, [1, 2])
    sources = dict(enumerate(loaded.results[3:]))
    space: dict[str, Any] = {}
    variables: dict[str, Any] = {}
    for bundle in (*returned.bundles, *stored):
        variables |= pickles.load(bundle, space, None, sources)
    space |= variables
    return variables


def _variable_columns(loaded: LoadedRun) -> dict[str, int]:
    """The further results of a cell without `--map` have names such as "<returned>"."""
    return {
        name: column for column, name in enumerate(loaded.layout.outputs) if column and name.isidentifier()
    }


def _columns(loaded: LoadedRun, columns: Sequence[int]) -> list[Any]:
    if loaded.layout.kind.shows_elements:
        state = ended_elements(loaded)
        return [MapResults[Any](state, column)._as_list() for column in columns]
    values = []
    for column in columns:
        result = loaded.results[column]
        if not isinstance(result, Item):
            raise unpack_error(result)
        values.append(decode(result))
    return values


def ended_elements(loaded: LoadedRun) -> MapState:
    """Return the state of a map that has only the saved elements."""
    pieces = loaded.report.pieces
    indices = sorted(index for piece in pieces for index in piece.indices)
    positions = {index: position for position, index in enumerate(indices)}
    labels = [label for chunk in loaded.labels for label in chunk]
    state = MapState(loaded.layout._replace(total=len(indices)), started=0.0, ended=1e-6)
    state.add_inputs([decode(labels[index]) for index in indices])
    for piece in pieces:
        moved = piece._replace(
            indices=[positions[index] for index in piece.indices],
            errors={positions[index]: error for index, error in piece.errors.items()},
        )
        state.add_piece(moved, decode(piece.outcome))
    state.report = Report(Status.DONE)
    state.end()
    return state
