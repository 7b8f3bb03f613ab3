"""The global variables that the compiler adds to a loop. Each contains the name that messages show for it."""

import re

UNNAMED = "the comprehension"
_HIDDEN = re.compile(r"\b__cell_(input|list|set|dict|columns|item)_(\w*)__\b")
LOCAL_PREFIX = "local__"
"""A name that begins with "__" would belong to the runtime, and no guard would watch it."""
_LOCAL = re.compile(rf"\b{LOCAL_PREFIX}(?=\w)")


def local_name(variable: str) -> str:
    return LOCAL_PREFIX + variable


def with_user_variables(space: dict[str, object]) -> dict[str, object]:
    """Return the variables as the lines of a function see them."""
    names = [name for name in space if type(name) is str and name.startswith(LOCAL_PREFIX)]
    if not names:
        return space
    return space | {name.removeprefix(LOCAL_PREFIX): space[name] for name in names}


def input_name(variable: str) -> str:
    return f"__cell_input_{variable}__"


def columns_name(table: str) -> str:
    return f"__cell_columns_{table}__"


def item_name(variable: str) -> str:
    return f"__cell_item_{variable}__"


def variable_in(hidden: str) -> str:
    """Return the variable for which `columns_name` or `item_name` has made a name. Any other name stays."""
    return _HIDDEN.sub(r"\2", hidden)


def result_name(kind: type, target: str) -> str:
    """`target` is the variable that the statement assigns, or "". Resume compares this name, and so both parts."""
    return f"__cell_{kind.__name__}_{target}__"


def is_hidden(name: str) -> bool:
    return _HIDDEN.fullmatch(name) is not None


def with_user_names(text: str) -> str:
    return _LOCAL.sub("", _HIDDEN.sub(lambda hidden: hidden[2] or UNNAMED, text))
