"""Names the line of the user's code at which a task stands or has failed."""

from __future__ import annotations

import os
from collections.abc import Sequence
from typing import Any, NamedTuple

from rustray.errors.error_packing import read_summary
from rustray.errors.task_error import is_rustray_file, is_standard_file


class Kind(NamedTuple):
    """Errors of the same kind have the same type, and come from the same line."""

    type: str
    line: str


def line_of(frames: Sequence[Sequence[Any]]) -> str:
    """Return the innermost line of the user's code, such as "solver.py:88 in step()".

    Each frame begins with its file, line number and function. The outermost frame is first.
    """
    frames = [frame for frame in frames if not is_rustray_file(frame[0])]
    own = [frame for frame in frames if "-packages" not in frame[0] and not is_standard_file(frame[0])]
    # Cython's frames have no full path. Generated code, such as the methods of a dataclass, has no file.
    own = [frame for frame in own if not frame[0].endswith((".pyx", ".pxi", ".pxd", "<string>"))] or own
    if not own:
        return ""
    file, line, function = own[-1][:3]
    # The files of a notebook's cells have only numbers as their names.
    where = f"line {line}" if "ipykernel_" in file else f"{os.path.basename(file)}:{line}"
    return where if function == "<module>" else f"{where} in {function}()"


def kind_of(error: bytes) -> Kind:
    summary = read_summary(error)
    return Kind(summary.type_name.rpartition(".")[2], line_of(summary.frames))
