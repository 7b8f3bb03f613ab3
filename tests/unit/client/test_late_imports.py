"""Imports that follow the configuration of a package."""

from __future__ import annotations

import sys
from types import ModuleType

import pytest

from rustray.client.late_imports import late_imports

MODULES = "early", "base", "base.part", "model"


@pytest.mark.parametrize(
    ("body", "late"),
    [
        ("import base\n base.config.bits = bits\n import model", {"model"}),
        ("import base as b\n b.options['bits'] = 1\n from model import fit", {"model"}),
        ("from base import other, config\n config.update(bits)\n from base import part", {"base.part"}),
        ("known.configure()\n import base.part, early, json", {"base.part"}),
        ("def inner():\n  known.configure()\n  import model", {"model"}),
        ("import base, model\n base.configure()", set()),
        ("import base\n table = base.load()\n print(table)\n import model", set()),
    ],
)
def test_late_imports(monkeypatch: pytest.MonkeyPatch, body: str, late: set[str]) -> None:
    for name in MODULES:
        monkeypatch.setitem(sys.modules, name, ModuleType(name))
    variables: dict[str, object] = {"__name__": "__main__", "known": sys.modules["base"]}
    exec(f"def task(bits):\n {body}", variables)
    assert late_imports({"__main__": variables}, {"early", "base", "model"}) == late
