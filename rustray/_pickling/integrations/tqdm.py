"""tqdm: in workers, bars of text replace the bars for notebooks, which are widgets."""

from __future__ import annotations

from tqdm import notebook, std


def set_up_worker() -> None:
    notebook.tqdm = notebook.tqdm_notebook = std.tqdm
    notebook.trange = notebook.tnrange = std.trange
