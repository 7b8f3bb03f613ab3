"""ARCHITECTURE.md is short. It and the pages in docs/internals name files that exist."""

from __future__ import annotations

import re

from tests.support import ROOT

INTERNALS = sorted(ROOT.glob("docs/internals/*.md"))


def test_the_overview_is_short_and_links_to_each_page() -> None:
    overview = (ROOT / "ARCHITECTURE.md").read_text()
    assert len(overview.split()) <= 3_000
    assert not [page.name for page in INTERNALS if f"(docs/internals/{page.name})" not in overview]


def test_each_path_exists() -> None:
    text = "".join(page.read_text() for page in [ROOT / "ARCHITECTURE.md", *INTERNALS])
    paths = [ROOT / "rustray" / path for path in re.findall(r"`((?:_[a-z]+|util)/[\w/.]*)`", text)]
    paths += [ROOT / path for path in re.findall(r"`((?:docs|tests)/[\w/.-]*)`", text)]
    assert len(paths) > 200
    assert not [path for path in paths if not path.exists()]


def test_each_term_has_its_file_and_its_test() -> None:
    page = (ROOT / "docs/internals/terms.md").read_text()
    rows = re.findall(r"^\| [^|]+ \| (`.+?`) \| `(.+?)` \|", page, re.MULTILINE)
    assert len(rows) > 20
    for files, test in rows:
        assert all((ROOT / "rustray" / file).is_file() for file in re.findall("`(.+?)`", files)), files
        assert (ROOT / "tests" / test).is_file()


def test_each_tool_is_defined_in_its_file() -> None:
    page = (ROOT / "docs/internals/tools.md").read_text()
    rows = re.findall(r"\| `(\w+)` \| `(.+?)` \|", page)
    assert len(rows) > 10
    for tool, file in rows:
        folder = ROOT / "rustray"
        if not file.startswith("_"):
            folder /= "_pickling"
        assert re.search(rf"^(def |class )?{tool}\b", (folder / file).read_text(), re.MULTILINE), tool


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
