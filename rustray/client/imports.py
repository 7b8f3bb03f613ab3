"""Reports which installed packages a program uses, so that nodes can import them before its workers start.

A kernel or a test runner has imported hundreds of modules for itself. So a package counts only if the program's own
code refers to it. `node.warm_zygote` describes the other side.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
from collections.abc import Callable, Iterator
from math import inf
from types import FunctionType, ModuleType

from rustray.client import clock
from rustray.client.functions import code_of, is_installed
from rustray.client.late_imports import SourceWithLateImports, late_imports
from rustray.client.surroundings import Changes, Surroundings
from rustray.integrations import call_settings
from rustray.wire.messages.client_node import ProgramImports

SWITCH_VARIABLE = "RUSTRAY_WARM_WORKERS"
QUIET_S = 1.0
"""Seconds without an import before the report. So a short script causes no work."""
_NOT_FOR_TASKS = sys.stdlib_module_names | {"IPython", "ipykernel", "marimo", "pytest", "_pytest", "rustray"}
_USES_VARIABLES = re.compile(rb"environ\b")
_PRECISIONS = ("mpmath", "torch")
"""The settings of these libraries change the constants that an import computes. So a warm zygote uses them too."""


def import_key(changes: Changes, code: bytes = b"") -> bytes:
    """Return a hash of the folder, variables and precisions that the imports of a task see, or b"" if unknown.

    `code` is its pickle. Code that uses `os.environ` may set a variable and then import a library that reads it.
    """
    settings = json.loads(changes.settings or "{}")
    if _USES_VARIABLES.search(code) or SourceWithLateImports.__name__.encode() in code:
        return b""
    if "decimal" in settings:  # each thread has its own settings of decimal
        return b""
    content = repr((changes.folder, list(changes.variables), [settings.get(name) for name in _PRECISIONS]))
    return hashlib.sha1(content.encode(), usedforsecurity=False).digest()[:8]


def used_modules() -> tuple[list[str], list[str]]:
    """Return the imported modules of the installed packages that the program refers to. Parents come first.

    Also return the modules that only the program may import. These are its `late_imports`, and its own packages,
    because another machine may have installed packages with the same names.
    """
    installed: dict[str, list[str]] = {}
    used: list[str] = []
    own, own_modules = set(), {}
    for name, module in sys.modules.copy().items():
        if not issubclass(type(module), ModuleType):
            continue
        variables = object.__getattribute__(module, "__dict__")  # without loading a lazy module
        spec = variables.get("__spec__")
        file = spec.origin if getattr(spec, "has_location", False) else ""
        if name == "__main__" or (file and not is_installed(name, file)):
            used += _mentioned(name, variables)
            own.add(name.partition(".")[0])
            own_modules[name] = variables
        elif file and spec.name == name:
            installed.setdefault(name.partition(".")[0], []).append(name)
    packages = dict.fromkeys(name.partition(".")[0] for name in used)
    wanted = (sorted(installed.get(each, ())) for each in packages if each not in _NOT_FOR_TASKS)
    late = late_imports(own_modules, installed.keys() - _NOT_FOR_TASKS)
    prefixes = tuple(f"{name}." for name in late)
    return [name for names in wanted for name in names if not f"{name}.".startswith(prefixes)], sorted(
        own | late
    )


def _mentioned(module: str, variables: dict[str, object]) -> Iterator[str]:
    """Yield the modules of a module's values, and the names in its functions, which may import a package."""
    for value in list(variables.values()):
        if issubclass(type(value), ModuleType):
            yield str(object.__getattribute__(value, "__dict__").get("__name__"))
        else:
            is_definition = issubclass(type(value), type | FunctionType)
            yield str(getattr(value if is_definition else type(value), "__module__", ""))
    for code in code_of(module, variables):
        yield from code.co_names


class ImportReporter:
    """Sends `ProgramImports` when a driver has not changed its modules and surroundings for `QUIET_S`."""

    def __init__(self, send: Callable[[ProgramImports], None], surroundings: Surroundings) -> None:
        self._send = send
        self._surroundings = surroundings
        self._state: object = None
        self._names = 0
        self._due = inf
        self._last: ProgramImports | None = None

    def tick(self) -> None:
        if os.environ.get(SWITCH_VARIABLE) == "0":
            return
        try:
            changes = self._surroundings.changes()._replace(settings=call_settings.read(_PRECISIONS))
        except KeyError:  # another thread has just removed a variable
            return
        now, state, names = clock.now(), (len(sys.modules), changes), len(vars(sys.modules["__main__"]))
        # A new name may refer to a package that was loaded before. It postpones nothing: each cell adds names.
        if state != self._state or (names != self._names and self._due == inf):
            self._due = now + QUIET_S
        self._state, self._names = state, names
        if now >= self._due:
            self._due, report = inf, ProgramImports(*used_modules(), changes, import_key(changes))
            if report.modules and report != self._last:
                self._last = report
                self._send(report)
