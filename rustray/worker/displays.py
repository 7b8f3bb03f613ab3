"""Sends the displays of IPython and matplotlib from a worker to the notebook cell.

This module imports neither IPython nor matplotlib. After the user's code has imported them,
this module replaces IPython's shell and matplotlib's backend. So a task without displays costs nothing.
"""

from __future__ import annotations

import base64
import builtins
import json
import os
import sys
from collections.abc import Callable
from functools import partial
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from rustray.integrations import WITH_SETTINGS, WITH_WORKER_SETUP, Publish, integration, integration_name
from rustray.integrations.call_settings import LIBRARIES
from rustray.worker import library_settings
from rustray.worker.task_settings import task_settings

MAX_CHARS = 10 << 20
"""Maximum size of a display as JSON, with images in base64."""

publish: Publish
"""Set by `install`. It is global, because matplotlib loads the backend by its name."""


def install(send: Publish) -> None:
    global publish
    publish = send
    # Other renderers of Plotly send 5 MB of JavaScript with the first figure.
    os.environ.setdefault("PLOTLY_RENDERER", "plotly_mimetype")
    os.environ.setdefault("BOKEH_SIMPLE_IDS", "no")  # so that figures of several workers can be in one layout
    builtins.display = display  # type: ignore[attr-defined]  # as in a notebook, where it needs no import

    def after_ipython() -> None:
        from rustray.worker.task_shell import TaskShell

        TaskShell.install(send)

    def after_library(name: str) -> None:
        if name in WITH_WORKER_SETUP:
            integration(name).set_up_worker(send)
        if name in LIBRARIES:
            task_settings.on_import(name)
        library_settings.on_import(name)

    calls: dict[str, Callable[[], None]] = {
        name: partial(after_library, name) for name in (*WITH_SETTINGS, *WITH_WORKER_SETUP, *LIBRARIES)
    }
    # A pickle may import the file for a library first. Then the file is incomplete when the library's import ends.
    calls |= {integration_name(name): partial(library_settings.on_import, name) for name in WITH_SETTINGS}
    calls["IPython"] = after_ipython
    hook = AfterImport(calls)
    sys.meta_path.insert(0, hook)


def display(*objects: Any, **options: Any) -> Any:
    """Do the same as IPython's `display`. Without IPython, print the objects."""
    try:
        from IPython.display import display as show
    except ImportError:
        print(*objects)
        return None
    return show(*objects, **options)


def get_ipython() -> Any:
    """Return the shell for the magics in the calling function. In the notebook, return the notebook's own shell."""
    import IPython

    from rustray.worker.task_shell import CellShell, TaskShell

    shell = IPython.get_ipython()
    return CellShell(sys._getframe(1).f_globals) if isinstance(shell, TaskShell) else shell


class AfterImport:
    """An import hook. After the first import of a module, it calls the function that `calls` has for this module."""

    def __init__(self, calls: dict[str, Callable[[], None]]) -> None:
        self._calls = calls

    def find_spec(self, name: str, path: Any, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec from the next finders, with a loader that also calls the function."""
        call = self._calls.get(name)
        if call is None:
            return None
        finders = sys.meta_path[sys.meta_path.index(self) + 1 :]
        specs = (finder.find_spec(name, path, target) for finder in finders)
        spec = next(filter(None, specs), None)
        if spec is not None and spec.loader is not None:
            load = spec.loader.exec_module

            def exec_module(module: ModuleType) -> None:
                load(module)
                if self._calls.pop(name, None) is not None:
                    call()

            spec.loader.exec_module = exec_module  # type: ignore[method-assign]
        return spec


def packed(content: dict[str, Any]) -> str:
    """Return the content of a message as JSON. A display that cannot be sent is replaced by a text."""
    try:
        text = json.dumps(content, default=_plain)
    except (TypeError, ValueError) as error:
        return without(content, f"it cannot be converted to JSON: {error}")
    if len(text) > MAX_CHARS:
        return without(content, f"it has {len(text) / 1e6:.0f} MB, and the limit is {MAX_CHARS / 1e6:.0f} MB")
    return text


def without(content: dict[str, Any], reason: str) -> str:
    """Return the content as JSON with its text only, and with the reason why the rest is missing."""
    data = content.get("data", {})
    plain = str(data.get("text/plain", ""))[:1000]
    missing = ", ".join(kind for kind in data if kind != "text/plain") or "display"
    text = f"{plain} [{missing} not shown: {reason}]".lstrip()
    return json.dumps(
        {**content, "data": {"text/plain": text}, "metadata": {}} if data else content, default=repr
    )


def _plain(value: Any) -> Any:
    """Convert bytes to base64, as Jupyter does for images, and NumPy scalars to Python numbers."""
    if isinstance(value, bytes | bytearray | memoryview):
        return base64.b64encode(value).decode("ascii")
    if callable(item := getattr(value, "item", None)):
        return item()
    raise TypeError(f"{type(value).__name__} is not supported")
