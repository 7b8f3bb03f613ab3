"""ARCHITECTURE.md and the pages in docs/internals name files that exist."""

from __future__ import annotations

import re

from tests.support import ROOT

INTERNALS = sorted(ROOT.glob("docs/internals/*.md"))


def test_the_overview_links_to_each_page() -> None:
    overview = (ROOT / "ARCHITECTURE.md").read_text()
    assert not [page.name for page in INTERNALS if f"(docs/internals/{page.name})" not in overview]


def test_each_path_exists() -> None:
    text = "".join(page.read_text() for page in [ROOT / "ARCHITECTURE.md", *INTERNALS])
    paths = [ROOT / "rustray" / path for path in re.findall(r"`((?:_[a-z]+|util)/[\w/.]*)`", text)]
    paths += [ROOT / path for path in re.findall(r"`((?:docs|tests)/[\w/.-]*)`", text)]
    assert len(paths) > 200
    assert not [path for path in paths if not path.exists()]


def test_each_tool_is_defined_in_its_file() -> None:
    page = (ROOT / "docs/internals/snapshots.md").read_text()
    rows = re.findall(r"\| `(\w+)` \| `(.+?)` \|", page)
    assert len(rows) > 10
    for tool, file in rows:
        assert re.search(rf"^(def|class) {tool}\b", (ROOT / "rustray" / file).read_text(), re.MULTILINE), tool


def test_each_package_has_one_row() -> None:
    rows = re.findall(r"^\| `(_\w+)/` \|", (ROOT / "ARCHITECTURE.md").read_text(), re.MULTILINE)
    assert sorted(rows) == sorted(file.parent.name for file in ROOT.glob("rustray/_*/__init__.py"))


def test_the_page_about_cells_uses_the_names_of_the_code() -> None:
    page = (ROOT / "docs/internals/cells.md").read_text()
    for name, file in re.findall(r"(?:`(\w+)` in )?`(_[\w/]+\.py)`", page):
        assert name in (ROOT / "rustray" / file).read_text(), name
    source = "\n".join(file.read_text() for file in ROOT.glob("rustray/**/*.py"))
    classes = re.findall(r"^class (\w+).*\n((?:(?: .*)?\n)*)", source, re.MULTILINE)
    for name, member in re.findall(r"`([A-Z]\w+)\.?(\w*)`", page):
        bodies = "".join(body for other, body in classes if other == name)
        assert bodies, name
        if member:
            assert re.search(rf"^    (async )?(def )?{member}\b", bodies, re.MULTILINE), (name, member)
