"""tqdm: in workers, bars of text replace the bars for notebooks, which are widgets. A bar cannot be sent."""

from __future__ import annotations

from tqdm import std, utils

from rustray._base import patches
from rustray._integrations import NotSendable, Reduced, Reducer


def find_reducer(kind: type) -> Reducer | None:
    return _refuse if issubclass(kind, utils.ObjectWrapper) else None


def _refuse(_stream: object) -> Reduced:
    """A bar wraps its stream. The wrapper can be pickled, but not loaded, so other values would be lost with it."""
    raise NotSendable(
        "a progress bar of tqdm belongs to its process. Create it in the task or cell that uses it."
    )


def set_up_worker() -> None:
    from tqdm import notebook  # it imports ipywidgets, which a pickle does not need

    for name in "tqdm", "tqdm_notebook":
        patches.replace(notebook, name, std.tqdm)
    for name in "trange", "tnrange":
        patches.replace(notebook, name, std.trange)
