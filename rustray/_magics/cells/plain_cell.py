"""`%%remote` without `--map`: a map with one element. Only this differs from other maps:

1. The value and the variables are results of the task itself. So `-b` can return their refs, a failed cell still has
   its variables, and the error is the user's own. The package `variables` has the rules for their return.
2. One call of the cell server starts the cell and returns its results, because most cells are quick.
3. The card has no counts, and a cell that is quick or prints has no card.
4. It is saved only with `--cache` (see `cached_cell`), or if no kernel receives its results.
"""

from __future__ import annotations

import dataclasses
import sys
import time
import uuid
from typing import TYPE_CHECKING, cast

from rustray._base.errors import RustRayError
from rustray._base.model.ids import NO_NODE, node_of
from rustray._base.model.options import TaskOptions
from rustray._cells import map_owner
from rustray._cells.duplicates import cell_identity, check_duplicates
from rustray._cells.kernel import arrival
from rustray._cells.kernel.background import BackgroundCell
from rustray._cells.kernel.cell import Cell, content_hash
from rustray._cells.kernel.holders import holders_of_containers
from rustray._cells.kernel.named_cells import named_cells
from rustray._cells.kernel.slow_steps import SlowStep
from rustray._cells.kernel.uploads import showing_upload
from rustray._cells.kernel.waiting import waiting_table
from rustray._cells.options import RemoteOptions
from rustray._cells.variables.records import CacheRules, Returned, ReturnRules
from rustray._cells.worker_cell import ReturningCell
from rustray._cells.workspace_cell import WorkspaceCell
from rustray._client.objects import ObjectRef
from rustray._client.session import Session, current
from rustray._integrations import devices
from rustray._loops.kernel.notes.missing_map import MissingMap
from rustray._magics.cell_card import CellCard
from rustray._magics.cells import cached_cell
from rustray._magics.cells.cell_owner import CellOwner
from rustray._maps.driver.inputs import Inputs
from rustray._maps.driver.options import MapOptions
from rustray._maps.driver.run import MapRun
from rustray._maps.driver.spec import RunSpec, Work
from rustray._maps.kinds import PLAIN_CELL, CellResults
from rustray._maps.records import Layout, Ranks, Status
from rustray._maps.state import MapState
from rustray._values.random_states import read_states

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

REMOTE_BYTES = 100_000_000
"""The most that a cell sends from another node without being asked. The link to the notebook may be slow."""


def run_cell(
    shell: InteractiveShell,
    session: Session,
    cell: Cell,
    options: RemoteOptions,
    ranks: Ranks | None,
    *,
    is_repeat: bool,
) -> object:
    """Run the cell, assign its variables, and return its value. With `-b`, only start it.

    A cell that `is_repeat` runs again for a debugger, and returns no variables.
    """
    block = cell.input.is_blocking
    map_options = cached_cell.map_options(shell, options)
    resources = options.task_options if ranks is None else {}  # a workspace has its resources already
    task_options = TaskOptions.build({**resources, "name": cell.name, "cache": options.cache})
    has_default_cpus = ranks is None and "num_cpus" not in resources
    if block and has_default_cpus:
        task_options = task_options.updated({"_processes_on_node": 1})
    inputs = Inputs([None])
    identity = None
    if not is_repeat:
        content = content_hash(cell.input) + ascii(options.workspace).encode()
        identity = cell_identity(options.name, content, cell.input.variables)
        check_duplicates(session, identity, inputs, is_blocking=block)
    card = _new_card(cell)
    card.has_one_cpu = has_default_cpus and not block and session.backend.owns_workers
    card.shows_sentences = task_options.cache and not block
    received = frozenset(cell.input.variables).union(*(waiting.names for waiting in cell.input.waiting))
    if ranks is None:
        card.expected = card.expected or cell.code.binds | cell.code.targets.edited
        card.missing_map = MissingMap(cell.code.tree.body, options, shell.user_ns).notes
        work = _returning_work(shell, cell, options, map_options, is_repeat=is_repeat)
    else:
        work = cell.work(f"the cell {cell.name}", WorkspaceCell, map_options)
    spec = RunSpec(work, inputs, card.state.layout, task_options, map_options, identity=identity)
    with SlowStep() as slow_return:
        owner = CellOwner(session, card, options.timeout, ranks, slow_return, is_cached=task_options.cache)
        try:
            with showing_upload(session, card):
                run = MapRun(session, spec, owner.site(), card=card)
            # If this run fails, the value of an earlier run must not remain under this name.
            named_cells(shell.user_ns).pop(cell.name, None)
            waiting_table(shell.user_ns).remove_background(cell.name)
            run.run()
        except BaseException as error:  # an error of the kernel. `owner.failure` has the errors of the cell
            _end_early(owner, error)
            work.subject.variables.clear()  # the traceback keeps `work`
            if block:
                _receive(shell, cell, owner, error, is_repeat=is_repeat)
            raise
        finally:
            cell.input.variables.clear()  # the traceback of a failed cell keeps this frame
            del work, spec
        owner.print_cache_notes()
        if not block:
            _leave_in_background(shell, owner, received)
            return None
        card.print_unshown_advice()
        failure = owner.failure()
        value = _receive(shell, cell, owner, failure, is_repeat=is_repeat)
    if failure is not None:
        raise failure
    return value


def _end_early(owner: CellOwner, error: BaseException) -> None:
    state = owner.card.state
    if isinstance(error, Exception):
        state.fail(error)
    else:
        owner.explain_interrupt(error)
    state.end(Status.STOPPED)
    owner.card.freeze()


def _new_card(cell: Cell) -> CellCard:
    wanted = cell.input.wanted
    block = cell.input.is_blocking
    layout = Layout(
        cell.name,
        1,
        (),
        ("value", *wanted),
        expected=1,
        kind=PLAIN_CELL,
        is_background_cell=not block,
        first_line=cell.first_line,
        code=cell.input.source,
    )
    card = CellCard(MapState(layout, time.time(), keeps_stored=not block), uuid.uuid4().hex)
    card.expected = frozenset(wanted)
    if block:
        card.quiet_since = time.monotonic()
    return card


def _returning_work(
    shell: InteractiveShell, cell: Cell, options: RemoteOptions, map_options: MapOptions, *, is_repeat: bool
) -> Work:
    """Add the instructions for a `ReturningCell` to its input."""
    session = current()
    if map_options.block:
        cell.input.random_states = read_states()
        modules = (
            name
            for entry in cell.code.leading_imports
            for name in (entry.module, f"{entry.module}.{entry.member}")
        )
        cell.input.imported = [name for name in modules if name in sys.modules]
    cached = cache_rules = None
    if options.cache:
        cached = cached_cell.prepare(shell, cell.input, options.name)
        cache_rules = CacheRules(map_options.ignore.names, map_owner.cache_entry_limit(session))
    only = cell.input.wanted or None
    if is_repeat:
        only = ()
    free = arrival.free_memory()
    holders = holders_of_containers(cell.input.variables, shell.user_ns)
    if options.cache or not map_options.block:  # a holder may appear before the changes arrive
        holders = dict.fromkeys(holders)
    cell.input.rules = ReturnRules(
        cell.code.targets,
        only,
        node=node_of(session.client) if session.backend.has_nodes else NO_NODE,
        free_bytes=free,
        remote_bytes=min(free, REMOTE_BYTES),
        cache=cache_rules,
        only_shows_value=map_options.block and only is None and not options.cache and not options.name,
        holders=holders,
        has_gpu=devices.has_gpu(),
        uses_gpu=devices.uses_gpu(),
    )
    work = cell.work(f"the cell {cell.name}", ReturningCell, map_options)
    return dataclasses.replace(
        work, continues_generators=map_options.block and not is_repeat, cached_cell=cached
    )


def _leave_in_background(shell: InteractiveShell, owner: CellOwner, received: frozenset[str]) -> None:
    card = owner.card
    results = cast("CellResults[ObjectRef]", owner.take_results())  # only a blocking cell gets items
    cell = BackgroundCell(
        name=card.state.layout.name,
        run_id=card.id,
        state=card.state,
        results=results,
        release=owner.drop_results,
        on_removed=card.forget_variables,
        expected=card.expected,
    )
    cell.remember(shell.user_ns, received)
    named_cells(shell.user_ns)[cell.name] = results.value
    waiting_table(shell.user_ns).add_background(cell)


def _receive(
    shell: InteractiveShell, cell: Cell, owner: CellOwner, failure: BaseException | None, *, is_repeat: bool
) -> object:
    """Assign the variables of a blocking cell. Return its value, unless it has ended with a `failure`."""
    state = owner.card.state
    results = owner.take_results()
    try:
        returned = results and arrival.returned_by(state, results)
    except KeyboardInterrupt as interrupt:  # the link may be slow
        interrupt.add_note(arrival.LOST.format(cell=cell.name))
        raise
    if results is None or returned is None:
        if failure is not None and arrival.may_have_run(state):
            failure.add_note(arrival.LOST.format(cell=cell.name))
            waiting_table(shell.user_ns).note_failed(cell.name, cell.code.binds)
        return None
    if is_repeat:
        returned = Returned()
    variables, problem = arrival.receive(shell, cell.name, returned, results)
    if failure is not None:
        if problem is not None:
            failure.add_note(str(problem))
        return None
    if problem is not None:
        raise problem
    if returned.value_name in variables:
        return variables[returned.value_name]
    if returned.value_name and returned.value_name not in returned.names():  # the value of an earlier cell
        arrival.report_waiting(shell, returned.value_name)
    try:
        return arrival.load_result(results.value)
    except RustRayError as error:
        error.add_note(
            "The cell has finished, and has returned its variables. Only its last value is missing."
        )
        raise
