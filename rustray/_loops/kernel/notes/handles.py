"""Gives advice for loops if a variable or an input cannot be sent, such as a connection or an open file."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from rustray._base.errors import OptionError, SerializationError, TaskError
from rustray._integrations import class_name

FOR_VARIABLE = (
    "Open or create this object inside the loop. To do that only once in each worker, put %%remote --setup above "
    "the cell that creates it."
)
FOR_INPUT = "Loop over paths, names or indexes, and open or create this object inside the loop."
FOR_SCANDIR = "Loop over Path(folder).iterdir() instead of os.scandir(folder)."


@contextlib.contextmanager
def advising_on_handles() -> Iterator[None]:
    """Replace the advice about tasks and actors. An error with advice for its kind of object stays as it is."""
    try:
        yield
    except SerializationError as error:
        if isinstance(error, TaskError) or error._unsendable is None:
            raise
        advice = FOR_VARIABLE
        if error._unsendable.kind == class_name(os.DirEntry):
            advice = FOR_SCANDIR
        elif error._is_input:
            advice = FOR_INPUT
        raise OptionError(f"%%remote --map cannot send {error._unsendable.problem} {advice}") from None
