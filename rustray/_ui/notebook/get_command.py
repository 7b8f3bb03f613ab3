"""`%rustray get`: fetches variables that have stayed behind, or that are in a workspace."""

from __future__ import annotations

import shlex
from collections import defaultdict
from collections.abc import Sequence

from rustray._base.errors import OptionError
from rustray._base.model.option_checks import suggestion
from rustray._runtime.console.tracebacks import running_shell
from rustray._runtime.workspaces.workspace import variables_by_workspace
from rustray._ui.notebook.variables import arrival
from rustray._ui.notebook.variables.left_behind import LeftBehind, left_behind


def get(names: Sequence[str], workspace: str = "") -> None:
    """Copy variables to the notebook. Each comes from the cell that has assigned it last, or from `workspace`."""
    shell = running_shell()
    table = left_behind(shell.user_ns)
    stayed = []
    by_workspace = defaultdict(list)
    for name in " ".join(names).replace(",", " ").split():
        if not workspace and name in table.groups() and name not in table.workspaces:
            stayed.append(name)
        else:
            by_workspace[_workspace_with(name, workspace, table)].append(name)
    if stayed:
        print(f"Fetched: {', '.join(arrival.fetch(shell, stayed))}.")
    for source, wanted in by_workspace.items():
        shell.run_cell_magic("remote", shlex.join([f"--workspace={source}", "-o", *wanted]), "pass")
        print(f"Fetched from the workspace {source!r}: {', '.join(wanted)}.")


def _workspace_with(name: str, chosen: str, table: LeftBehind) -> str:
    """Return the workspace from which to fetch a variable. Raises OptionError."""
    variables = variables_by_workspace()
    owners = [workspace for workspace, names in variables.items() if name in names]
    chosen = chosen or table.workspaces.get(name, "")
    if chosen in owners:
        return chosen
    if chosen in variables:
        problem = f"the workspace {chosen!r} has no variable `{name}`.{suggestion(name, variables[chosen])}"
    elif chosen:
        problem = f"found no workspace {chosen!r}. %rustray status lists the open workspaces."
    elif len(owners) == 1:
        return owners[0]
    elif owners:
        problem = f"several workspaces have `{name}`: {', '.join(owners)}. Choose one with -w NAME."
    elif advice := table.advice(name):
        problem = advice
    else:
        known = set(table.groups()).union(*variables.values())
        problem = f"no cell has left `{name}` behind, and no workspace has it.{suggestion(name, known)}"
    raise OptionError(f"%rustray get: {problem}")
