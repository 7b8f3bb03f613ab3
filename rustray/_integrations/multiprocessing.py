"""multiprocessing: code for pools names its scratch files, or chooses a GPU, after `current_process()`."""

from __future__ import annotations

import multiprocessing


def name_process(name: str, number: int) -> None:
    """As in the standard library, the name ends with a hyphen and the number."""
    process = multiprocessing.current_process()
    process.name = f"{name}-{number}"
    process._identity = (number,)
