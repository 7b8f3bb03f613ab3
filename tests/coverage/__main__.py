"""`python -m tests.coverage ARGUMENTS` runs pytest, and reports which lines of RustRay its processes have executed.

The data is saved in the format of coverage.py, so `coverage html` and `coverage report -m` show the missing lines.
"""

from __future__ import annotations

import marshal
import os
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from coverage import Coverage

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("rustray", "jupyter_ext/rustray_jupyter")


def measure(command: list[str]) -> tuple[int, dict[str, list[int]]]:
    """Run a command. Return its exit status, and the executed lines of each source file."""
    ranges, size = {}, 0
    for path in (path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        length = len(path.read_bytes().splitlines()) + 2  # lines count from 1, and an empty file has one line
        ranges[str(path)] = slice(size, size + length)
        size += length
    with tempfile.TemporaryDirectory(prefix="rr-coverage-") as name:
        folder = Path(name)
        (folder / "offsets").write_bytes(marshal.dumps({path: part.start for path, part in ranges.items()}))
        (folder / "lines").write_bytes(bytes(size))
        status = run_with_recorder(command, folder)
        lines = (folder / "lines").read_bytes()
    return status, {
        path: [line for line, executed in enumerate(lines[part]) if executed] for path, part in ranges.items()
    }


def run_with_recorder(command: list[str], folder: Path) -> int:
    """Each Python of this environment executes the .pth files. PYTHONPATH would not do, because tests replace it."""
    recorder = Path(__file__).with_name("recorder.py")
    code = f"{recorder.read_text()}\nstart({str(folder)!r})"
    variable = f"MEASURED_BY_{os.getpid()}"  # other programs of this environment are not measured
    hook = Path(sysconfig.get_path("purelib"), f"rustray-coverage-{os.getpid()}.pth")
    # Python can read a .pth file twice. The attribute of sys prevents a second start.
    hook.write_text(
        f"import os, sys; {variable!r} in os.environ and not hasattr(sys, 'is_measured') "
        f"and (setattr(sys, 'is_measured', True), exec({code!r}, {{}}))\n"
    )
    try:
        return subprocess.run(command, env={**os.environ, variable: "1"}).returncode
    finally:
        hook.unlink()


def main() -> int:
    status, executed = measure([sys.executable, "-m", "pytest", *sys.argv[1:]])
    coverage = Coverage()
    coverage.erase()
    coverage.get_data().add_lines(executed)
    coverage.report()
    return status


if __name__ == "__main__":
    sys.exit(main())
