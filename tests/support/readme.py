"""The examples of README.md."""

from __future__ import annotations

import re

from tests.support import ROOT


def first_example() -> list[str]:
    """Return the first two cells: the one that starts a cluster, and the one that runs on it."""
    blocks = re.findall(r"^```\w*\n(.*?)\n```$", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    assert "%rustray init" in blocks[0] and blocks[1].startswith("%%remote")
    return blocks[:2]
