"""Finds the modules that a program imports only after it has configured a package.

    import pytensor
    pytensor.config.floatX = "float32"
    import pymc

Such a module may read the setting during its import. A warm zygote does not run the program's code, so it must leave
this module to the workers. Each statement that mentions a package, and is a call or changes an attribute or an item,
counts as a configuration. A mistake only costs the time of an import.
"""

from __future__ import annotations

import ast
import contextlib
import dis
import itertools
import sys
from collections.abc import Iterator, Mapping, Set
from importlib.machinery import SourceFileLoader
from types import CodeType, ModuleType

from rustray.client.functions import code_of

_READ_WHEN_USED = {"matplotlib", "numpy"}
"""Imports do not depend on the settings of these packages, and many programs call them between their imports."""
_IMPORT = dis.opmap["IMPORT_NAME"]
_searched: dict[str, tuple[object, set[tuple[str, str]]]] = {}
"""The spec of each module, and the result of `_search`."""


class SourceWithLateImports(str):
    """The source of a cell. If a pickle contains this class, its tasks get no warm workers."""


def mark_late_imports(source: str) -> str:
    """Return the source of a cell for its pickle. Any statement may configure a package for a later import."""
    if "import" not in source:
        return source
    imports = ast.Import | ast.ImportFrom
    rest = itertools.dropwhile(lambda statement: isinstance(statement, imports), ast.parse(source).body)
    is_late = any(isinstance(node, imports) for statement in rest for node in ast.walk(statement))
    return SourceWithLateImports(source) if is_late else source


def late_imports(modules: Mapping[str, dict[str, object]], packages: Set[str]) -> set[str]:
    """Return the late imports of the program's `modules`, which are given with their variables.

    `packages` are the names of the installed packages.
    """
    order = {name: place for place, name in enumerate(sys.modules.copy())}
    return {
        name
        for module, variables in modules.items()
        for package, name in _search(module, variables)
        if package in packages and package not in _READ_WHEN_USED and name.partition(".")[0] in packages
        # A module that was complete before this package has not seen the setting in the program either.
        if order.get(name, -1) > order.get(package, -1)
    }


def _search(module: str, variables: dict[str, object]) -> set[tuple[str, str]]:
    """Return the results of `_after_configuration`. Only `__main__` and reloaded modules are searched again."""
    spec, found = _searched.get(module, (None, None))
    if found is None or module == "__main__" or spec is not variables.get("__spec__"):
        origins = {
            name: str(object.__getattribute__(value, "__dict__").get("__name__"))
            for name, value in variables.copy().items()
            if issubclass(type(value), ModuleType)
        }
        found = {
            pair
            for code in _code_for_workers(module, variables)
            for pair in _after_configuration(code, dict(origins))
        }
        _searched[module] = variables.get("__spec__"), found
    return found


def _code_for_workers(module: str, variables: dict[str, object]) -> list[CodeType]:
    """Return the code of a whole module. Workers run only the functions of `__main__`."""
    loader = variables.get("__loader__")
    if module != "__main__" and isinstance(loader, SourceFileLoader):
        with contextlib.suppress(
            EOFError, ImportError, OSError, SyntaxError, ValueError
        ):  # the file has changed since its import
            return list(filter(None, [loader.get_code(loader.name)]))
    return code_of(module, variables)


def _after_configuration(code: CodeType, origins: dict[str, str]) -> Iterator[tuple[str, str]]:
    """Yield each configured package with each later import. `origins` has the module of each imported name."""
    last_import = 2 * code.co_code[::2].rfind(_IMPORT)
    mentioned, configured, imported = set[str](), set[str](), ""
    for step in dis.get_instructions(code) if last_import >= 0 else ():
        if step.offset > last_import and not imported:
            break
        names = (
            step.argval if type(step.argval) is tuple else (step.argval,)
        )  # Python 3.13 combines two steps
        if step.opname in ("IMPORT_NAME", "IMPORT_FROM"):
            if step.opname == "IMPORT_NAME":
                imported = step.argval
            name = imported if step.opname == "IMPORT_NAME" else f"{imported}.{step.argval}"
            yield from ((package, name) for package in configured)
        elif step.opname in ("POP_TOP", "STORE_ATTR", "STORE_SUBSCR"):
            configured |= mentioned - {""}
            mentioned.clear()
        elif step.opname.startswith("STORE_"):
            origins[names[0]] = imported
            mentioned.clear()
        elif step.opname.startswith("LOAD_"):
            imported = ""
            if step.opname.startswith(("LOAD_NAME", "LOAD_GLOBAL", "LOAD_FAST", "LOAD_DEREF")):
                mentioned.update(origins.get(name, "").partition(".")[0] for name in names)
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _after_configuration(inner, dict(origins))
