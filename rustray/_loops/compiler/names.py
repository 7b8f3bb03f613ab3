"""Finds the name that a slow or refused cell should give to `--map`. Nothing here runs code, or measures it.

The card, the note on slow lines and the refusals all get their line from `better_name`. A wrong guess affects only the
advice. But the user will follow it, so this module never advises a name that could change the results.
"""

from __future__ import annotations

import ast
import dataclasses
from collections.abc import Collection
from types import ModuleType
from typing import NamedTuple

from rustray._base.errors import OptionError
from rustray._cells.code.assigned_names import edited_paths, top_level
from rustray._cells.code.uses import Action, find_uses
from rustray._cells.options import RemoteOptions
from rustray._loops.compiler import guesses
from rustray._loops.compiler.choice import check_source, may_be_slow
from rustray._loops.compiler.locate import LOOPS, Loop, all_candidates, for_line, target_names
from rustray._loops.compiler.quick import count_inputs
from rustray._loops.compiler.scope import BodyScope, Variables
from rustray._loops.compiler.sites import Site, choose_sites, functions_called_by, options_in
from rustray._loops.compiler.syntax import calls_in, names_in, replaced, root_of, whole_lines
from rustray._pickling.modules import is_local


class BetterName(NamedTuple):
    """A sentence with the cell's new first line, and the number of inputs of the named loop, if it is known."""

    advice: str
    inputs: int | None


def better_name(
    statements: list[ast.stmt],
    options: RemoteOptions,
    variables: Variables,
    lines: list[ast.stmt],
    kept: Collection[Site] = (),
) -> BetterName | None:
    """Return the first name that a cell accepts for a slow loop in these `lines`, or in a function that they call.

    The new line also names the `kept` sites.
    """
    functions = functions_called_by(statements, lines, variables, enters_loops=True).values()
    present = {(site.function_name, site.loop.line) for site in kept if site.function}
    scopes = {"": lines} | {function.definition.name: function.statements for function in functions}
    for function, scope in scopes.items():
        for candidate in all_candidates(scope):
            if (function, for_line(candidate.statement)) in present or not may_be_slow(candidate, variables):
                continue
            name = candidate.variables[-1]
            if line := line_with([*names_of(kept), name], statements, options, variables):
                advice = f"To run each loop over `{name}` in parallel, write {line}"
                return BetterName(advice, count_inputs(candidate.statement.iter, variables.space))
    return None


def names_of(sites: Collection[Site]) -> list[str]:
    return [target_names(site.loop.statement)[-1] for site in sites]


def line_with(
    names: list[str], statements: list[ast.stmt], options: RemoteOptions, variables: Variables
) -> str:
    """Return the first line of a cell with these names, or "" if the source shows a reason against it."""
    options = dataclasses.replace(options, loop_names=tuple(dict.fromkeys(names)))
    try:
        sites = choose_sites(statements, options, variables).sites
        for site in sites:
            check_source(site.loop, options_in(site.function, options, variables.space), variables)
    except OptionError:
        return ""
    for site in sites:
        outer = site.loop.outer_loops
        if site.function:
            outer = [
                *site.function.statements,
                *(node for node in top_level(statements) if isinstance(node, LOOPS)),
            ]
        # The named loop itself may seed, so the search must not enter its function again.
        without_function = variables._replace(on_cluster={site.function_name: ()})
        outer = replaced(outer, [(site.loop.node, ast.Pass())])
        if _may_change_process(outer, statements, without_function) or _may_be_steps(site.loop, outer):
            return ""
    others = ", and keep your other options" if len(options.given) > 1 else ""
    return f"`{' '.join(['%%remote --map', *options.loop_names])}`{others}."


def _may_be_steps(loop: Loop, outer: list[ast.stmt]) -> bool:
    """Return whether a loop ignores its inputs, and calls an object of the outer lines, as in `sim.step()`."""
    read = {name.id for name in names_in(loop.node) if isinstance(name.ctx, ast.Load)}
    methods = [call.func for call in calls_in(loop.node) if isinstance(call.func, ast.Attribute)]
    receivers = {root_of(method) for method in methods if not guesses.QUICK_CALLS.fullmatch(method.attr)}
    return read.isdisjoint(target_names(loop.statement)) and not receivers.isdisjoint(find_uses(outer).binds)


def _may_change_process(lines: list[ast.stmt], statements: list[ast.stmt], variables: Variables) -> bool:
    """Return whether outer lines seed, or may make a setting in a library. The inner loop would get other values."""
    scope = BodyScope([], (), variables)
    if any(map(guesses.SEEDS_OR_SETS.search, scope.called_names(*lines))):
        return True
    libraries = set(find_uses(statements).names(Action.IMPORT))
    libraries.update(
        name
        for name, value in variables.space.items()
        if type(value) is ModuleType and not is_local(value.__name__)
    )
    changed = {path[0] for path in edited_paths(top_level(lines))}
    changed.update(
        root_of(call.func)
        for call in whole_lines(*lines)
        if not guesses.NO_SETTING.match(ast.unparse(call.func))
    )
    return not libraries.isdisjoint(changed)
