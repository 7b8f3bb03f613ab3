"""Finds the syntax of a function of the notebook."""

from __future__ import annotations

import ast
import contextlib
import linecache
from types import CodeType

Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


def definitions_of(code: CodeType) -> list[Definition]:
    """Return nothing without a source, and all lambdas that begin in one line. `inspect.getsource` fails for many."""
    found = []
    with contextlib.suppress(SyntaxError, ValueError):
        for node in ast.walk(ast.parse("".join(linecache.getlines(code.co_filename)))):
            if isinstance(node, Definition) and getattr(node, "name", "<lambda>") == code.co_name:
                first = min(part.lineno for part in (node, *getattr(node, "decorator_list", ())))
                if first == code.co_firstlineno:
                    found.append(node)
    return found
