"""The global variables of a comprehension that runs as a loop. Each contains the name that messages show for it."""

from __future__ import annotations

import re

UNNAMED = "the comprehension"
_HIDDEN = re.compile(r"\b__cell_(input|list|set|dict)_(\w*)__\b")


def input_name(variable: str) -> str:
    return f"__cell_input_{variable}__"


def result_name(kind: type, target: str) -> str:
    """`target` is the variable that the statement assigns, or "". Resume compares this name, and so both parts."""
    return f"__cell_{kind.__name__}_{target}__"


def is_hidden(name: str) -> bool:
    return _HIDDEN.fullmatch(name) is not None


def with_user_names(text: str) -> str:
    return _HIDDEN.sub(lambda hidden: hidden[2] or UNNAMED, text)
