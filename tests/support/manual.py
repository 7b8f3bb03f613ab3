"""The tables that tests write into docs/reference.md."""

from __future__ import annotations

import re

from tests.support import ROOT

REFERENCE = ROOT / "docs/reference.md"


def reference_with(module: str, rows: list[list[str]]) -> str:
    """Return the page, with these rows in the table that this test module writes. The first row is the header."""
    comment = f"<!-- `python -m {module}` writes this table. -->\n"
    start, rest = REFERENCE.read_text(encoding="utf-8").split(comment)
    header, *body = (f"| {' | '.join(row)} |\n" for row in rows)
    table = "".join([header, "|---" * len(rows[0]) + "|\n", *body])
    return start + comment + table + re.sub(r"\A(\|.*\n)+", "", rest)
