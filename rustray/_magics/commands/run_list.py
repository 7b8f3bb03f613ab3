"""`rustray.runs`: the saved runs, together with the live runs of the connected cluster."""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from rustray._base.errors import OptionError, RustRayError
from rustray._base.errors.error_packing import unpack_error
from rustray._base.model.runs import ID_DIGITS, Failure, Run, RunDetails, RunKind, latest_state, replaced_ids
from rustray._base.wire.messages.queries import DescribeRuns, ListRuns, Querier, StopRun
from rustray._cells.cell_client import report_runs
from rustray._cells.map_owner import saved_runs_of
from rustray._cells.nests.saved import SavedRun, find_run, saved_runs
from rustray._cells.variables import pickles
from rustray._cells.variables.records import Returned
from rustray._client.session import current_or_none
from rustray._dashboard.run_views import RunView, state_text, summary
from rustray._loops.kernel.output.saved_rows import loop_results
from rustray._maps.kinds import CellResults
from rustray._maps.loops.kind import LoopKind
from rustray._maps.records import Status
from rustray._maps.results import MapResults
from rustray._maps.saved.writing.loading import LoadedRun, load_run
from rustray._maps.state import MapState
from rustray._storage.durable.access import StoreAccess, in_local_store
from rustray._storage.durable.runs import RunStore, StoredRun, read_all
from rustray._values.encoding import Item, decode

if TYPE_CHECKING:
    import pandas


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
    >>> table = run.to_pandas()
    """

    def __init__(self, view: RunView, on_disk: OnDisk | None) -> None:
        run = view.run
        self._view = view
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
        self.size = on_disk.stored.size if on_disk else 0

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

        A loop has one dict for each item that it has collected, as with `append`, `out[key] = y` or `total += y`.
        If its cell has run it several times, these have the outer variables and the arguments too.
        Unfinished elements are left out. With `--map` and `-o`, these are the results of the first variable. Each
        access reads the disk again, so it also has the newest values of a run that continues.

        Raises
        ------
        RustRayError
            The run has no saved values, or a value cannot be unpickled.
        """
        parts = self._load()
        loaded = parts[-1]
        if loaded.results:
            return _value_of(CellResults.from_list(loaded.results).value)
        kind = loaded.layout.kind
        if isinstance(kind, LoopKind) and kind.has_only_writes:
            return loop_results(list(map(ended_elements, parts)))
        column = 1 if loaded.layout.outputs[1:] else 0
        return MapResults(ended_elements(loaded), column)._as_list()

    def to_pandas(self, *, time: bool = False, error: bool = False) -> pandas.DataFrame:
        """Return the `results` of a map or a loop as a table. `MapResults.to_pandas` describes the parameters."""
        results = self.results
        if not isinstance(results, MapResults):
            raise RustRayError(f"{self.name} is a cell without --map, so it has no table. Use `results`.")
        return results.to_pandas(time=time, error=error)

    @property
    def variables(self) -> dict[str, Any]:
        """The variables that a cell has returned. With `--map`, these are the `results` for each variable of `-o`."""
        loaded = self._load()[-1]
        if loaded.results:
            return _returned_variables(CellResults.from_list(loaded.results))
        state = ended_elements(loaded)
        columns = enumerate(loaded.layout.outputs[1:], 1)
        return {name: MapResults(state, column)._as_list() for column, name in columns}

    def _load(self) -> list[LoadedRun]:
        run = self._view.run
        parts = self._on_disk.access(partial(_load_parts, run.id)) if self._on_disk else []
        is_map = run.kind == "map"
        if any(part.results or (is_map and (part.report.pieces or run.is_active)) for part in parts):
            # A part of the values must not look like all of them.
            notes = dict.fromkeys(part.missing_note for part in parts if is_map and part.missing_note)
            if len(parts) < run.part.number - run.is_active:
                notes[f"Only {len(parts):,} of its {run.part.number:,} executions are on the disk."] = None
            sys.stderr.writelines(f"{self.name}: {note}\n" for note in notes)
            return parts
        if run.is_active:
            raise RustRayError(f"{self.name} has not saved any values yet. Call rustray.runs() again later.")
        raise RustRayError(
            f"The run {self.id[:ID_DIGITS]} of {self.name} has no saved values. A successful run keeps them only with "
            "resume or if it took five seconds, and a newer attempt replaces them. Otherwise their file is damaged."
        )

    def __repr__(self) -> str:
        run = self._view.run
        progress = ", ".join(filter(None, [state_text(run), summary(run)]))
        return f"<{run.words.run} {run.name} of {run.notebook}: {progress}>"

    def _repr_html_(self) -> str:
        return self._view._repr_html_()


def runs(name: str = "") -> list[RunInfo]:
    """Return the running and saved cells and maps. The newest run is first.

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
    >>> table = run.to_pandas()
    """
    listing = RunList.of_session()
    candidates = listing.named(name) if name else listing.runs
    chosen = [run for run in candidates if run.has_elements]
    chosen.sort(key=lambda run: run.started, reverse=True)
    return [RunInfo(view, listing.on_disk.get(view.run.id)) for view in listing.views(chosen)]


def has_name(run: Run, name: str) -> bool:
    return name in (run.name, run.id, run.id[:ID_DIGITS], run.short_id)


class RunList:
    """The saved runs of this machine, and the runs of the clusters that are added.

    Attributes
    ----------
    on_disk
        The saved runs, by id.
    stores
        This machine, and the server behind a gateway.
    """

    def __init__(self) -> None:
        self.stores: list[StoreAccess] = []
        self.on_disk: dict[str, OnDisk] = {}
        self._runs: dict[str, Run] = {}
        self._clusters: dict[str, Querier] = {}
        self._add_store(in_local_store)

    @classmethod
    def of_session(cls) -> RunList:
        """Return the list with the runs of the connected cluster, if there is one."""
        listing = cls()
        session = current_or_none()
        if session is not None and session.ended is None:
            if (access := saved_runs_of(session)) is not in_local_store:
                listing._add_store(access)
            report_runs(session)
            listing.add_cluster(session.requests.query)
        return listing

    def _add_store(self, access: StoreAccess) -> None:
        self.stores.append(access)
        for stored in access(_read):
            self.on_disk.setdefault(stored.run.id, OnDisk(access, stored))
            self._runs.setdefault(stored.run.id, stored.run)

    def add_cluster(self, query: Querier) -> list[Run]:
        """Add the runs of a cluster, and return them."""
        runs = query(ListRuns())
        for run in runs:
            self._runs[run.id] = latest_state(run, self._runs.get(run.id))
            self._clusters[run.id] = query
        return runs

    @property
    def runs(self) -> list[Run]:
        """The active cells and maps, then the ended ones from the newest, and then workspaces and actors."""
        with_elements = [run for run in self._runs.values() if run.has_elements]
        with_elements.sort(key=lambda run: (not run.is_active, -run.started))
        return with_elements + [run for run in self._runs.values() if not run.has_elements]

    def named(self, name: str) -> list[Run]:
        """Return the runs with this name or id. A name such as "cell_7" also finds the other attempts of its cell."""
        runs = self.runs
        works = {run.work for run in runs if run.name == name}
        return [run for run in runs if has_name(run, name) or run.work in works]

    def newest(self, name: str, command: str) -> Run:
        """Return the first run with this name or id. Otherwise raise OptionError, which names the listing `command`."""
        if matches := self.named(name):
            return matches[0]
        raise OptionError(f"No run has the name or id {name!r}. {command} --all lists them.")

    def running(self, name: str, kinds: Collection[RunKind] = ("cell", "map")) -> Run | None:
        """Return the active run with this name or id, or None. Raises OptionError if there are several."""
        active = [run for run in self.named(name) if run.is_active and run.kind in kinds]
        if len(active) > 1:
            choices = ", ".join(f"{run.id[:ID_DIGITS]} ({run.words.run} of {run.notebook})" for run in active)
            raise OptionError(f"Several runs have the name {name!r}. Give an id: {choices}.")
        return next(iter(active), None)

    def stop(self, run: Run) -> None:
        """Stop a cell or a map without waiting, or close a workspace or an actor."""
        if run.id not in self._clusters:
            raise OptionError(
                f"{run.name} runs in another cluster. Use 'rustray cancel' on its machine, or stop {run.notebook}."
            )
        self._clusters[run.id](StopRun(run.id))

    def views(self, runs: Sequence[Run]) -> list[RunView]:
        """Return these runs with their errors, output and next step."""
        ids_by_cluster = defaultdict(list)
        for run in runs:
            if run.id in self._clusters:
                ids_by_cluster[self._clusters[run.id]].append(run.id)
        live: dict[str, RunDetails] = {}
        for query, ids in ids_by_cluster.items():
            live |= query(DescribeRuns(ids))
        replaced = replaced_ids(self._runs.values())
        views = []
        for run in runs:
            view = RunView(run, RunDetails())
            if saved := self.on_disk.get(run.id):
                view = RunView.of_saved(saved.stored, is_replaced=run.id in replaced)
            views.append(RunView(run, live.get(run.id, view.details), view.next_step))
        return views

    def view(self, run: Run) -> RunView:
        return self.views([run])[0]


def _read(store: RunStore) -> list[StoredRun]:
    store.expire()
    return list(filter(None, map(SavedRun.read, saved_runs(store))))


def _load_parts(id: str, store: RunStore) -> list[LoadedRun]:
    saved = find_run(id, store)
    return [load_run(part) for part in read_all(saved.parts or [saved.folder])] if saved else []


def _returned_variables(results: CellResults[Item | bytes]) -> dict[str, Any]:
    """Their functions see only these variables, because the notebook's other variables were not saved."""
    returned = Returned.of(_value_of(results.returned))
    sources = dict(enumerate(results.buffers))
    space: dict[str, Any] = {}
    variables: dict[str, Any] = {}
    for bundle in (*returned.bundles, *_value_of(results.waiting)):
        variables |= pickles.load(bundle, space, None, sources)
    space |= variables
    return variables


def _value_of(result: Item | bytes) -> Any:
    if not isinstance(result, Item):
        raise unpack_error(result)
    return decode(result)


def all_elements(loaded: LoadedRun, run: Run) -> MapState:
    """Return the state of a saved loop with all its inputs, so that its writes can name the missing iterations."""
    state = MapState(loaded.layout, started=0.0, ended=1e-6)
    state.set_run_id(run.id)
    state.add_inputs([decode(label) for chunk in loaded.labels for label in chunk])
    state.add_inputs([None] * ((run.total or 0) - len(state.inputs)))
    for piece in loaded.report.pieces:
        state.add_piece(piece, decode(piece.outcome))
    state.end(loaded.report.status)
    return state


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
    state.end(Status.REFUSED if loaded.report.status is Status.REFUSED else Status.DONE)
    return state
