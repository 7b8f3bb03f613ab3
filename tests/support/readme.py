"""The examples of README.md."""

from __future__ import annotations

import re

from tests.support import ROOT


def example(start: str) -> str:
    """Return the first block of code that begins with `start`."""
    blocks = re.findall(r"^```\w*\n(.*?)\n```$", (ROOT / "README.md").read_text(), re.MULTILINE | re.DOTALL)
    return next(block for block in blocks if block.startswith(start))


def first_example() -> list[str]:
    """Return the first two cells: the one that starts a cluster, and the one that runs on it."""
    return [example("%load_ext rustray"), example("%%remote")]


def shortened(loop: str) -> str:
    """Give the first loop 100 inputs. With all its inputs, it runs long enough to show its plots."""
    assert "range(8000)" in loop
    return loop.replace("range(8000)", "range(100)")
