"""The cell magics `%%remote` and `%%actor`."""

from __future__ import annotations

import argparse
import contextlib
import functools
import inspect
import traceback
from argparse import ArgumentTypeError
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, cast

from IPython.core import magic
from IPython.core.magic import Magics, cell_magic, magics_class

from rustray._base.errors import ActorAlreadyExistsError, ActorDiedError, OptionError, TaskError
from rustray._base.model.option_checks import suggestion, time_span, unknown_name
from rustray._base.text.command_line import Parser, parse_line
from rustray._runtime.api import core
from rustray._runtime.api.profile import profile
from rustray._runtime.workspaces.workspace import Prepared, prepare
from rustray._ui.notebook import cell_inputs
from rustray._ui.notebook.carried_variables import element_variables
from rustray._ui.notebook.cell_source import CellCode, definitions, read_cell
from rustray._ui.notebook.connect import notebook_session
from rustray._ui.notebook.line_magic import documented, short_errors
from rustray._ui.notebook.map_cell import (
    MAP_OPTIONS,
    Cell,
    CellOptions,
    add_map_options,
    run_map,
)
from rustray._ui.notebook.named_cells import named_cells
from rustray._ui.notebook.plain_cell import run_cell
from rustray._ui.notebook.setup_cell import run_setup_cell
from rustray._ui.notebook.variables.left_behind import left_behind

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell


def add_task_options(parser: Parser) -> None:
    """Add the options that tasks and actors have in common."""
    parser.add_argument("--num-cpus", type=float, metavar="N", help="CPUs that are reserved for each task")
    parser.add_argument("--num-gpus", type=float, metavar="N", help="GPUs that are reserved for each task")
    parser.add_argument("--memory", metavar="SIZE", help="memory that is reserved for each task, such as 8GB")
    parser.add_argument(
        "--resources", type=amounts, metavar="NAME=AMOUNT,...", help="custom resources, for example disk=1"
    )
    parser.add_argument(
        "--priority", type=int, metavar="N", help="from -10 to 10; higher priorities run first"
    )


def variable(text: str) -> str:
    if not text.isidentifier():
        raise ArgumentTypeError(f"{text!r} is not the name of a variable")
    return text


def variables(text: str) -> list[str]:
    """Convert "a,b" to ["a", "b"]. A comma at the end is allowed, because "a, b" is two words."""
    return [variable(name) for name in text.strip(",").split(",")]


def amounts(text: str) -> dict[str, float]:
    """Convert "disk=1,licence=0.5" to {"disk": 1.0, "licence": 0.5}."""
    resources = {}
    for part in text.split(","):
        name, _equals, amount = part.partition("=")
        try:
            resources[name.strip()] = float(amount)
        except ValueError:
            resources[""] = 0.0
    if "" in resources:
        raise ArgumentTypeError(f"{text!r} is not of the form NAME=AMOUNT,NAME=AMOUNT")
    return resources


def seconds(text: str) -> float:
    """Convert a time such as "90", "10m" or "2h" to seconds."""
    try:
        value = float(text)
    except ValueError:
        value = 0.0
        with contextlib.suppress(OptionError):
            value = time_span("--timeout", text)
    if not 0 < value < float("inf"):
        raise ArgumentTypeError(f"{text!r} is not a positive number of seconds, or a time such as 10m or 2h")
    return value


ACTOR = Parser(
    "%%actor",
    argument_default=argparse.SUPPRESS,
    description="""Create an actor from the class in this cell, and assign its handle to a variable.

The cell contains one class, and the imports and functions that the class needs. If the variable already holds an
actor, that actor is replaced when the new actor is ready.""",
)
ACTOR.add_argument("variable", type=variable, metavar="VARIABLE", help="the variable for the actor's handle")
ACTOR.add_argument(
    "--args",
    dest="arguments",
    metavar="'ARGUMENTS'",
    help="arguments of the constructor: --args 'start, step=2'",
)
ACTOR.add_argument("--name", metavar="NAME", help="the name for rustray.get_actor(NAME)")
ACTOR.add_argument(
    "--get-if-exists",
    action="store_true",
    help="if an actor with this name is running, use that actor instead of a new one",
)
ACTOR.add_argument(
    "--detached",
    dest="lifetime",
    action="store_const",
    const="detached",
    help="keep the actor when the kernel stops or restarts",
)
ACTOR.add_argument(
    "--restarts",
    dest="max_restarts",
    type=int,
    metavar="N",
    help="restart the actor up to N times if it dies",
)
ACTOR.add_argument(
    "--retries",
    dest="max_task_retries",
    type=int,
    metavar="N",
    help="retry a call up to N times if the actor dies during the call",
)
ACTOR.add_argument(
    "--concurrency", dest="max_concurrency", type=int, metavar="N", help="how many calls run at the same time"
)
add_task_options(ACTOR)


def actor_magic(shell: InteractiveShell, options: CellOptions, body: str) -> object:
    name = options.pop("variable")
    arguments = options.pop("arguments", "")
    code, number, _file = read_shell_cell(shell, body)
    if not code.only_defines or len(code.classes) != 1:
        content = f"{len(code.classes)} classes" if code.only_defines else "other statements"
        raise OptionError(
            f"%%actor needs a cell with one class, its imports and its functions. This cell has {content}."
        )
    if "get_if_exists" in options and "name" not in options:
        raise OptionError("%%actor --get-if-exists needs the name of the actor. Add --name NAME.")
    notebook_session()
    define(shell, code, number, {})
    positional, by_name = shell.ev(f"(lambda *positional, **by_name: (positional, by_name))({arguments})")
    actor_class = shell.user_ns[code.classes[0]]
    try:
        handle = actor_class.options(**options).remote(*positional, **by_name)
        core.get(handle.__ray_ready__.remote())
    except KeyboardInterrupt as interrupt:
        # IPython keeps the frames of the traceback, and a handle in one of them would keep the actor alive.
        handle = None
        traceback.clear_frames(interrupt.__traceback__)
        raise
    except ActorAlreadyExistsError:
        registered = options["name"]
        raise ActorAlreadyExistsError(
            f"An actor named {registered!r} is already running. To use it, add --get-if-exists. To replace it, run "
            f"rustray.kill(rustray.get_actor({registered!r})), then run this cell again."
        ) from None
    except ActorDiedError as error:
        if isinstance(error.__cause__, TaskError):  # the constructor failed: show the user's own error
            raise error.__cause__ from None
        raise
    shell.user_ns[name] = handle
    return handle


REMOTE = Parser(
    "%%remote",
    argument_default=argparse.SUPPRESS,
    description="""Run this cell on the cluster.

The cell gets copies of the notebook variables that it reads. Its output appears here, and its last expression is the
value of the cell. The variables that it assigns come back to the notebook. If a value stays on the cluster, a message
names it, and %rustray get NAME fetches it.

If the cell contains only imports, functions and classes, it runs in the notebook. Its functions become remote
functions, and its classes become actor classes. Call them with .remote().""",
)
REMOTE.add_argument(
    "-o",
    dest="wanted",
    type=variables,
    nargs="+",
    action="extend",
    metavar="VARIABLE",
    help="return only these variables; a variable that the cell does not use gets the cell's value",
)
REMOTE.add_argument(
    "-b",
    "--no-block",
    dest="background",
    action="store_true",
    help="do not wait: the value of the cell and the variables of -o are refs",
)
REMOTE.add_argument(
    "-w",
    "--workspace",
    metavar="NAME",
    help="run in this workspace, which keeps its variables for later cells",
)
REMOTE.add_argument(
    "--ranks", type=int, metavar="N", help="with -w: run in N processes, which get the variables of torchrun"
)
REMOTE.add_argument(
    "--setup",
    action="store_true",
    help="run here now, and in each worker: for imports and settings of libraries",
)
add_map_options(REMOTE)
REMOTE.add_argument(
    "--name",
    metavar="NAME",
    help="the name of the cell in messages; its value is also in rustray_cells['NAME']",
)
REMOTE.add_argument(
    "--timeout",
    type=seconds,
    metavar="TIME",
    help="stop the cell after this time, such as 90 or 10m; with --map, the limit of each element",
)
REMOTE.add_argument(
    "--retries",
    dest="max_retries",
    type=int,
    metavar="N",
    help="run the cell again, up to N times, if its worker dies (default 3)",
)
REMOTE.add_argument(
    "--profile", action="store_true", help="show a flame graph, and the lines that took most time"
)
add_task_options(REMOTE)

ONLY_RUNNING = {
    "wanted": "-o",
    "name": "--name",
    "background": "-b",
    "loops": "--map",
    "timeout": "--timeout",
    "profile": "--profile",
}
"""Options that have no meaning for a cell of definitions."""
NOT_IN_WORKSPACE = {
    "loops": "--map",
    "cache": "--cache",
    "max_retries": "--retries",
    "priority": "--priority",
}
OF_WORKSPACE = "ranks", "num_cpus", "num_gpus", "memory", "resources"


def remote_cell_magic(shell: InteractiveShell, options: CellOptions, body: str) -> object:
    """Run `%%remote` on a cell. Return the value to show."""
    if not body.strip():
        return None
    loops = options.get("loops", [])
    code, number, file = read_shell_cell(shell, body, tuple(name for loop in loops for name in loop.names))
    if "setup" in options:
        run_setup_cell(shell, code, number, options)
        return None
    workspace = options.get("workspace")
    if "ranks" in options and workspace is None:
        raise OptionError("%%remote: --ranks needs a workspace. Add -w NAME.")
    for option, flag in NOT_IN_WORKSPACE.items():
        if option in options and workspace is not None:
            raise OptionError(f"%%remote: {flag} cannot be combined with -w. Remove one of them.")
    for option, flag in MAP_OPTIONS.items():
        if option in options and not loops:
            raise OptionError(f"%%remote: {flag} needs --map.")
    if code.only_defines and workspace is None:
        for option, flag in ONLY_RUNNING.items():
            if option in options:
                raise OptionError(
                    f"%%remote: {flag} needs a cell that runs something. This cell contains only definitions."
                )
        define(shell, code, number, options)
        return None
    if options.pop("profile", False):
        if options.get("background"):
            raise OptionError("%%remote: --profile shows its result at the end of the cell. Remove -b.")
        notebook_session()
        with profile():
            return remote_cell_magic(shell, options, body)
    wanted = tuple(name for word in options.pop("wanted", ()) for name in word)
    prepared = None if workspace is None else _prepare_workspace(options)
    for name in wanted:
        if name not in {*code.binds, *code.reads, *(prepared.own if prepared else ())}:
            if code.has_value and (loops or not suggestion(name, code.binds)):
                continue  # it gets the value of the cell
            if not code.binds:
                raise OptionError(f"%%remote -o {name}: this cell assigns no variables and has no value.")
            raise unknown_name("variable that this cell assigns", name, code.binds)
    name = options.get("name", wanted[0] if loops and wanted else f"cell_{number}")
    repeat = functools.partial(_repeat, shell, options.copy(), body)
    options.pop("workspace", None)
    is_repeat = options.pop("is_repeat", False)
    returns_variables = not (wanted or loops or prepared or options.get("background") or is_repeat)
    session = notebook_session()
    if loops:
        own = element_variables(code.source, {name for loop in loops for name in loop.names})
        cell = Cell(code, file, wanted, name, cell_inputs.for_map(shell, code, own))
        value = run_map(shell, session, cell, options, own, repeat)
    else:
        if prepared:
            cell = Cell(code, file, wanted, name, cell_inputs.for_workspace(shell, code, prepared))
        else:
            cell = Cell(code, file, wanted, name, cell_inputs.for_plain_cell(shell, code), returns_variables)
        session.cell_repeats[name] = repeat
        value = run_cell(shell, session, cell, options.copy(), prepared.ranks if prepared else None)
    if prepared and prepared.ranks.gives_lists and type(value) is list and all(one is None for one in value):
        value = None
    table = left_behind(shell.user_ns)
    table.forget(wanted)
    if workspace is not None:
        table.workspaces |= dict.fromkeys([*code.binds, *wanted], workspace)
    elif not returns_variables:
        table.note_dropped(name, code.binds.difference(wanted))
    if "name" in options and not (loops or options.get("background")):
        named_cells(shell.user_ns)[name] = value
    return value


def _prepare_workspace(options: CellOptions) -> Prepared:
    """Start or find the workspace of a cell, and remove the workspace's options from `options`."""
    notebook_session()
    name = options["workspace"]
    given = {option: cast(dict[str, object], options).pop(option, None) for option in OF_WORKSPACE}
    prepared = prepare(name, given)
    if prepared.is_new:
        print(f"rustray: Started the workspace {name!r}. To free its resources: %rustray close {name}")
    return prepared


def _repeat(shell: InteractiveShell, options: CellOptions, body: str, *only: object) -> None:
    """Run a cell, or one element of its map, again for a debugger. The notebook's variables stay as they are."""
    dropped = "name", "background", "cache", "resume", "depends_on", "keeps_errors"
    rest = cast(CellOptions, {option: value for option, value in options.items() if option not in dropped})
    rest["is_repeat"] = True
    if only:
        rest["only"] = only
    remote_cell_magic(shell, rest, body)


def read_shell_cell(
    shell: InteractiveShell, body: str, bound: tuple[str, ...] = ()
) -> tuple[CellCode, int, str]:
    """Return the code of the running cell, its number, and its file name in tracebacks.

    `bound` are variables that are assigned before the cell runs.
    """
    # The empty first line replaces the line of the magic, so that line numbers match the notebook.
    source = "\n" + shell.transform_cell(body)
    # Depending on the version of IPython, shell.execution_count is the number of this cell or of the next one.
    assert shell.history_manager is not None
    number = len(shell.history_manager.input_hist_parsed) - 1
    file = f"Cell In[{number}]"
    return read_cell(source, file, bound), number, file


# -- a cell of definitions ---------------------------------------------------------------------------------


def define(shell: InteractiveShell, code: CellCode, number: int, options: Mapping[str, Any]) -> None:
    """Execute a cell of definitions, and make its functions and classes remote."""
    space = shell.user_ns
    # With IPython's own file name for the cell, `inspect` finds the source. The source is sent with the code.
    file = shell.compile.cache(code.source, number)
    exec(definitions(code.source, file), space)
    for name in code.made:
        made = space[name]
        if inspect.isclass(made) and issubclass(made, BaseException):
            continue
        if inspect.isclass(made) or inspect.isroutine(made):
            own_options = dict(options)
            if inspect.isclass(made) and "max_retries" in options:
                own_options["max_task_retries"] = own_options.pop("max_retries")
            space[name] = core.remote(**own_options)(made) if own_options else core.remote(made)


@magics_class
class CellMagics(Magics):
    shell: InteractiveShell

    # A ";" at the end hides the value. IPython 7 lacks this decorator, so there it hides only the value of the code.
    @getattr(magic, "output_can_be_silenced", lambda method: method)  # type: ignore[untyped-decorator]
    @cell_magic
    @documented(REMOTE)
    def remote(self, line: str, cell: str) -> object:
        with short_errors():
            options = parse_line(REMOTE, line)
            return (
                None if options is None else remote_cell_magic(self.shell, cast(CellOptions, options), cell)
            )

    @cell_magic
    @documented(ACTOR)
    def actor(self, line: str, cell: str) -> object:
        with short_errors():
            options = parse_line(ACTOR, line)
            return None if options is None else actor_magic(self.shell, cast(CellOptions, options), cell)
