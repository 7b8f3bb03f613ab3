"""The tables of terms and tools in ARCHITECTURE.md name files that exist."""

from __future__ import annotations

import re

from tests.support import ROOT


def test_each_term_has_its_file_and_its_test() -> None:
    section = (ROOT / "ARCHITECTURE.md").read_text().split("## The terms of the design")[1].split("\n## ")[0]
    rows = re.findall(r"^\| [^|]+ \| (`.+?`) \| `(.+?)` \|", section, re.MULTILINE)
    assert len(rows) > 20
    for files, test in rows:
        assert all((ROOT / "rustray" / file).is_file() for file in re.findall("`(.+?)`", files)), files
        assert (ROOT / "tests" / test).is_file()


def test_each_tool_is_defined_in_its_file() -> None:
    section = (
        (ROOT / "ARCHITECTURE.md").read_text().split("## One tool for each question")[1].split("\n## ")[0]
    )
    rows = re.findall(r"\| `(\w+)` \| `(.+?)` \|", section)
    assert len(rows) > 10
    for tool, file in rows:
        folder = ROOT / "rustray"
        if not file.startswith("_"):
            folder /= "_pickling/serialization"
        assert re.search(rf"^(def |class )?{tool}\b", (folder / file).read_text(), re.MULTILINE), tool
