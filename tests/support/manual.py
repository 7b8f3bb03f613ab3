"""The tables that tests write into docs/reference.md."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from tests.support import ROOT

if TYPE_CHECKING:
    from rustray._base.text.command_line import Parser

REFERENCE = ROOT / "docs/reference.md"


def reference_with(module: str, rows: list[list[str]]) -> str:
    """Return the page, with these rows in the table that this test module writes. The first row is the header."""
    comment = f"<!-- `python -m {module}` writes this table. -->\n"
    start, rest = REFERENCE.read_text(encoding="utf-8").split(comment)
    header, *body = (f"| {' | '.join(row)} |\n" for row in rows)
    table = "".join([header, "|---" * len(rows[0]) + "|\n", *body])
    return start + comment + table + re.sub(r"\A(\|.*\n)+", "", rest)


def usage(name: str, command: Parser) -> str:
    """The command with its positional arguments, as "stop [NAME]"."""
    forms = {None: "{}", "?": "[{}]", "*": "[{} ...]", "+": "{} ..."}
    arguments = [forms[action.nargs].format(action.metavar) for action in command.positionals]  # type: ignore[index]
    return " ".join([name, *arguments])
