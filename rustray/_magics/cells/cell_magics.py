"""The cell magics `%%remote` and `%%actor`."""

from __future__ import annotations

import ast
import contextlib
import functools
import inspect
import re
import traceback
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from IPython.core.inputtransformer2 import TransformerManager
from IPython.core.magic import Magics, cell_magic, magics_class, output_can_be_silenced

from rustray._api import core
from rustray._api.actors import ActorHandle
from rustray._api.profile import profile
from rustray._base.errors import (
    ActorAlreadyExistsError,
    ActorDiedError,
    OptionError,
    SerializationError,
    TaskError,
)
from rustray._base.text.command_line import parse_line
from rustray._cells.cell_input import CellInput
from rustray._cells.code.cell_source import CellCode, defines_with_constants, read_cell, refusing_deep_code
from rustray._cells.code.scripts import with_script_variables
from rustray._cells.kernel import cell_inputs
from rustray._cells.kernel.arrival import fetch_needed
from rustray._cells.kernel.cell import Cell, cell_number
from rustray._cells.kernel.named_cells import MAX_NAMED_CELLS, named_cells
from rustray._cells.kernel.process_state import (
    note_mlflow_run,
    note_pyro_parameters,
    prepare_settings,
)
from rustray._cells.kernel.waiting import waiting_table
from rustray._cells.kernel.wanted import names_for_last_line, runs_unseen_code
from rustray._cells.options import (
    ACTOR,
    REMOTE,
    ActorCellOptions,
    RemoteOptions,
    check_combination,
    parse_remote,
    restore_braces,
)
from rustray._cells.workspaces.workspace import Prepared, prepare
from rustray._client.session import Session
from rustray._loops.compiler.locate import awaits_in_kernel, has_await
from rustray._loops.kernel.awaiting import run_to_end
from rustray._loops.kernel.map_run import run_loop_cell
from rustray._magics.cells.actor_edits import Arguments, edit_actor, edition_of
from rustray._magics.cells.old_actors import find_blocking_actor, is_running_actor, stop_old_actor
from rustray._magics.cells.plain_cell import run_cell
from rustray._magics.cells.setup_cell import run_setup_cell
from rustray._magics.commands.connect import notebook_session
from rustray._magics.commands.line_magic import documented, short_errors

if TYPE_CHECKING:
    from IPython.core.interactiveshell import InteractiveShell


def actor_magic(shell: InteractiveShell, options: ActorCellOptions, body: str) -> None:
    name = options.variable
    arguments = options.arguments
    code, number, _file = read_shell_cell(shell, body)
    is_valid = defines_with_constants(code.tree)
    if not is_valid or len(code.classes) != 1:
        content = f"{len(code.classes)} classes" if is_valid else "other statements"
        raise OptionError(
            "%%actor needs a cell with one class, its imports, its functions, and constants above the class. "
            f"This cell has {content}."
        )
    if options.get_if_exists and options.name is None:
        raise OptionError("%%actor --get-if-exists needs the name of the actor. Add --name NAME.")
    session = notebook_session()
    registered = options.name
    cell_inputs.fetch_for_kernel(shell, code.tree.body + ast.parse(f"{code.classes[0]}({arguments})").body)
    define(shell, code, number, {}, remote_names=code.classes)
    actor_class = shell.user_ns[code.classes[0]]
    edition = registered and edition_of(actor_class._cls, code.source, arguments, shell.user_ns)
    actor_class = actor_class.options(**options.actor_options, _variable=name, _edition=edition)
    was_used = is_running_actor(shell.user_ns.get(name), session) and shell.user_ns[name]._was_used
    old = None
    if not options.get_if_exists:  # before the arguments, which may call the old actor
        old = find_blocking_actor(session, shell.user_ns.get(name), name, actor_class._options)
    positional, by_name = shell.ev(f"(lambda *positional, **by_name: (positional, by_name))({arguments})")
    make_room = None
    if old is not None:
        make_room = functools.partial(stop_old_actor, old, name, registered, [*positional, *by_name.values()])
    try:
        handle = actor_class._create(positional, by_name, before_start=make_room)
        if handle._was_found:  # it may be busy for hours, so do not wait for it
            edit_actor(handle, actor_class, shell.user_ns, Arguments(arguments, positional, by_name))
        else:
            core.get(handle.__ray_ready__.remote())
            handle.__dict__["_was_used"] = False
            session.actors.cell_options[handle._channel.key] = actor_class._options
    except KeyboardInterrupt as interrupt:
        # IPython keeps the frames of the traceback, and a handle in one of them would keep the actor alive.
        handle = None
        traceback.clear_frames(interrupt.__traceback__)
        raise
    except ActorAlreadyExistsError:
        raise ActorAlreadyExistsError(
            f"An actor named {registered!r} is already running. To give it this code, add --get-if-exists. "
            f"To replace it, run rustray.kill(rustray.get_actor({registered!r})), then run this cell again."
        ) from None
    except ActorDiedError as error:
        if isinstance(error.__cause__, TaskError):  # the constructor failed: show the user's own error
            if old is None and is_running_actor(shell.user_ns.get(name), session):
                error.__cause__.add_note(
                    f"The old actor in `{name}` still runs, with its old code. If it holds a file, a port or a device "
                    f"that the new one needs, run rustray.kill({name}), then run this cell again."
                )
            raise error.__cause__ from None
        raise
    # A handle from --get-if-exists does not keep the actor alive, so it must not replace the creator's handle.
    earlier = shell.user_ns.get(name)
    is_same_actor = isinstance(earlier, ActorHandle) and earlier == handle and earlier._session is session
    if not is_same_actor:
        shell.user_ns[name] = handle
    if was_used and not options.get_if_exists:
        option = "--get-if-exists" if registered else f"--name {name} --get-if-exists"
        print(
            f"rustray: `{name}` is a new actor. With {option}, an actor keeps its state when you edit its code."
        )


OF_WORKSPACE = "num_cpus", "num_gpus", "memory", "resources"
_MAY_AWAIT = re.compile("await|async")
_HAS_MAP = re.compile(r"--map\b")
_NAMES_LOOP = re.compile(r"--map[\s=]+[^\s-]")
_TIMED = re.compile(r"(\s*)%%time[ \t]*(?=\n)")


def remote_cell_magic(shell: InteractiveShell, options: RemoteOptions, body: str) -> object:
    """Run `%%remote` on a cell. Return the value to show."""
    if not body.strip():
        return None
    code, number, file = _read(shell, options, body)
    if options.setup:
        run_setup_cell(shell, code, number, options)
        return None
    check_combination(options, code)
    if code.only_defines and options.workspace is None:
        # A default argument or a decorator may read a variable.
        fetch_needed(shell, waiting_table(shell.user_ns).needed_by(code.tree.body))
        define(shell, code, number, options.task_options, remote_names=code.made)
        return None
    if options.is_loop and awaits_in_kernel(code.tree.body, options.loop_names):
        raise OptionError(
            "%%remote --map: this cell has `await` or `async` outside of its loop, but other code has called the "
            "magic, and cannot await it. Move these lines to another cell."
        )
    with _profiling(options):
        return _run(shell, options, body, code, number, file)


def _profiling(options: RemoteOptions) -> contextlib.AbstractContextManager[object]:
    if not options.profile:
        return contextlib.nullcontext()
    notebook_session()
    return profile()


def _read(shell: InteractiveShell, options: RemoteOptions, body: str) -> tuple[CellCode, int, str]:
    code, number, file = read_shell_cell(shell, body)
    if options.workspace is None and not (options.setup or options.is_loop):
        code = with_script_variables(shell, code)
    return code, number, file


async def _run_loop(
    shell: InteractiveShell, options: RemoteOptions, code: CellCode, number: int, file: str
) -> object:
    name = _run_name(shell, options, number)
    return await run_loop_cell(shell, notebook_session(), code, options, name=name, file=file)


def _run(
    shell: InteractiveShell,
    options: RemoteOptions,
    body: str,
    code: CellCode,
    number: int,
    file: str,
    *,
    is_repeat: bool = False,
) -> object:
    """Send a cell to the cluster, as a map, to a workspace, or as a plain cell. For a repeat, see `_repeat`."""
    if options.is_loop:
        return run_to_end(_run_loop(shell, options, code, number, file))
    repeat = functools.partial(_repeat, shell, options.for_debugger(), body)
    prepared = ranks = None
    own: Collection[str] = ()
    if options.workspace is not None:
        prepared = _prepare_workspace(options.workspace, options)
        own = prepared.own
        ranks = prepared.ranks
    cell = _new_cell(shell, options, code, number, file, own=own)
    session = notebook_session()
    prepare_settings(shell, code, is_workspace=prepared is not None)
    note_mlflow_run(code, shell.user_ns)
    if prepared is None:
        note_pyro_parameters(code, shell.user_ns, cell.name)
        cell_inputs.for_plain_cell(shell, code, cell.input)
    else:
        cell_inputs.for_workspace(shell, code, cell.input, prepared)
    _keep_repeat(session, cell.name, repeat)
    with _sending_to(prepared):
        value = run_cell(shell, session, cell, options, ranks, is_repeat=is_repeat)
    table = waiting_table(shell.user_ns)
    if ranks is not None:
        # The workspace now has newer values than its earlier background cells.
        table.note_edited(code.binds.intersection(table.workspaces).difference(options.wanted))
        table.workspaces |= dict.fromkeys([*code.binds, *options.wanted], ranks.workspace)
        if ranks.gives_lists and type(value) is list and all(of_rank is None for of_rank in value):
            value = None
    elif options.wanted:
        table.note_dropped(cell.name, code.binds.difference(options.wanted))
    if options.name is not None and cell.input.is_blocking:
        named_cells(shell.user_ns)[cell.name] = value
    return value


def _new_cell(
    shell: InteractiveShell,
    options: RemoteOptions,
    code: CellCode,
    number: int,
    file: str,
    *,
    own: Collection[str],
) -> Cell:
    """Name the run, and check `-o`. `own` are the variables of the workspace."""
    wanted = options.wanted
    from_value = names_for_last_line(wanted, code, shell.user_ns, own=own, is_map=False)
    cell_input = CellInput(
        code.source_with_value if from_value else code.source,
        file,
        wanted,
        is_blocking=not options.background,
        space=shell.user_ns,
        from_value=from_value,
        existing_wins=runs_unseen_code(code),
    )
    return Cell(code, _run_name(shell, options, number), cell_input)


def _keep_repeat(session: Session, name: str, repeat: Callable[[], None]) -> None:
    """Remember how a debugger can run a cell again. Only the newest cells are kept."""
    session.cell_repeats.pop(name, None)
    session.cell_repeats[name] = repeat
    if len(session.cell_repeats) > MAX_NAMED_CELLS:
        del session.cell_repeats[next(iter(session.cell_repeats))]


def _run_name(shell: InteractiveShell, options: RemoteOptions, number: int) -> str:
    if options.name is not None:
        return options.name
    if options.wanted and options.is_loop:
        return options.wanted[0]
    # A run replaces the background cell of its name. But cell numbers repeat after a restart, and in a loop.
    table = waiting_table(shell.user_ns)
    taken = {cell.name for cell in table.background()} | {
        state.layout.name for state in table.replays.waiting()
    }
    name = f"cell_{number}"
    count = 1
    while name in taken:
        count += 1
        name = f"cell_{number}_{count}"
    return name


def _prepare_workspace(name: str, options: RemoteOptions) -> Prepared:
    """Start or find the workspace of a cell."""
    notebook_session()
    given = {option: options.task_options.get(option) for option in OF_WORKSPACE}
    prepared = prepare(name, {"ranks": options.ranks, **given})
    if prepared.is_new:
        print(f"rustray: Started the workspace {name!r}. To free its resources: %rustray close {name}")
    return prepared


@contextlib.contextmanager
def _sending_to(prepared: Prepared | None) -> Iterator[None]:
    """If a variable of the notebook cannot be sent, add the way out: create it where it is used."""
    try:
        with contextlib.nullcontext() if prepared is None else prepared.ranks.receiving():
            yield
    except SerializationError as error:
        if isinstance(error, TaskError) or not error._variable:
            raise
        # A new import would lose the notebook's settings, so this error already advises a setup cell.
        if error.library:
            raise
        if prepared is None:
            error.add_note(
                f"Create `{error._variable}` in the cell that uses it, or in a workspace: %%remote -w NAME"
            )
        else:
            error.add_note(
                f"Run the line that creates `{error._variable}` with %%remote -w {prepared.ranks.workspace}"
            )
        raise


def _repeat(shell: InteractiveShell, options: RemoteOptions, body: str, _element: object = None) -> None:
    """Run a cell without `--map` again for a debugger. The notebook's variables stay as they are."""
    _run(shell, options, body, *_read(shell, options, body), is_repeat=True)


def read_shell_cell(shell: InteractiveShell, body: str) -> tuple[CellCode, int, str]:
    """Return the code of the running cell, its number, and its file name in tracebacks."""
    # Line numbers must match the notebook. The magic has one line, and IPython removes the empty lines after it.
    empty_lines = body.removesuffix(body.lstrip()).count("\n")
    source = "\n" * (1 + empty_lines) + shell.transform_cell(body)
    number = cell_number(shell)
    file = f"Cell In[{number}]"
    return read_cell(source, file), number, file


# -- a cell of definitions ---------------------------------------------------------------------------------


def define(
    shell: InteractiveShell,
    code: CellCode,
    number: int,
    options: Mapping[str, Any],
    *,
    remote_names: tuple[str, ...],
) -> None:
    """Execute a cell of definitions, and make the functions and classes in `remote_names` remote."""
    space = shell.user_ns
    # With IPython's own file name for the cell, `inspect` finds the source. The source is sent with the code.
    file = shell.compile.cache(code.source, number)
    exec(compile(code.source, file, "exec", dont_inherit=True), space)
    for name in remote_names:
        made = space[name]
        if inspect.isclass(made) and issubclass(made, BaseException):
            continue
        if inspect.isclass(made) or inspect.isroutine(made):
            own_options = dict(options)
            if inspect.isclass(made) and "max_retries" in options:
                own_options["max_task_retries"] = own_options.pop("max_retries")
            space[name] = core.remote(**own_options)(made) if own_options else core.remote(made)


def awaiting_loop_cell(lines: list[str]) -> list[str]:
    """Let IPython await a cell with `await` around its loop. This input transformer gets the call of the magic."""
    source = "".join(lines)
    if not (source.startswith("get_ipython().run_cell_magic('remote',") and _MAY_AWAIT.search(source)):
        return lines
    with contextlib.suppress(SyntaxError, ValueError):  # the magic reports it
        match ast.parse(source).body:
            case [ast.Expr(ast.Call(args=[_, ast.Constant(str(line)), ast.Constant(str(cell))]))]:
                statements = ast.parse(TransformerManager().transform_cell(cell)).body
                # Only the magic can expand its line. A named loop may not be the first one, so any `await` counts.
                awaits = has_await if _NAMES_LOOP.search(line) else awaits_in_kernel
                if _HAS_MAP.search(line) and awaits(statements):
                    magics = f"get_ipython().magics_manager.registry[{CellMagics.__name__!r}]"
                    return [f"await {magics}.await_remote({line!r}, {cell!r})\n"]
    return lines


@magics_class
class CellMagics(Magics):
    shell: InteractiveShell

    @output_can_be_silenced  # by a ";" at the end
    @cell_magic
    @documented(REMOTE)
    def remote(self, line: str, cell: str) -> object:
        with short_errors(), refusing_deep_code():
            options = parse_remote(restore_braces(line))
            if options is None:
                return None
            if not (options.is_loop and (timed := _TIMED.match(cell))):
                return remote_cell_magic(self.shell, options, cell)
        # The user has put our line above a cell that begins with `%%time`, which would hide the loop in a string.
        body = timed[1] + cell[timed.end() :]
        return self.shell.run_cell_magic(
            "time", "", f"get_ipython().run_cell_magic('remote', {line!r}, {body!r})"
        )

    async def await_remote(self, line: str, cell: str) -> object:
        """Run `%%remote --map` in the kernel's event loop. `awaiting_loop_cell` writes the call of this method."""
        shell = self.shell
        with short_errors(), refusing_deep_code():
            parsed = parse_line(REMOTE, restore_braces(shell.var_expand(line, depth=1)))
            if parsed is None:
                return None
            options = RemoteOptions.from_parsed(parsed)
            if options.setup or not options.is_loop:
                return remote_cell_magic(shell, options, cell)
            code, number, file = _read(shell, options, cell)
            check_combination(options, code)
            with _profiling(options):
                value = await _run_loop(shell, options, code, number, file)
        return value if code.semicolon is None else None

    @cell_magic
    @documented(ACTOR)
    def actor(self, line: str, cell: str) -> None:
        with short_errors():
            options = parse_line(ACTOR, restore_braces(line))
            if options is not None:
                actor_magic(self.shell, ActorCellOptions.from_parsed(options), cell)
