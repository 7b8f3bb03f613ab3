"""A map over a real package in a local folder gives the values of a loop, before and after the driver has used it."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import pytest

from tests.support import run_program
from tests.support.real_packages import PROGRAMS

QUICK = {"dateutil", "jinja2", "mpmath", "pyparsing"}
EDITABLE = {"dateutil", "lark", "networkx", "pydantic", "requests", "tomlkit"}
IMPORTED_FIRST = {"attr", "bs4", "mpmath", "pygments", "sympy", "toolz", "yaml"}
"""These programs import and edit their package before they import RustRay."""

CHECK = """
import rustray, sys
from rustray._pickling.serialization import modules

assert modules.find(sys.argv[1]), "the package is not local"
rustray.init("local", num_cpus=1)
first = rustray.map(f, range(3))
assert rustray.map(f, range(3)) == first
assert first == [f(i) for i in range(3)], first
assert rustray.map(f, range(3)) == first
task = rustray.remote(f)
assert rustray.get([task.remote(i) for i in range(3)]) == first
"""
# `pip install -e` adds such a finder. The folder is not on `sys.path`.
FINDER = """
import importlib.machinery, sys

class Finder:
    def find_spec(name, path=None, target=None):
        return importlib.machinery.PathFinder.find_spec(name, [{folder!r}]) if name == {package!r} else None

sys.meta_path.insert(0, Finder)
"""


@pytest.mark.parametrize(
    "package", [pytest.param(name, marks=() if name in QUICK else pytest.mark.slow) for name in PROGRAMS]
)
def test_a_local_package_gives_the_values_of_a_loop(package: str, tmp_path: Path) -> None:
    spec = importlib.util.find_spec(package)
    if spec is None or spec.origin is None:
        pytest.skip(f"{package} is not installed")
    program = PROGRAMS[package] + CHECK
    if package not in IMPORTED_FIRST:
        program = "import rustray" + program
    folder = tmp_path
    if package in EDITABLE:
        folder = tmp_path / "src"
        folder.mkdir()
        program = FINDER.format(folder=str(folder), package=package) + program
    (folder / package).symlink_to(Path(spec.origin).parent)
    print(run_program(program, package, folder=tmp_path))
