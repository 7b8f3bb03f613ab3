"""Modules import only from lower layers, and drivers and workers import no large libraries."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

import rustray

PACKAGE = Path(__file__).resolve().parents[2] / "rustray"

# The layers, from the lowest to the highest. An entry is a module, or a package without the modules that have their own
# entry. A module may import from its own entry and from lower layers, but not from other entries of the same layer.
# "rustray" is only rustray/__init__.py.
LAYERS: tuple[tuple[str, ...], ...] = (
    ("rustray.system",),
    ("rustray.errors",),
    ("rustray.exceptions",),
    ("rustray.model", "rustray.metrics"),
    ("rustray.text",),
    ("rustray.runtime_env",),
    ("rustray.serialization.hooks",),
    ("rustray.integrations",),
    ("rustray.serialization",),
    ("rustray.errors.error_packing",),
    ("rustray.cloudpickle",),
    ("rustray.wire",),
    ("rustray.store", "rustray.scheduler", "rustray.consensus", "rustray.durable"),
    ("rustray.head.records",),
    ("rustray.head.commands",),
    ("rustray.head.versions",),
    ("rustray.head.version_commands",),
    ("rustray.head.state",),
    ("rustray.clusters.certificates", "rustray.clusters.registry"),
    ("rustray.clusters.processes",),
    ("rustray.clusters.discovery",),
    ("rustray.client",),
    ("rustray.console",),
    ("rustray.api",),
    ("rustray.actor", "rustray.kv", "rustray.runtime_context", "rustray.util"),
    ("rustray.experimental",),
    ("rustray.clusters",),
    ("rustray.api.explain",),
    ("rustray",),
    ("rustray.worker",),
    ("rustray.engines",),
    ("rustray.grpc_api",),
    ("rustray.head",),
    ("rustray.node",),
    ("rustray.testing",),
    ("rustray.dashboard",),
    ("rustray.notebook",),
    ("rustray.cli",),
    ("rustray.__main__",),
)

# The only imports from a higher layer, with the reason.
UPWARD = {
    ("rustray.errors.task_error", "rustray.errors.error_packing"): "pickle asks the error how to pack it",
    ("rustray.head.commands", "rustray.head.state"): "the type of the state that commands change",
    ("rustray.head.version_commands", "rustray.head.state"): "the type of the state that commands change",
}

# State machines without sockets or files. They import only values and errors.
PURE = (
    "rustray.store",
    "rustray.scheduler",
    "rustray.metrics",
    "rustray.clusters.autoscaler",
    "rustray.head.records",
    "rustray.head.commands",
    "rustray.head.versions",
    "rustray.head.version_commands",
    "rustray.head.state",
)
PURE_MAY_IMPORT = (
    "rustray.system",  # for the segments of the store
    "rustray.model",
    "rustray.text",
    "rustray.errors",
    "rustray.head.records",
    "rustray.head.commands",
    "rustray.head.versions",
    "rustray.head.version_commands",
    "rustray.head.state",
)

MAX_CYCLE = 3
"""Maximum number of modules that import each other. Imports inside functions and for types count too."""

# What a driver or a worker imports before the user's own code runs.
CLIENTS = (
    "rustray.api",
    "rustray.client",
    "rustray.console",
    "rustray.clusters.discovery",
    "rustray.clusters.processes",
    "rustray.clusters.registry",
    "rustray.worker",
)
# Workers import these after asyncio, IPython or matplotlib.
LATE = (
    "rustray.worker.coroutines",
    "rustray.integrations.matplotlib_backend",
    "rustray.integrations.ipython",
)

# Drivers and workers must not load these. The threads of gRPC do not survive a fork. The others cost start-up time
# and memory in every process.
HEAVY = (
    *("grpc", "google.protobuf", "numpy", "psutil", "IPython", "bokeh", "asyncio", "jupyter_core"),
    *("sqlite3", "traitlets"),
    *("rustray.clusters.cluster", "rustray.clusters.launcher_process"),
)


def modules() -> dict[str, Path]:
    """Return the path of each module of the package by its dotted name. Generated modules are left out."""
    found = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        if "_pb2" not in path.name:
            parts = path.relative_to(PACKAGE.parent).with_suffix("").parts
            found[".".join(parts[:-1] if parts[-1] == "__init__" else parts)] = path
    return found


@cache
def import_statements(path: Path) -> list[ast.Import | ast.ImportFrom]:
    tree = ast.parse(path.read_text())
    if path == PACKAGE / "__init__.py":  # it shows type checkers the packages that it loads on first use
        tree.body = [node for node in tree.body if not ast.unparse(node).startswith("if TYPE_CHECKING")]
    return [node for node in ast.walk(tree) if isinstance(node, ast.Import | ast.ImportFrom)]


def imported_by(module: str, path: Path) -> Iterator[tuple[str, int]]:
    """Yield each RustRay module that `module` imports, with the line. Imports inside functions are included."""
    package = module if path.name == "__init__.py" else module.rpartition(".")[0]
    for node in import_statements(path):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        else:
            source = node.module or ""
            if node.level:
                parents = package.split(".")[: package.count(".") + 2 - node.level]
                source = ".".join([*parents, *filter(None, [source])])
            # `from rustray.model import ids` imports a module or a value. For a value, yield the module that has it.
            names = [name if (name := f"{source}.{alias.name}") in ALL else source for alias in node.names]
        yield from ((name, node.lineno) for name in names if is_inside(name, "rustray"))


def is_inside(module: str, package: str) -> bool:
    return module == package or module.startswith(package + ".")


def entry_of(module: str) -> tuple[int, str]:
    """Return the layer of a module, and its entry there. If several entries match, the longest one counts."""
    matches = [
        (len(entry), height, entry)
        for height, layer in enumerate(LAYERS)
        for entry in layer
        if (module == entry if entry == "rustray" else is_inside(module, entry))
    ]
    assert matches, f"{module} has no layer. Add it to LAYERS in {__file__}."
    _, height, entry = max(matches)
    return height, entry


ALL = modules()


def test_modules_import_only_from_lower_layers() -> None:
    upward = []
    for module, path in ALL.items():
        height, entry = entry_of(module)
        for name, line in imported_by(module, path):
            other_height, other = entry_of(name)
            if other != entry and other_height >= height and (module, name) not in UPWARD:
                upward.append(f"{path.relative_to(PACKAGE.parent)}:{line}: {module} imports {name}")
    assert not upward, "\n".join(upward)


def test_import_cycles_are_small() -> None:
    imports = {module: {name for name, _ in imported_by(module, path)} for module, path in ALL.items()}
    reachable: dict[str, set[str]] = {}
    for module in imports:
        found, new = set(), {module}
        while new:
            found |= new
            new = {name for known in new for name in imports[known] if name in imports} - found
        reachable[module] = found
    cycles = {
        tuple(sorted(other for other in found if module in reachable[other]))
        for module, found in reachable.items()
    }
    assert [cycle for cycle in cycles if len(cycle) > MAX_CYCLE] == []


def test_pure_cores_import_only_values_and_errors() -> None:
    outside = []
    for module, path in ALL.items():
        _, entry = entry_of(module)
        if entry in PURE:
            for name, line in imported_by(module, path):
                if entry_of(name)[1] not in (entry, *PURE_MAY_IMPORT):
                    outside.append(f"{path.relative_to(PACKAGE.parent)}:{line}: {module} imports {name}")
    assert not outside, "\n".join(outside)


def test_only_one_module_imports_pysyncobj() -> None:
    users = {
        module
        for module, path in ALL.items()
        for node in import_statements(path)
        if ast.unparse(node).split()[1].startswith("pysyncobj")
    }
    assert users == {"rustray.consensus.pysyncobj"}


def test_drivers_and_workers_load_no_large_libraries() -> None:
    clients = [n for n in ALL if n not in LATE and any(is_inside(n, package) for package in CLIENTS)]
    program = (
        "import importlib, sys\n"
        f"for name in ['rustray', *{clients!r}]: importlib.import_module(name)\n"
        f"print(*sorted(set({HEAVY!r}) & set(sys.modules)))\n"
    )
    ran = subprocess.run(
        [sys.executable, "-c", program], cwd=PACKAGE.parent, capture_output=True, text=True, check=False
    )
    assert ran.returncode == 0, ran.stderr
    assert ran.stdout.split() == []


def test_missing_parts_of_ray_are_named() -> None:
    with pytest.raises(AttributeError, match="no attribute 'data'. RustRay does not have this part of Ray"):
        _ = rustray.data
    with pytest.raises(AttributeError, match="no attribute 'dta'$"):
        _ = rustray.dta
