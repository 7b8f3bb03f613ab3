"""The committed bundle of the JupyterLab extension."""

from __future__ import annotations

import importlib
import json
import re
import subprocess
import sys

import rustray.dashboard

from ..support import ROOT

SOURCES = ROOT / "jupyter_ext" / "labextension"
BUNDLE = ROOT / "jupyter_ext" / "rustray_jupyter" / "labextension"


def test_bundle_is_up_to_date() -> None:
    checked = subprocess.run(
        [sys.executable, SOURCES / "stamp.py", "check"], capture_output=True, text=True, check=False
    )
    assert checked.returncode == 0, checked.stderr


def test_bundle_has_its_entry_file() -> None:
    built = json.loads((BUNDLE / "package.json").read_text())
    assert (BUNDLE / built["jupyterlab"]["_build"]["load"]).is_file()


def test_dependencies_have_exact_versions() -> None:
    package = json.loads((SOURCES / "package.json").read_text())
    versions = {**package["dependencies"], **package["devDependencies"]}
    assert [version for version in versions.values() if not version[0].isdigit()] == []


def test_sidebar_has_all_panels() -> None:
    text = (SOURCES / "src" / "panels.ts").read_text()
    first, *others = re.findall(r"^  \['(\w+)', ", text, re.MULTILINE)
    assert first == "overview"
    # The sidebar itself shows the health and the runs.
    assert set(others) == set(rustray.dashboard.PANELS) - {"health", "runs"}


def test_the_function_that_the_sidebar_calls_in_the_kernel_exists() -> None:
    text = (SOURCES / "src" / "connect.ts").read_text()
    (module,) = re.findall(r"__import__\('([\w.]+)'", text)
    (function,) = re.findall(r"\.(\w+)\(get_ipython\(\)", text)
    assert callable(getattr(importlib.import_module(module), function))
