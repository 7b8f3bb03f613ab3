"""Notices which of the notebook's lines that look like a setting really run.

`sys.monitoring` reports one instruction of each such line, and the frame gives its variables. The code itself stays as
it is, so snapshots and the cache see no difference. A line that proves to be no setting is not reported again.
"""

import ast
import contextlib
import functools
import inspect
import linecache
import re
import sys
import warnings
import weakref
from collections import ChainMap
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from opcode import opmap
from types import CodeType, FrameType, FunctionType
from typing import Any

from rustray._base import patches
from rustray._cells.code.assigned_names import all_nodes, stored_names
from rustray._cells.code.library_settings import Setting, recorded
from rustray._cells.code.setting_sites import IN_MODULE, ImportedNames, Site, called_names, find_sites
from rustray._cells.code.uses import magic_statements
from rustray._client import process_context, setup_steps
from rustray._pickling import modules

_EVENT = sys.monitoring.events.INSTRUCTION
_TOOL_IDS = 3, 4, 5, 2, 1, 0
"""Python suggests no use for the first two."""
_CALLS = re.escape(bytes(opmap[name] for name in ("CALL", "CALL_KW", "CALL_FUNCTION_EX")))
_STORES = re.escape(bytes(opmap[name] for name in ("STORE_ATTR", "STORE_SUBSCR", "STORE_SLICE")))
_EFFECTS = re.compile(b"(?P<call>[%b]\\0*)|[%b]" % (_CALLS, _STORES))
"""Finds these operations in bytecode without its arguments. The zeros after a call are its inline cache."""
_UNTIL_RESET = "__rustray_settings__"
"""`%reset` removes this variable, and so shows that the guesses about the earlier cells have ended."""

_sites: dict[int, dict[int, Site]] = {}
"""The sites of each code object by its id, and by the offset of their instruction. Equal code may have other sites."""
_spaces: weakref.WeakKeyDictionary[Any, dict[str, object]] = weakref.WeakKeyDictionary()
"""The variables of each shell, by its compiler."""
_guessed: list[Setting] = []
"""The settings of the cells before `%load_ext` that may not have run."""


def start_watching(shell: Any) -> None:
    """Listen in all code that the shell compiles from now on, and read what it has run so far."""
    if shell.compile in _spaces:
        return
    _spaces[shell.compile] = shell.user_ns
    compiler: Any = type(shell.compile)
    _patch_compiler(compiler)
    history = shell.history_manager
    _read_history(history.input_hist_parsed, getattr(history, "exceptions", ()), shell.user_ns)
    _listen_in_functions(shell.user_ns)


@functools.cache
def _patch_compiler(compiler: Any) -> None:
    original = compiler.__call__

    @functools.wraps(original)
    def compile_and_listen(self: object, source: object, *args: object, **kwargs: object) -> CodeType:
        code: CodeType = original(self, source, *args, **kwargs)
        if isinstance(source, ast.mod) and self in _spaces:
            listen_in(code, source, _spaces[self])
        return code

    patches.replace(compiler, "__call__", compile_and_listen)


def listen_in(code: CodeType, tree: Any, space: Mapping[str, object]) -> None:
    """Report the settings that this code makes. `tree` is its source, and `space` has the notebook's variables."""
    body = tree.body
    if isinstance(body, ast.expr):  # the last line below `%time`, or above a loop
        body = [ast.copy_location(ast.Expr(body), body)]
    for name in called_names(body):
        _listen_in_module_of(name, space)
    sites = list(find_sites(body, recorded.imports))
    if not (sites := [site for site in sites if recorded.may_be_imported(site.root, space)]):
        return
    if _guessed:  # this time it will be known whether these lines run
        _forget_guesses({site.text for site in sites})
    _listen_at(code, sites)


def _listen_in_module_of(name: str, space: Mapping[str, object]) -> None:
    """If this name is a function of a local module, listen in all functions of that module."""
    value: Any = None
    for part in name.split("."):
        space = modules.variables_of(value := space.get(part))
    if type(value) is not FunctionType or id(value.__code__) in _sites:
        return
    local = modules.with_variables(value.__globals__)
    if local is None:
        return
    imports = ImportedNames()
    sites: list[Site] = []
    # The import has shown the warnings. The source is invalid if the file was edited meanwhile.
    with (
        warnings.catch_warnings(action="ignore"),
        contextlib.suppress(SyntaxError, ValueError, RecursionError),
    ):
        sites += find_sites(ast.parse(local.source.text).body, imports, IN_MODULE)
    sites = [site for site in sites if site.root in imports.full_names]
    recorded.imports.full_names = imports.full_names | recorded.imports.full_names
    for function in value, *_functions_of(value.__globals__):
        if id(code := function.__code__) not in _sites:
            _keep_sites(code, {})
            _listen_at(code, sites)


def _keep_sites(code: CodeType, offsets: dict[int, Site]) -> None:
    _sites[id(code)] = offsets
    weakref.finalize(code, _sites.pop, id(code), None).atexit = False


def _listen_at(code: CodeType, sites: Iterable[Site]) -> None:
    ends = {((node := site.call or site.place).end_lineno, node.end_col_offset): site for site in sites}
    codes = [code]
    for part in codes:
        codes += [inner for inner in part.co_consts if type(inner) is CodeType]
        if (offsets := dict(_offsets(part, ends))) and (tool := _tool()) is not None:
            _keep_sites(part, offsets)
            sys.monitoring.set_local_events(tool, part, _EVENT)


def _offsets(
    code: CodeType, ends: Mapping[tuple[int | None, int | None], Site]
) -> Iterator[tuple[int, Site]]:
    """A call counts once it has returned. An assignment counts at its start, because a jump may lead behind it."""
    operations = code.co_code[::2]
    positions = list(code.co_positions())
    for found in _EFFECTS.finditer(operations):
        site = ends.get(positions[found.start()][1::2])
        if site is None or (site.call is None) != (found["call"] is None):
            continue
        if site.root not in code.co_varnames or site.root in recorded.imports.full_names:
            yield 2 * (found.end() if site.call else found.start()), site


@functools.cache
def _tool() -> int | None:
    """Return None if debuggers and profilers occupy all of `sys.monitoring`."""
    tool = next((tool for tool in _TOOL_IDS if sys.monitoring.get_tool(tool) is None), None)
    if tool is not None:
        sys.monitoring.use_tool_id(tool, "rustray settings")
        sys.monitoring.register_callback(tool, _EVENT, _on_instruction)
    return tool


def _on_instruction(code: CodeType, offset: int) -> object:
    if (site := _sites.get(id(code), {}).get(offset)) is None:
        return sys.monitoring.DISABLE
    frame = sys._getframe(1)
    space: Any = frame.f_globals
    if frame.f_locals is not space:
        space = ChainMap(frame.f_locals, space)
    setting = None
    with contextlib.suppress(Exception):  # an odd object of the user must not fail the user's line
        setting = recorded.setting_at(site, space)
    if setting is None:
        return sys.monitoring.DISABLE
    if _is_in_setup(frame):
        recorded.add_of_setup(setting)
    else:
        recorded.add(setting)
    process_context.note_change()  # remote functions need a new scheduling class
    return None


def _is_in_setup(frame: FrameType | None) -> bool:
    step = setup_steps.call_step.__code__
    while frame is not None and frame.f_code is not step:
        frame = frame.f_back
    return frame is not None


# -- the cells before `%load_ext` ----------------------------------------------------------------------------


def _read_history(cells: Sequence[str], failed: Container[int], space: dict[str, object]) -> None:
    """Nobody has listened to these cells. Only a plain statement of a successful cell has certainly run."""
    statements: list[ast.stmt] = []
    certain: set[ast.stmt] = set()
    for number, cell in enumerate(cells):
        with contextlib.suppress(SyntaxError, ValueError, RecursionError):  # such a cell has not run
            body = list(_unwrapped(ast.parse(cell).body, is_running=number == len(cells) - 1))
            statements += body
            certain.update(() if number in failed else body)
    found = [(at, site) for at, one in enumerate(statements) for site in find_sites([one], recorded.imports)]
    settings = [(at, setting) for at, site in found if (setting := recorded.setting_at(site, space))]
    if not settings:
        return
    nodes = [list(all_nodes([statement])) for statement in statements]
    used = {node.id for part in nodes for node in part if isinstance(node, ast.Name)}
    last_stores = {name: at for at, part in enumerate(nodes) for name in stored_names(part)}
    for at, setting in settings:
        site = setting.site
        is_unchanged = all(last_stores.get(name, -1) < at for name in setting.variables)
        if site.statement in certain and is_unchanged:
            recorded.add(setting)
        elif not site.function or site.function in used:
            recorded.add(setting := setting._replace(is_certain=False))
            if site.call or setting.variables.keys() & site.selectors:  # otherwise its place has the answer
                _guessed.append(setting)
                space[_UNTIL_RESET] = True


def _unwrapped(body: Iterable[ast.stmt], *, is_running: bool = False) -> Iterator[ast.stmt]:
    """Yield the statements that run one after another. The running cell has come as far as `%load_ext`."""
    for statement in body:
        match statement:
            case ast.Expr(ast.Call(args=[ast.Constant("load_ext"), ast.Constant("rustray")])) if is_running:
                return
            case ast.Expr(
                ast.Call(ast.Attribute(attr="run_cell_magic"), [ast.Constant("time" | "capture"), *_])
            ):
                yield from _unwrapped(magic_statements(statement.value))
            case ast.With(body=inner):
                yield from _unwrapped(inner)
            case _:
                yield statement


def _listen_in_functions(space: dict[str, object]) -> None:
    """Listen in the functions and methods that the earlier cells have defined."""
    sites: dict[str, list[Site]] = {}
    for function in _functions_of(space):
        file = function.__code__.co_filename
        if file not in sites:
            sites[file] = []
            with contextlib.suppress(SyntaxError, ValueError, RecursionError):  # it has another source
                sites[file] += find_sites(ast.parse("".join(linecache.getlines(file))).body, recorded.imports)
        _listen_at(function.__code__, sites[file])


def _functions_of(space: dict[str, object]) -> Iterator[FunctionType]:
    """Yield the functions and methods that the notebook or a module has defined."""
    values = list(space.values())
    module = space.get("__name__", "__main__")
    classes = [value for value in values if issubclass(type(value), type)]
    values += [member for kind in classes if kind.__module__ == module for member in vars(kind).values()]
    for value in values:
        if type(value) in (FunctionType, staticmethod, classmethod):
            function = inspect.unwrap(value)  # type: ignore[arg-type]
            if type(function) is FunctionType and function.__globals__ is space:
                yield function


def _forget_guesses(texts: Container[str]) -> None:
    ended = {id(setting) for setting in _guessed if setting.site.text in texts}
    recorded.remove([setting for setting in recorded.all() if id(setting) in ended])
    _guessed[:] = [setting for setting in _guessed if id(setting) not in ended]


def present_settings(space: Mapping[str, object]) -> list[Setting]:
    if _guessed and _UNTIL_RESET not in space:
        _forget_guesses({setting.site.text for setting in _guessed})
    return recorded.all()
