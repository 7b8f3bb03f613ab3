"""tqdm: in workers, bars of text replace the bars for notebooks, which are widgets."""

from __future__ import annotations

from tqdm import notebook, std

from rustray._base import patches


def set_up_worker() -> None:
    for name in "tqdm", "tqdm_notebook":
        patches.replace(notebook, name, std.tqdm)
    for name in "trange", "tnrange":
        patches.replace(notebook, name, std.trange)
