"""`%%remote --map`: runs a cell as the elements of a map."""

from __future__ import annotations

import ast
import functools
import itertools
from argparse import ArgumentTypeError
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple, TypedDict

from rustray.api.debug import cell_repeats
from rustray.client.session import Session
from rustray.errors import OptionError
from rustray.maps.inputs import Inputs, combinations
from rustray.maps.records import Layout
from rustray.maps.results import MapResults
from rustray.maps.run import MapRun, Work
from rustray.maps.sent_variables import PickledValue
from rustray.model import option_checks as check
from rustray.model.options import TaskOptions
from rustray.notebook.cell_run import named_cells
from rustray.notebook.cell_source import CellCode, read_cell
from rustray.notebook.cell_task import content_hash
from rustray.notebook.map_owner import keeper, start_in_server
from rustray.notebook.worker_cell import GLOBALS_NAME, MappedCell, cell_tree, compiled
from rustray.text.command_line import Parser

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell

MAP_OPTIONS = {
    "cache": "--cache",
    "resume": "--resume",
    "keeps_errors": "--keep-errors",
    "seed": "--seed",
    "max_concurrency": "--concurrency",
}
"""The options that need `--map`."""


def add_map_options(parser: Parser) -> None:
    parser.add_argument(
        "--map",
        dest="loops",
        type=map_clause,
        action="append",
        metavar="'x in xs'",
        help="run the cell for each x in parallel; a second --map runs it for all combinations",
    )
    parser.add_argument(
        "--cache", action="store_true", help="compute only the elements that are not saved on disk"
    )
    parser.add_argument(
        "--resume", action="store_true", help="keep the values of the last failed or stopped run"
    )
    parser.add_argument(
        "--keep-errors", dest="keeps_errors", action="store_true", help="raise no error if elements fail"
    )
    parser.add_argument(
        "--seed", type=int, metavar="N", help="seed the global random generators for each element"
    )
    parser.add_argument(
        "--concurrency",
        dest="max_concurrency",
        type=int,
        metavar="N",
        help="how many elements run at the same time",
    )


class CellOptions(TypedDict, total=False):
    """The options that the line of a cell magic has given. All other keys are options of tasks or actors."""

    variable: str
    arguments: str
    name: str
    wanted: list[list[str]]
    background: bool
    timeout: float
    loops: list[MapClause]
    resume: bool
    keeps_errors: bool
    seed: int
    profile: bool
    only: tuple[object, ...]  # not an option of the line: the input of a map that runs again for a debugger
    cache: bool


@dataclass(frozen=True)
class MapClause:
    """The loop of `--map`. `names` are the variables that the target binds."""

    target: str
    names: tuple[str, ...]
    iterable: str


def map_clause(text: str) -> MapClause:
    """Parse "x in xs" or "a, b in pairs". Raises ArgumentTypeError for any other text."""
    refused = ArgumentTypeError(f"{text!r} is not a loop. Write a loop in quotes, such as --map 'x in xs'")
    try:
        tree = ast.parse(f"[0 for {text}\n]", mode="eval").body
    except SyntaxError:
        raise refused from None
    if not isinstance(tree, ast.ListComp) or len(tree.generators) != 1:
        raise refused
    loop = tree.generators[0]
    bound = [node for node in ast.walk(loop.target) if isinstance(node, ast.Name)]
    is_plain = all(
        isinstance(node, ast.Name | ast.Tuple | ast.List | ast.Starred | ast.Store)
        for node in ast.walk(loop.target)
    )
    if loop.ifs or loop.is_async or not is_plain:
        raise refused
    return MapClause(ast.unparse(loop.target), tuple(name.id for name in bound), ast.unparse(loop.iter))


class MappedSource(NamedTuple):
    """A cell with the `variables` that it reads. `settings` are those of libraries."""

    code: CellCode
    file: str
    wanted: tuple[str, ...]
    name: str
    variables: Mapping[str, object]
    settings: PickledValue | None
    own: frozenset[str]
    """The variables that each element assigns for itself."""


def _check_independent(loops: list[MapClause]) -> None:
    """A later loop would read the notebook's variable, and not the variable of an earlier loop."""
    for outer, inner in itertools.combinations(loops, 2):
        if used := [name for name in read_cell(inner.iterable, "--map").reads if name in outer.names]:
            raise OptionError(
                f"%%remote: a second --map cannot use `{used[0]}` of an earlier --map. Make a list of all pairs, and "
                f"write --map '{outer.target}, {inner.target} in pairs'."
            )


def run_map(shell: InteractiveShell, session: Session, cell: MappedSource, given: CellOptions) -> object:
    """Run the map, assign the variables of `-o`, and return the value of the cell."""
    options, source, wanted, name = given.copy(), cell.code.source, cell.wanted, cell.name
    loops = options.pop("loops")
    block, resume = not options.pop("background", False), options.pop("resume", False)
    seed, keeps_errors = options.pop("seed", None), options.pop("keeps_errors", False)
    only = options.pop("only", ())
    if seed is not None:
        check.count(least=0)("--seed", seed)
    task_options = TaskOptions.build(options)
    _check_independent(loops)
    iterables: list[Iterable[object]] = [only] if only else [shell.ev(loop.iterable) for loop in loops]
    inputs = Inputs(iterables[0] if len(iterables) == 1 else combinations(iterables))
    target = ", ".join(loop.target for loop in loops)
    columns = [loop.target for loop in loops] if len(loops) > 1 else loops[0].names
    outputs = wanted[0] if wanted and wanted[0] not in cell.code.binds else "value", *wanted
    layout = Layout(
        name, inputs.total, tuple(columns), outputs, cell.code.may_skip, keeps_errors, inputs.expected
    )
    # The number of a cell changes with each run.
    is_named = "name" in given or wanted
    work = Work(
        name if is_named else " ".join(f"{loop.target} in {loop.iterable}" for loop in loops),
        ast.unparse(cell_tree(source, cell.file, target)),
        {f"`{variable}`": value for variable, value in cell.variables.items() if variable != GLOBALS_NAME}
        | {"-o": " ".join(("-o", *wanted))},
        cell.variables,
        functools.partial(MappedCell, source, cell.file, wanted, target, cell.own),
        content_hash(source, wanted, target),
        {} if cell.settings is None else cell.settings.open(),
        cell=compiled(source, cell.file, target),
    )
    named_cells(shell.user_ns).pop(name, None)
    run = MapRun(
        session,
        start_in_server,
        work,
        inputs,
        layout,
        task_options,
        resume=resume,
        seed=seed,
        block=block,
        keep=keeper(session),
    )
    has_value = cell.code.has_value
    del cell, work, inputs, iterables  # the traceback of a failed cell keeps this frame
    state = run.state

    def results_of(column: int) -> MapResults[Any]:
        results = MapResults[Any](state, column)
        return results._as_list() if block else results

    state.repeat = cell_repeats.pop(name)
    try:
        run.run()
    finally:
        results = results_of(0)
        if "name" in given or not (block and state.is_success):
            named_cells(shell.user_ns)[name] = results
        # A run without any value does not replace the results of an earlier run.
        for column, variable in enumerate(
            wanted if state.done or state.is_success or keeps_errors or not block else (), 1
        ):
            shell.user_ns[variable] = results_of(column)
    if block:
        results.wait()
    is_shown = block and has_value and (not results or any(value is not None for value in results))
    if not is_shown:  # the card is enough
        results = results_of(0)
        vars(results)["_ipython_display_"] = lambda: None
    return results
