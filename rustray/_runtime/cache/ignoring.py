"""Checks the names in the option `ignore`, and chooses the names that a message suggests. It chooses no value."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterable

from rustray._base.errors import OptionError
from rustray._base.model.option_checks import suggestion
from rustray._pickling.integrations.settings.cell_settings import setting_names
from rustray._pickling.serialization import modules
from rustray._pickling.serialization.bindings import is_code
from rustray._pickling.serialization.local import dependencies
from rustray._pickling.serialization.local.writers import functions_in, writers_of
from rustray._runtime.cache.comparison import Parts, differing, name_of, names_for, with_parents
from rustray._runtime.cache.fingerprints import Fingerprint

_FEW_VARIABLES = 3


def option_text(names: Iterable[str], *, is_cell: bool) -> str:
    """Return the option as the user writes it."""
    if is_cell:
        return " ".join(f"--ignore {shlex.quote(name)}" for name in names)
    return f"ignore={json.dumps(list(names), ensure_ascii=False)}"


def check_names(fingerprint: Fingerprint, map_name: str) -> None:
    """Raise OptionError for an unknown name. A name is also valid while it has no part, as for a default setting."""
    names = {*fingerprint.ignorable, *os.environ, *setting_names()}
    known = {parent for name in names if name for parent in with_parents(name)}
    for name in fingerprint.ignore.names:
        if name not in known and not _is_in_module(name):
            raise OptionError(
                f"{map_name} cannot ignore {name!r}, because its code reads no such variable.{suggestion(name, known)} "
                "Name a variable, a direct attribute or key of a small object, an environment variable, a setting, "
                "or a local module. Functions and classes always count."
            )


def _is_in_module(name: str) -> bool:
    """Return whether this is a local module or one of its variables, which may not exist yet."""
    if modules.find(name) or dependencies.unimported(name):
        return True
    module, _dot, variable = name.rpartition(".")
    if (local := modules.find(module)) is None:
        return dependencies.unimported(module) is not None
    variables = modules.variables_of(local.module)
    if variable in variables:
        return not is_code(variables[variable]) or isinstance(variables[variable], type)
    return bool(writers_of(variable, functions_in(local.source.text)))


def changes_to_itself(before: Parts, fingerprint: Fingerprint) -> tuple[str, ...]:
    """Return the names for the differences that local packages seem to have made themselves, such as filled caches."""
    now = fingerprint.parts
    parts = differing(before, now)
    if any(part.startswith(("the module ", "the package ")) for part in parts):
        return ()  # the user has edited the source
    variables = set(filter(None, (_own_variable(name_of(part)) for part in parts)))
    has_other_causes = any(not modules.is_local(name_of(part).partition(".")[0]) for part in parts)
    packages = set()
    if variables or not has_other_causes:
        # Lazy imports add modules. With enough of them, a package begins to count as a whole.
        added = (
            part for part in before.keys() ^ now.keys() if part.startswith(("the module ", "the package "))
        )
        packages = {part.split()[2].partition(".")[0] for part in added}
    if len(variables) > _FEW_VARIABLES:
        packages |= {name.partition(".")[0] for name in variables}
    return names_for(f"`{name}`" for name in variables | packages)


def _own_variable(name: str) -> str:
    """Return the module's variable in this name if it is private, or if the module assigns it. Otherwise return ""."""
    for local in filter(None, map(modules.find, with_parents(name))):
        steps = name.removeprefix(local.name).split(".")[1:]
        functions = functions_in(local.source.text)
        if not steps or any(step.startswith("_") or writers_of(step, functions) for step in steps):
            return ".".join([local.name, *steps[:1]])
        break
    return ""
